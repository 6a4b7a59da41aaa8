// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {MessageHashUtils} from "@openzeppelin/contracts/utils/cryptography/MessageHashUtils.sol";
import {SwarmMembers} from "./SwarmMembers.sol";
import {ISwarmCouncil} from "./interfaces/ISwarmCouncil.sol";
import {BitmapLib} from "./libraries/BitmapLib.sol";
import {TypedLib} from "./libraries/TypedLib.sol";

/// @title SwarmVotes
/// @dev Executes the members' votes, and stops abandoned swarms. See section 4 of the protocol.
abstract contract SwarmVotes is SwarmMembers {
    using BitmapLib for uint256;

    /// @inheritdoc ISwarmCouncil
    function execute(Vote calldata vote, bytes[] calldata signatures) external direct {
        if (vote.ballot != _lineage.ballot) revert WrongBallot(_lineage.ballot);
        if (block.timestamp > vote.deadline) revert VoteExpired(vote.deadline);
        if (vote.kind == 0 || vote.kind > uint8(type(VoteKind).max)) revert BadVote(vote.kind, vote.arg);
        _checkVotes(vote, signatures);
        // Consuming the ballot number prevents a replay, and invalidates other votes that were signed with it.
        ++_lineage.ballot;
        VoteKind kind = VoteKind(vote.kind);
        Round memory r = _round;
        if (kind == VoteKind.ROLLBACK) _rollBack(r, vote.arg);
        else if (kind == VoteKind.REOPEN) _reopen(r, vote.arg);
        else if (vote.arg != 0) revert BadVote(vote.kind, vote.arg);
        else if (kind == VoteKind.STOP) _stopNow(r, StopReason.VOTE);
        else if (kind == VoteKind.ACQUIT) _acquit(r, vote.target);
        else _expel(r, vote.target, kind == VoteKind.EXPEL_AND_SLASH);
    }

    /// @inheritdoc ISwarmCouncil
    function stopAbandoned() external {
        uint40 until = _quietSince + ABANDON_AFTER;
        if (block.timestamp < until) revert NotAbandoned(until);
        _stopNow(_round, StopReason.ABANDONED);
    }

    /* INTERNAL */

    /// @dev Reverts unless enough voters signed `vote`. A target that is a voter counts toward the total, but its
    /// signature is ignored.
    function _checkVotes(Vote calldata vote, bytes[] calldata signatures) private view {
        bytes32 hash = MessageHashUtils.toTypedDataHash(_domain(), TypedLib.vote(vote));
        (uint256 signed,) = _signers(hash, signatures);
        Member memory target = _members[_accountOf(_owner(vote.target))];
        if (target.standing == Status.IDLE) signed &= ~BitmapLib.single(target.index);
        uint16 voters = _voters.count();
        if (!_decides(signed.count(), voters)) revert TooFewVotes(signed.count(), voters);
    }

    /// @dev Bars the owner of `target`, and bans its update if the round is still collecting and is not closed.
    function _expel(Round memory r, address target, bool slash) private {
        address owner = _owner(target);
        address account = _accountOf(owner);
        Member memory m = _members[account];
        Expulsion memory e = _expulsions[owner];
        // A former or already expelled member can still be slashed. An account that never enrolled cannot: expelling it
        // only keeps it from enrolling and, if it is a founder, from inviting.
        if (m.term == 0 && (slash || target == address(0))) revert NotAMember(target);
        if (e.round != 0 && (e.slash || !slash)) revert MemberBarred(target);
        // An expulsion never cancels the reward for a round that has already merged.
        if (e.round == 0) e.round = r.phase == Phase.STOPPED ? r.number + 1 : r.number;
        e.slash = slash;
        if (slash) e.since = uint40(block.timestamp);
        _expulsions[owner] = e;
        bool banned;
        if (m.standing != Status.BARRED) {
            bool enrolled = m.standing == Status.IDLE;
            m.standing = Status.BARRED;
            _members[account] = m;
            Tally memory t = _tally;
            // An update cannot be banned from a closed round, because the remaining masks would not cancel.
            if (r.phase == Phase.COLLECTING && !t.closed && m.lastRound == r.number) {
                banned = true;
                uint256 forced = _bannedNow(t);
                // Count the ban once, even if the member is expelled, acquitted and expelled again in one round.
                if (!forced.has(m.submittedAs)) ++t.banned;
                _banned = forced | BitmapLib.single(m.submittedAs);
                _tally = t;
                _unschedule(r, t);
            }
            if (enrolled) _release(m.index);
            _sealIfComplete(r, t);
        }
        emit Expelled(account, e.round, slash, banned);
    }

    /// @dev Lifts an expulsion and any pending slashing. The account needs a new invitation to enroll.
    function _acquit(Round memory r, address target) private {
        address owner = _owner(target);
        address account = _accountOf(owner);
        if (_expulsions[owner].round == 0) revert NotExpelled(target);
        delete _expulsions[owner];
        _members[account].standing = Status.NONE;
        emit Acquitted(account, r.number);
    }

    /// @dev Makes the model of `toRound`, which must be a strict ancestor of the head, the head again, and opens a new
    /// round.
    function _rollBack(Round memory r, uint32 toRound) private {
        if (r.phase == Phase.STOPPED) revert WrongPhase(r.phase);
        Lineage memory l = _lineage;
        uint32 at = l.headRound;
        if (at == toRound) revert NotAnAncestor(toRound);
        while (at > toRound) at = _results[at].parentRound;
        if (at != toRound) revert NotAnAncestor(toRound);
        l.headRound = toRound;
        // A discarded model cannot remain the best one, and the restored head is not judged again.
        if (l.bestRound > toRound) l.bestRound = toRound;
        l.judgedRound = toRound;
        l.stale = 0;
        _lineage = l;
        _quietSince = uint40(block.timestamp);
        emit RolledBack(r.number, toRound, _modelOf(toRound));
        _openNext(r);
    }

    /// @dev Restarts a stopped swarm from its best model. `maxRounds` includes the rounds that have already merged.
    function _reopen(Round memory r, uint32 maxRounds) private {
        if (r.phase != Phase.STOPPED) revert WrongPhase(r.phase);
        Lineage memory l = _lineage;
        if (maxRounds <= l.mergedRounds) revert BadVote(uint8(VoteKind.REOPEN), maxRounds);
        l.headRound = _bestRound(l);
        l.bestRound = l.headRound;
        l.judgedRound = l.headRound;
        l.stale = 0;
        l.maxRounds = maxRounds;
        l.stopReason = StopReason.NONE;
        _lineage = l;
        _quietSince = uint40(block.timestamp);
        _reopenings.push(r.number + 1);
        emit Reopened(r.number, _modelOf(l.headRound), maxRounds);
        _openNext(r);
    }

    /// @dev Stops the swarm, and discards the round in progress.
    function _stopNow(Round memory r, StopReason reason) private {
        if (r.phase == Phase.STOPPED) revert WrongPhase(r.phase);
        r.k = 0;
        _stop(r, reason);
        _round = r;
    }
}
