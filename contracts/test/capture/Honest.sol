// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "../../src/libraries/BitmapLib.sol";
import {TypedLib} from "../../src/libraries/TypedLib.sol";
import {Parties} from "./Parties.sol";

/// @dev Honest parties train, attest only the correct merge, invite each other and undetected colluders, vote, leave
/// and expire. Colluders sometimes cooperate.
abstract contract Honest is Parties {
    using BitmapLib for uint256;

    uint256 private constant ALL_HONEST = (1 << HONEST) - 1;

    /// @dev The colluders' legitimate rewards so far, for their merged updates.
    uint256 internal earned;
    /// @dev Honest parties that do nothing for a while.
    uint256 private away;

    function honestMove() internal {
        if (roll(12) == 0) away = roll(3) == 0 ? 0 : roll(ALL_HONEST);
        uint256 what = roll(20);
        if (what < 10) trains();
        else if (what < 13) welcomes();
        else if (what < 16) votesOn();
        else if (what == 16) leaves(roll(HONEST));
        else if (what == 17) renamesOne();
        else if (what == 18) settles();
        else withdraws(roll(HONEST));
    }

    /* ROUNDS */

    function trains() private {
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.STOPPED) return votesOn();
        if (v.phase == ISwarmTypes.Phase.MERGING) return merges(v);
        uint256 late = away | (roll(2) == 0 ? roll(ALL_HONEST) | roll(ALL_HONEST) : 0);
        bool any;
        for (uint256 i; i < HONEST; ++i) {
            if (late.has(uint8(i)) || swarm.memberOf(owners[i]).term == 0) continue;
            if (submits(nodes[i], digestOf(v.round, i), roll(3) == 0 ? 4 : 6)) any = true;
        }
        if (!any) waits(v);
    }

    /// @dev Warps to the next deadline and calls `advance`.
    function waits(ISwarmTypes.View memory v) internal {
        uint256 due = v.phase == ISwarmTypes.Phase.MERGING ? v.sealedAt + 300 : v.sealAt != 0 ? v.sealAt : v.extendAt;
        later(due > clock ? due - clock : 600);
        advances(v);
    }

    function advances(ISwarmTypes.View memory v) internal {
        uint8[] memory everybody = v.voters.toIndexes();
        send(ALL - 1, address(swarm), abi.encodeCall(swarm.advance, (everybody)));
    }

    /// @dev Finalizes the correct merge, sometimes with colluders' signatures or an excluded update.
    function merges(ISwarmTypes.View memory v) private {
        uint256[] memory able = attesters(v, roll(2) == 0);
        uint256 needed = uint256(c.f) + 1;
        if (able.length < needed) return waits(v);
        uint256 excluded = v.banned;
        if (roll(4) == 0) excluded |= v.roster & (1 << roll(8));
        bytes32[] memory slices = slicesOf(v.round, v.k);
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](needed);
        uint256 first_ = roll(able.length);
        for (uint256 i; i < needed; ++i) {
            s[i] = attests(v, able[(first_ + i) % able.length], excluded, mergedOf(v.round), slices, type(uint256).max);
        }
        bytes memory call = abi.encodeCall(swarm.finalize, (v.round, excluded, mergedOf(v.round), slices, s));
        send(0, address(swarm), call);
    }

    /// @return keys the members' node keys, including the colluders' if `all` is set.
    function attesters(ISwarmTypes.View memory v, bool all) internal view returns (uint256[] memory keys) {
        keys = new uint256[](v.members.length);
        uint256 n;
        for (uint256 i; i < v.members.length; ++i) {
            uint256 who = numberOf[v.members[i].owner];
            if (isMember(v.members[i]) && (all || who < HONEST)) keys[n++] = nodes[who];
        }
        assembly ("memory-safe") {
            mstore(keys, n)
        }
    }

    /* MEMBERS */

    function someHonest() private returns (uint256) {
        return roll(2) == 0 ? roll(ALL_HONEST + 1) : ALL_HONEST;
    }

    /// @dev Creates an invitation, possibly with too few signers. A colluder may keep it for later.
    function welcomes() private {
        uint256 i = roll(HONEST + c.f);
        uint256 parties = someHonest() | (roll(4) == 0 ? 0 : ~ALL_HONEST);
        ISwarmTypes.Invite memory invite = invitation(i, parties);
        if (i < HONEST || roll(2) == 0) enter(i, invite, parties);
    }

    function votesOn() private {
        ISwarmTypes.View memory v = swarm.state();
        ISwarmTypes.Vote memory vote = ISwarmTypes.Vote(0, address(0), 0, v.ballot, FOREVER);
        uint256 what = roll(8);
        if (v.phase == ISwarmTypes.Phase.STOPPED && what < 6) {
            (vote.kind, vote.arg) = (uint8(ISwarmTypes.VoteKind.REOPEN), v.mergedRounds + uint32(1 + roll(10)));
        } else if (what == 0) {
            vote.kind = uint8(ISwarmTypes.VoteKind.STOP);
        } else if (what == 1) {
            (vote.kind, vote.arg) = (uint8(ISwarmTypes.VoteKind.ROLLBACK), swarm.result(v.headRound).parentRound);
        } else if (c.f != 0) {
            ISwarmTypes.VoteKind[3] memory kinds =
                [ISwarmTypes.VoteKind.EXPEL, ISwarmTypes.VoteKind.EXPEL_AND_SLASH, ISwarmTypes.VoteKind.ACQUIT];
            (vote.kind, vote.target) = (uint8(kinds[what % 3]), owners[HONEST + roll(c.f)]);
        }
        uint256 parties = someHonest() | (roll(2) == 0 ? 0 : ~ALL_HONEST);
        agree(TypedLib.vote(vote), parties);
        votes.push(vote);
        if (roll(4) != 0) execute(0, vote, signaturesOf(TypedLib.vote(vote), parties));
    }

    function leaves(uint256 i) private {
        send(i, address(swarm), abi.encodeCall(swarm.leave, ()));
        send(i, address(treasury), abi.encodeCall(treasury.requestUnstake, ()));
    }

    function renamesOne() private {
        names(roll(HONEST), nextKey);
    }

    function names(uint256 i, uint256 key_) internal returns (bool ok) {
        bytes memory consent = signed(key_, TypedLib.nodeKey(owners[i]));
        ok = send(i, address(swarm), abi.encodeCall(swarm.nameKey, (account(key_), consent)));
        if (!ok) return false;
        nodes[i] = key_;
        if (key_ == nextKey) ++nextKey;
    }

    /* MONEY */

    /// @dev Settles the next merged round.
    function settles() internal returns (bool ok) {
        ISwarmTypes.View memory v = swarm.state();
        uint32 round = treasury.totals().settledRound + 1;
        while (round <= v.round && swarm.result(round).merged == 0) ++round;
        if (round > v.round || waits(round, v.phase)) return false;
        ISwarmTreasury.Settlement[] memory s = new ISwarmTreasury.Settlement[](1);
        s[0] = ISwarmTreasury.Settlement(round, entries[round]);
        uint256 due = dueToColluders(s[0], swarm.result(round));
        ok = send(0, address(treasury), abi.encodeCall(treasury.settle, (s)));
        if (ok) earned += due;
        else fault("a round cannot be settled");
    }

    /// @return whether the pool cannot pay this round in full and can still be funded.
    function waits(uint32 round, ISwarmTypes.Phase phase) private view returns (bool) {
        (uint256 pool, uint256 passed) = (treasury.totals().pool, treasury.totals().reopenings);
        for (uint32 next = swarm.reopening(passed); next != 0 && next <= round; next = swarm.reopening(passed)) {
            (pool, passed) = (0, passed + 1);
        }
        return pool < POT && swarm.reopening(passed) == 0 && phase != ISwarmTypes.Phase.STOPPED;
    }

    /// @dev Each merged update of a member not yet expelled earns an equal share, and attesters split the bonus.
    /// Members with identical updates split one share.
    function dueToColluders(ISwarmTreasury.Settlement memory s, ISwarmTypes.Result memory result)
        private
        view
        returns (uint256 due)
    {
        uint256 paid;
        uint256 attested;
        for (uint256 i; i < s.entries.length; ++i) {
            if (!counts(s, result, i)) continue;
            ++paid;
            attested += (result.attesters >> s.entries[i].index) & 1;
        }
        uint256 pot = treasury.totals().pool < POT ? treasury.totals().pool : POT;
        uint256 bonus = attested == 0 ? 0 : pot * terms.attesterBps / 10_000;
        for (uint256 i; i < s.entries.length; ++i) {
            if (!counts(s, result, i) || numberOf[swarm.ownerOf(s.entries[i].account)] < HONEST) continue;
            uint256 part = (pot - bonus) / paid;
            if ((result.attesters >> s.entries[i].index) & 1 != 0) part += bonus / attested;
            due += part / alike(s, result, i);
        }
    }

    /// @return n how many are paid for the same update.
    function alike(ISwarmTreasury.Settlement memory s, ISwarmTypes.Result memory result, uint256 i)
        private
        view
        returns (uint256 n)
    {
        for (uint256 j; j < s.entries.length; ++j) {
            if (s.entries[j].digest == s.entries[i].digest && counts(s, result, j)) ++n;
        }
    }

    function counts(ISwarmTreasury.Settlement memory s, ISwarmTypes.Result memory result, uint256 i)
        private
        view
        returns (bool)
    {
        IRewardPolicy.Entry memory e = s.entries[i];
        (uint32 expelled,,) = swarm.expulsionOf(e.account);
        return result.included.has(e.index) && (expelled == 0 || expelled > s.round);
    }

    /// @dev Tries to withdraw the stake, and checks that it is returned in full.
    function withdraws(uint256 i) internal returns (bool ok) {
        uint256 before = token.balanceOf(owners[i]);
        ok = send(i, address(treasury), abi.encodeCall(treasury.withdrawStake, ()));
        if (!ok) return false;
        if (token.balanceOf(owners[i]) != before + staked[i]) fault("a stake came back in part");
        staked[i] = 0;
    }
}
