// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "../src/libraries/BitmapLib.sol";
import {BaseTest} from "./BaseTest.sol";
import {Handler} from "./Handler.sol";

/// @dev Numbers in parentheses refer to the invariants in section 10 of docs/reference/protocol.md.
contract InvariantTest is BaseTest {
    using BitmapLib for uint256;

    Handler private handler;
    uint256 private minUpdates;

    function setUp() public {
        handler = new Handler(maskGroup());
        swarm = handler.theSwarm();
        minUpdates = swarm.config().minUpdates;
    }

    function maskGroup() internal pure virtual returns (uint8) {
        return 0;
    }

    function targetContracts() public view returns (address[] memory targets) {
        targets = new address[](1);
        targets[0] = address(handler);
    }

    function invariant_protocol() public {
        ISwarmTypes.View memory v = swarm.state();
        counts(v);
        members(v);
        lineage(v);
        vm.assertEq(v.ballot, handler.ballots());
        vm.assertEq(handler.blame(), "");
        // The liveness check costs twice as much as all the others, so it runs in one state out of four.
        if (uint256(keccak256(abi.encode(v.blockTimestamp, v.submitted, v.active, v.ballot))) & 3 == 0) live(v);
    }

    /// @dev Checks invariant (6) and the roster.
    function counts(ISwarmTypes.View memory v) private view {
        vm.assertEq(v.count, v.submitted.count());
        vm.assertTrue(v.submitted.covers(v.banned), "banned");
        vm.assertEq(v.roster, v.k == 0 ? 0 : v.submitted & ~v.banned, "roster");
        vm.assertTrue(v.k <= v.roster.count(), "k");
        vm.assertTrue(v.reached <= v.reports && v.improved <= v.reports, "votes");
        bool merging = v.phase == ISwarmTypes.Phase.MERGING;
        vm.assertTrue(!merging || v.sealedAt != 0, "sealed");
        // The model has five chunks.
        vm.assertTrue(!merging || v.k == (v.roster.count() < 5 ? v.roster.count() : 5), "slices");
        if (v.phase != ISwarmTypes.Phase.COLLECTING) return;
        uint256 ready = (v.submitted & ~v.banned).count();
        uint256 needed = v.round == 1 ? v.threshold : minUpdates;
        // If too few members had joined for masking and one then returns, the round seals only at the next deadline.
        bool joins = maskGroup() != 0 && !v.closed;
        vm.assertTrue(!v.submitted.covers(v.waitFor) || ready < needed || joins, "complete, and not sealed");
        vm.assertTrue((v.sealAt != 0) == (ready >= v.threshold), "grace");
        bool extends = ready >= minUpdates && ready < v.threshold && !v.closed;
        vm.assertTrue((v.extendAt != 0) == extends, "extension");
    }

    /// @dev Each index has one holder, and member records agree with the bitmaps.
    function members(ISwarmTypes.View memory v) private view {
        uint256 held;
        uint256 active;
        uint256 reports;
        for (uint256 i; i < v.members.length; ++i) {
            ISwarmTypes.MemberView memory m = v.members[i];
            vm.assertTrue(i == 0 || v.members[i - 1].index < m.index, "an index twice");
            uint256 bit = BitmapLib.single(m.index);
            held |= bit;
            if (m.status == ISwarmTypes.Status.ACTIVE) active |= bit;
            bool gone = m.status == ISwarmTypes.Status.NONE || m.status == ISwarmTypes.Status.BARRED;
            vm.assertTrue(!gone || (v.active | v.voters | v.out) & bit == 0, "counts who is gone");
            vm.assertTrue(!gone || v.closed || v.waitFor & bit == 0, "waits for who is gone");
            bool observes = m.maxWeight == 0 && !gone;
            vm.assertTrue(!observes || (v.active | v.voters | v.out) & bit == 0, "an observer counts");
            vm.assertTrue(m.seq <= v.sealedRounds, "seq");
            (uint256 last, uint256 sent, uint256 told) = ofOwner(v, i);
            if (last == i) reports += told == 0 ? 0 : 1;
            if (swarm.memberOf(m.owner).account == m.account) member(v, m, sent);
            else vm.assertTrue(gone, "a former key is a member");
        }
        vm.assertEq(active, v.active, "active");
        vm.assertEq(v.reports, reports, "reports");
        vm.assertEq((v.waitFor | v.submitted | v.reported | v.voters) & ~held, 0, "strangers");
        vm.assertEq(active & ~v.voters, 0, "ACTIVE without a vote");
    }

    /// @dev Checks a member entry that has the owner's current node key.
    /// @param sent the number of its updates in this round, across all its keys.
    function member(ISwarmTypes.View memory v, ISwarmTypes.MemberView memory m, uint256 sent) private view {
        vm.assertEq(swarm.memberOf(m.account).index, m.index, "an account twice");
        vm.assertTrue(sent <= 1, "two updates of one member");
        vm.assertTrue((m.lastRound == v.round) == (sent == 1), "lastRound");
        (uint32 round,,) = swarm.expulsionOf(m.account);
        vm.assertTrue((m.status == ISwarmTypes.Status.BARRED) == (round != 0), "barred");
    }

    /// @return last the last position in `members` with the same owner as entry i.
    /// @return sent the number of that owner's updates in this round.
    /// @return told how many of its indexes have reported.
    function ofOwner(ISwarmTypes.View memory v, uint256 i)
        private
        pure
        returns (uint256 last, uint256 sent, uint256 told)
    {
        for (uint256 j; j < v.members.length; ++j) {
            if (v.members[j].owner != v.members[i].owner) continue;
            last = j;
            if (v.submitted.has(v.members[j].index)) ++sent;
            if (v.reported.has(v.members[j].index)) ++told;
        }
    }

    /// @dev Barred accounts stay so, and every invitation was used once.
    function others() private view {
        for (uint256 i; i < handler.ACCOUNTS(); ++i) {
            address a = handler.ownerAt(i);
            ISwarmTypes.MemberView memory m = swarm.memberOf(a);
            (uint32 round, bool slash,) = swarm.expulsionOf(a);
            vm.assertTrue((m.status == ISwarmTypes.Status.BARRED) == (round != 0), "barred");
            vm.assertTrue(round != 0 || !slash, "slashed");
            vm.assertEq(m.term, handler.termOf(a), "term");
        }
    }

    /// @dev Invariants (1) and (2): results are the honest ones, and the head's ancestry ends at the genesis and
    /// contains the best model.
    function lineage(ISwarmTypes.View memory v) private view {
        vm.assertEq(v.mergedRounds, handler.mergedCount());
        vm.assertEq(v.headRound, handler.headRound());
        bool bestSeen = v.bestRound == 0;
        uint32 at = v.headRound;
        while (at != 0) {
            ISwarmTypes.Result memory r = swarm.result(at);
            vm.assertEq(r.merged, handler.headOf(at));
            vm.assertEq(r.parentRound, handler.parentOf(at));
            vm.assertTrue(r.included != 0, "included nobody");
            vm.assertTrue(r.parentRound < at, "a later parent");
            if (at == v.bestRound) bestSeen = true;
            at = r.parentRound;
        }
        vm.assertTrue(bestSeen, "the best one is not an ancestor");
        vm.assertEq(v.head, v.headRound == 0 ? swarm.config().genesis : handler.headOf(v.headRound));
        vm.assertEq(v.best, v.bestRound == 0 ? swarm.config().genesis : handler.headOf(v.bestRound));
        vm.assertTrue(v.judgedRound <= v.headRound, "judged");
        // Until a model has been judged, the latest one is the best.
        vm.assertTrue(v.bestRound <= v.judgedRound || v.bestRound == v.headRound, "best");
    }

    /// @dev Checks that are too slow to run after each action: (1) for all results, not only the head's ancestors, and
    /// (7) for all accounts.
    function afterInvariant() public {
        others();
        for (uint256 i; i < handler.mergedCount(); ++i) {
            uint32 round = handler.merged(i);
            vm.assertEq(swarm.result(round).merged, handler.headOf(round));
            vm.assertEq(swarm.result(round).parentRound, handler.parentOf(round));
        }
        live(swarm.state());
    }

    /// @dev Invariant (4), liveness. From any state the round can end with at most minUpdates newcomers, whatever
    /// happened to the members, and anyone can stop the swarm after abandonAfter.
    function live(ISwarmTypes.View memory v) private {
        bool stopped = v.phase == ISwarmTypes.Phase.STOPPED;
        vm.assertTrue((v.stopReason != ISwarmTypes.StopReason.NONE) == stopped, "reason");
        if (stopped) return;
        uint256 before = vm.snapshotState();
        goesOn(v);
        vm.revertToState(before);
        vm.warp(uint256(v.quietSince) + 30 days > v.blockTimestamp ? v.quietSince + 30 days : v.blockTimestamp);
        swarm.stopAbandoned();
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.revertToStateAndDelete(before);
        vm.warp(v.blockTimestamp);
    }

    function goesOn(ISwarmTypes.View memory v) private {
        if (v.phase == ISwarmTypes.Phase.COLLECTING && !v.closed && (v.submitted & v.active).count() < minUpdates) {
            // This check needs two founders to invite newcomers. If they were expelled, only members can invite.
            uint256 standing;
            for (uint256 i; i < 3; ++i) {
                if (swarm.memberOf(account(i)).status != ISwarmTypes.Status.BARRED) ++standing;
            }
            if (standing < 2) return;
            for (uint256 i = 1000; i < 1000 + minUpdates; ++i) {
                enrolBy(i, standingOf());
                submit(i);
                if (isOver(v)) return;
                // The newcomers seal the round if it waits for nobody else.
                (, ISwarmTypes.Phase phase) = swarm.progress();
                if (phase == ISwarmTypes.Phase.MERGING) break;
            }
        }
        // At most three deadlines remain: extension, grace period and merge timeout.
        for (uint256 n; n < 3 && !isOver(v); ++n) {
            due();
        }
        vm.assertTrue(isOver(v), "does not go on");
    }

    function isOver(ISwarmTypes.View memory v) private view returns (bool) {
        (uint32 round, ISwarmTypes.Phase phase) = swarm.progress();
        return round > v.round || phase == ISwarmTypes.Phase.STOPPED;
    }

    function standingOf() private view returns (uint256[] memory) {
        if (swarm.memberOf(account(0)).status == ISwarmTypes.Status.BARRED) return list(1, 2);
        return swarm.memberOf(account(1)).status == ISwarmTypes.Status.BARRED ? list(0, 2) : list(0, 1);
    }

    /// @dev Warps to the next deadline and calls `advance`.
    function due() private {
        ISwarmTypes.View memory v = swarm.state();
        uint256 at = dueAt(v);
        if (at > v.blockTimestamp) vm.warp(at);
        advance();
    }
}

/// @dev The same invariants with secure aggregation in groups.
contract MaskedInvariantTest is InvariantTest {
    function maskGroup() internal pure override returns (uint8) {
        return 3;
    }
}
