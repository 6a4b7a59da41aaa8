// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {SwarmMembers} from "./SwarmMembers.sol";
import {ISwarmCouncil} from "./interfaces/ISwarmCouncil.sol";
import {BitmapLib} from "./libraries/BitmapLib.sol";
import {ElectionLib} from "./libraries/ElectionLib.sol";

/// @title SwarmViews
/// @dev The swarm's read-only functions. The gas cost of {state} and {leaders} grows with the number of members.
abstract contract SwarmViews is SwarmMembers {
    using BitmapLib for uint256;

    /// @inheritdoc ISwarmCouncil
    function config() external view returns (Config memory) {
        bytes memory encoded = _config;
        // The stored bytes are already the ABI encoding of the return value.
        assembly ("memory-safe") {
            return(add(encoded, 32), mload(encoded))
        }
    }

    /// @inheritdoc ISwarmCouncil
    function salt() external view returns (bytes32) {
        return SALT;
    }

    /// @inheritdoc ISwarmCouncil
    function domainSeparator() external view returns (bytes32) {
        return _domain();
    }

    /// @inheritdoc ISwarmCouncil
    function state() external view returns (View memory v) {
        Round memory r = _round;
        v.salt = SALT;
        v.round = r.number;
        v.phase = r.phase;
        v.openedAt = r.openedAt;
        v.sealAt = r.sealAt;
        v.sealedAt = r.sealedAt;
        v.extendAt = r.extendAt;
        v.count = r.count;
        v.k = r.k;
        v.sealedRounds = r.sealedRounds;
        v.inputs = _inputs;
        v.head = _modelOf(_lineage.headRound);
        v.best = _modelOf(_bestRound(_lineage));
        v.seed = ElectionLib.seed(SALT, r.number, v.head);
        v.submitted = ~_missing;
        v.waitFor = _waitFor;
        v.banned = _bannedNow(_tally);
        v.roster = r.k == 0 ? 0 : v.submitted & ~v.banned;
        v.active = _active;
        v.voters = _voters;
        v.quietSince = _quietSince;
        v.closed = _tally.closed;
        v.out = _out;
        _fillLineage(v);
        _fillMembers(v);
        v.blockNumber = uint64(block.number);
        v.blockTimestamp = uint40(block.timestamp);
    }

    /// @inheritdoc ISwarmCouncil
    function leaders(uint32 round) external view returns (address[] memory accounts) {
        Round memory r = _round;
        if (r.phase != Phase.MERGING) revert WrongPhase(r.phase);
        if (r.number != round) revert WrongRound(r.number);
        uint8[] memory order = ElectionLib.permutation(
            ElectionLib.seed(SALT, round, _modelOf(_lineage.headRound)), ~_missing & ~_bannedNow(_tally)
        );
        accounts = new address[](r.k);
        for (uint256 j; j < r.k; ++j) {
            accounts[j] = _accountAt[ElectionLib.worker(order, j, r.k, 0)];
        }
    }

    /// @inheritdoc ISwarmCouncil
    function result(uint32 round) external view returns (Result memory) {
        return _results[round];
    }

    /// @inheritdoc ISwarmCouncil
    function memberOf(address account) external view returns (MemberView memory) {
        return _memberView(_accountOf(account));
    }

    /// @inheritdoc ISwarmCouncil
    function ownerOf(address key) external view returns (address) {
        return _owner(key);
    }

    /// @inheritdoc ISwarmCouncil
    function replacementOf(address key) external view returns (uint32 round, uint40 time) {
        Replacement memory r = _replacements[key];
        return (r.round, r.time);
    }

    /// @inheritdoc ISwarmCouncil
    function expulsionOf(address account) external view returns (uint32 round, bool slash, uint40 since) {
        Expulsion memory e = _expulsions[_owner(account)];
        return (e.round, e.slash, e.since);
    }

    /// @inheritdoc ISwarmCouncil
    function quietSince() external view returns (uint40) {
        return _quietSince;
    }

    /// @inheritdoc ISwarmCouncil
    function reopening(uint256 i) external view returns (uint32) {
        return i < _reopenings.length ? _reopenings[i] : 0;
    }

    /// @inheritdoc ISwarmCouncil
    function addressesOf(address account) external view returns (bytes memory) {
        return _addresses[account];
    }

    /* INTERNAL */

    /// @dev Returns the public view of the node key `account`.
    function _memberView(address account) private view returns (MemberView memory v) {
        Member memory m = _members[account];
        v.index = m.index;
        v.account = account;
        v.owner = _owner(account);
        v.maskKey = _maskKeys[account];
        v.status = m.standing == Status.IDLE && _active.has(m.index) ? Status.ACTIVE : m.standing;
        v.weight = m.weight;
        v.maxWeight = m.maxWeight;
        v.expires = m.expires;
        v.lastRound = m.lastRound;
        // The stored `seq` includes a round that is still collecting. Cap it, so that `sealedRounds - seq` is never
        // negative.
        uint32 sealedRounds = _round.sealedRounds;
        v.seq = m.seq < sealedRounds ? m.seq : sealedRounds;
        v.term = m.term;
        v.digest = _digests[account];
    }

    function _fillLineage(View memory v) private view {
        Lineage memory l = _lineage;
        v.headRound = l.headRound;
        v.mergedRounds = l.mergedRounds;
        v.bestRound = _bestRound(l);
        v.judgedRound = l.judgedRound;
        v.stale = l.stale;
        v.ballot = l.ballot;
        v.maxRounds = l.maxRounds;
        v.stopReason = l.stopReason;
        v.included = _results[l.headRound].included;
        Tally memory t = _tally;
        v.threshold = t.threshold;
        v.reports = t.reports;
        v.reached = t.reached;
        v.improved = t.improved;
        v.metricSum = t.metricSum;
        v.metricWeight = t.metricWeight;
    }

    function _fillMembers(View memory v) private view {
        uint8[] memory indexes = _held.toIndexes();
        uint32 key = _reportKey(v.round, v.headRound == v.round);
        v.members = new MemberView[](indexes.length);
        for (uint256 i; i < indexes.length; ++i) {
            address account = _accountAt[indexes[i]];
            v.members[i] = _memberView(account);
            if (_members[account].reported == key) v.reported |= BitmapLib.single(indexes[i]);
        }
    }
}
