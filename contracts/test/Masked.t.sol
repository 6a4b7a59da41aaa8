// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev Masked updates: an open round to join, and a closed one in which exactly those that joined mask for each other.
contract MaskedTest is BaseTest {
    function setUp() public {
        start(masked(4, 1));
    }

    function masked(uint16 members, uint8 group) private pure returns (ISwarmTypes.Config memory c) {
        c = baseConfig(members);
        c.minUpdates = 3;
        c.maskGroup = group;
    }

    function sitsOut(uint256 i) private {
        (uint32 round,) = swarm.progress();
        refuses(ISwarmTypes.SitsOut.selector, account(i));
        vm.prank(account(i));
        swarm.submitUpdate(round, keccak256("out of turn"), 1, 0, 0);
    }

    /// @dev Fails a closed round: all four members join, but member `i` submits no masked update.
    function spoil(uint256 i) private {
        submitAll(4, 0);
        for (uint256 n; n < 4; ++n) {
            if (n != i) submit(n);
        }
        passes(60);
        advance();
    }

    function closedIs(bool closed) private view {
        vm.assertTrue(swarm.state().closed == closed, "closed");
    }

    /* A MERGE */

    function testMembersJoinThenSubmitMaskedUpdatesAndMerge() public {
        submitAll(3, 0);
        closedIs(false);
        vm.prank(account(3));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Joined(1, 15);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Opened(2, keccak256("genesis"), 15, 4);
        swarm.submitUpdate(1, digestOf(1, 3), 1, 0, 0);
        ISwarmTypes.View memory v = swarm.state();
        closedIs(true);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        vm.assertEq(v.round, 2);
        vm.assertEq(v.waitFor, 15);
        vm.assertEq(v.threshold, 4);
        vm.assertEq(v.submitted | v.count | v.roster | v.sealedRounds, 0);
        vm.assertEq(v.members[2].maskKey, digestOf(1, 2));
        vm.assertEq(v.members[2].digest, 0);
        submitAll(3, 0);
        v = swarm.state();
        vm.assertEq(v.sealAt | v.extendAt, 0, "it ends with its grace");
        submit(3);
        v = swarm.state();
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(v.roster, 15);
        vm.assertEq(v.members[2].maskKey, digestOf(1, 2));
        vm.assertEq(v.members[2].digest, digestOf(2, 2));
        merge(0);
        closedIs(false);
        v = swarm.state();
        vm.assertEq(v.round, 3);
        vm.assertEq(v.headRound, 2);
        vm.assertEq(v.mergedRounds, 1);
        vm.assertEq(v.sealedRounds, 1);
        vm.assertEq(v.waitFor, 15);
        vm.assertEq(v.threshold, 3);
    }

    function testClosedRoundAcceptsOnlyMembersThatJoined() public {
        submitAll(4, 0);
        enrol(4);
        sitsOut(4);
        submitAll(4, 0);
        merge(0);
        vm.assertEq(swarm.state().waitFor, 31);
        submit(4);
    }

    function testLateMemberSitsOutClosedRound() public {
        submitAll(3, 0);
        passes(600);
        advance();
        passes(60);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Joined(1, 7);
        advance();
        vm.assertEq(swarm.state().waitFor, 7);
        sitsOut(3);
        submitAll(3, 0);
        merge(0);
        vm.assertEq(swarm.result(2).included, 7);
        vm.assertEq(swarm.state().waitFor, 15);
    }

    function testStopRuleAppliesInJoinRound() public {
        submitAll(4, 0);
        submitAll(4, 0);
        merge(0);
        submitAll(4, 4 | 1);
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.assertEq(uint256(swarm.state().stopReason), uint256(ISwarmTypes.StopReason.TARGET));
    }

    /* DROPOUTS */

    function testMissingMaskedUpdateAbortsRoundAndSuspendsMember() public {
        submitAll(4, 0);
        submitAll(3, 0);
        passes(59);
        refuses(ISwarmTypes.NothingDue.selector);
        advance();
        passes(1);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Failed(2, 8);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Aborted(2);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Opened(3, keccak256("genesis"), 7, 3);
        advance();
        ISwarmTypes.View memory v = swarm.state();
        closedIs(false);
        vm.assertEq(v.out, 8);
        vm.assertEq(v.active, 15);
        vm.assertEq(v.sealedRounds, 0);
        // The member can rejoin only if too few others join.
        sitsOut(3);
        submitAll(3, 0);
        vm.assertEq(swarm.state().waitFor, 7);
        sitsOut(3);
    }

    function testSuspendedMemberCanJoinAfterCollectTimeout() public {
        spoil(3);
        submitAll(2, 0);
        passes(599);
        sitsOut(3);
        passes(1);
        submit(3);
        passes(60);
        advance();
        vm.assertEq(swarm.state().waitFor, 11);
        submit(0);
        submit(1);
        submit(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
        merge(0);
        vm.assertEq(swarm.state().out, 8, "until the amnesty");
    }

    function testAmnestyClearsSuspensionInRound17() public {
        spoil(3);
        for (uint32 round = 3; round < 17; round += 2) {
            vm.assertEq(swarm.state().round, round);
            vm.assertEq(swarm.state().out, 8);
            submitAll(3, 0);
            submitAll(3, 0);
            merge(0);
        }
        vm.assertEq(swarm.state().round, 17);
        vm.assertEq(swarm.state().out, 0);
        vm.assertEq(swarm.state().waitFor, 15);
        // Rounds spent sitting out do not count as missed.
        statusIs(3, ISwarmTypes.Status.ACTIVE);
    }

    function testSuspendedMemberAccruesNoMissedRounds() public {
        spoil(3);
        for (uint256 i; i < 4; ++i) {
            submitAll(3, 0);
            submitAll(3, 0);
            merge(0);
        }
        refuses(ISwarmTypes.NothingDue.selector);
        swarm.advance(indexes(3));
    }

    /// @dev If both sat out, the other two could never merge.
    function testNewSuspensionReplacesOldIfTooFewWouldRemain() public {
        spoil(3);
        submitAll(3, 0);
        submit(0);
        submit(1);
        passes(60);
        advance();
        vm.assertEq(swarm.state().out, 4);
        vm.assertEq(swarm.state().waitFor, 11);
    }

    function testAbortSuspendsExcludedMembers() public {
        submitAll(4, 0);
        submitAll(4, 0);
        bytes32[] memory none = new bytes32[](0);
        ISwarmTypes.Signed[] memory s = attestations(list(1, 2), 1, 0, none);
        direct().finalize(2, 1, 0, none, s);
        vm.assertEq(swarm.state().out, 1);
        vm.assertEq(swarm.state().waitFor, 14);
        sitsOut(0);
    }

    function testMergeTimeoutSuspendsNobody() public {
        submitAll(4, 0);
        submitAll(4, 0);
        passes(300);
        advance();
        vm.assertEq(swarm.state().out, 0);
        vm.assertEq(swarm.state().waitFor, 15);
    }

    /* LEAVING, EXPULSION, OTHER KEYS */

    /// @dev The other members' masks depend on it.
    function testDepartedMemberStaysOnClosedRoster() public {
        submitAll(4, 0);
        submit(1);
        leave(1);
        vm.assertEq(swarm.state().waitFor, 15);
        submit(0);
        submit(2);
        submit(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 15);
        leave(3);
        mergeBy(list(0, 2), 0);
        vm.assertEq(swarm.result(2).included, 15);
        vm.assertEq(swarm.state().waitFor, 5);
    }

    function testLeavingWithoutMaskedUpdateFailsRound() public {
        submitAll(4, 0);
        leave(3);
        submitAll(3, 0);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        passes(60);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Failed(2, 8);
        advance();
        vm.assertEq(swarm.state().out, 0, "nobody is there to sit out");
        vm.assertEq(swarm.state().waitFor, 7);
    }

    /// @dev Otherwise too few members could remain to hide an individual update.
    function testLeavingDuringJoinRoundRemovesMemberFromRoster() public {
        submitAll(3, 0);
        leave(1);
        leave(2);
        submit(3);
        closedIs(false);
        passes(660);
        refuses(ISwarmTypes.NothingDue.selector);
        advance();
        enrol(4);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Joined(1, 16 | 9);
        submit(4);
        vm.assertEq(swarm.state().waitFor, 16 | 9);
    }

    function testExpulsionDuringJoinRoundRemovesMemberFromRoster() public {
        submitAll(3, 0);
        expel(2, list(0, 1, 3));
        vm.assertEq(swarm.state().banned, 4);
        enrol(4);
        submit(4);
        submit(3);
        vm.assertEq(swarm.state().waitFor, 16 | 11);
        vm.assertEq(swarm.state().banned, 0);
    }

    function testExpulsionInClosedRoundKeepsUpdate() public {
        submitAll(4, 0);
        submit(3);
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.EXPEL, account(3), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(3), 2, false, false);
        direct().execute(vote, s);
        submitAll(3, 0);
        vm.assertEq(swarm.state().roster, 15);
        merge(0);
        vm.assertEq(swarm.state().waitFor, 7);
    }

    /// @dev The other members still mask for the former key and its mask key.
    function testRotatingKeyInClosedRoundKeepsRoster() public {
        submitAll(4, 0);
        nameKey(3, 100);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.waitFor, 15);
        vm.assertEq(v.members[3].account, account(3));
        vm.assertEq(v.members[3].maskKey, digestOf(1, 3));
        sitsOut(100);
        submitAll(3, 0);
        passes(60);
        advance();
        vm.assertEq(swarm.state().out, 16, "the round was spoilt by it");
        vm.assertEq(swarm.state().waitFor, 7);
        sitsOut(100);
    }

    /// @dev One of five members submits an invalid update and rotates its key before the others abort.
    function testRotatingKeyBeforeAbortDoesNotAvoidSuspension() public {
        start(masked(5, 1));
        submitAll(5, 0);
        submitAll(5, 0);
        phaseIs(ISwarmTypes.Phase.MERGING);
        nameKey(4, 100);
        bytes32[] memory none = new bytes32[](0);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 16, 0, none);
        direct().finalize(2, 16, 0, none, s);
        vm.assertEq(swarm.state().out, 32);
        vm.assertEq(swarm.state().waitFor, 15);
        sitsOut(100);
        submitAll(4, 0);
        submitAll(4, 0);
        merge(0);
        vm.assertEq(swarm.state().mergedRounds, 1);
    }

    /// @dev This holds even if the member joins after the timeout and then rotates its key.
    function testRotatingKeyDoesNotLiftSuspension() public {
        spoil(3);
        submitAll(2, 0);
        passes(600);
        submit(3);
        vm.assertEq(swarm.state().out, 8);
        nameKey(3, 100);
        vm.assertEq(swarm.state().out, 16);
        submit(2);
        vm.assertEq(swarm.state().waitFor, 7);
    }

    function testRotatingKeyAfterJoiningRemovesMemberFromRoster() public {
        submitAll(3, 0);
        nameKey(2, 100);
        submit(3);
        vm.assertEq(swarm.state().waitFor, 11, "the former key's mask key is nobody's");
        sitsOut(100);
    }

    function testARollbackEndsAClosedRound() public {
        submitAll(4, 0);
        submitAll(4, 0);
        merge(0);
        submitAll(4, 0);
        submit(0);
        decide(voteOn(ISwarmTypes.VoteKind.ROLLBACK, address(0), 0), list(0, 1, 2));
        closedIs(false);
        vm.assertEq(swarm.state().round, 5);
        vm.assertEq(swarm.state().out, 0);
        submitAll(4, 0);
        closedIs(true);
    }

    function testReopensWithAnOpenRound() public {
        submitAll(4, 0);
        submit(0);
        decide(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), list(0, 1, 2));
        closedIs(true);
        decide(voteOn(ISwarmTypes.VoteKind.REOPEN, address(0), 9), list(0, 1, 2));
        closedIs(false);
        vm.assertEq(swarm.state().waitFor, 15);
        vm.assertEq(swarm.state().out, 0);
    }

    /* GROUPS */

    function testCompleteGroupMergesWhenAnotherFails() public {
        start(masked(6, 3));
        submitAll(6, 0);
        submitAll(5, 0);
        passes(60);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Failed(2, 32);
        advance();
        phaseIs(ISwarmTypes.Phase.MERGING);
        ISwarmTypes.View memory v = swarm.state();
        closedIs(true);
        vm.assertEq(v.roster, 31);
        vm.assertEq(v.out, 32);
        vm.assertEq(v.k, 5);
        vm.assertEq(v.sealedRounds, 1);
        merge(24);
        v = swarm.state();
        vm.assertEq(swarm.result(2).included, 7);
        vm.assertEq(v.waitFor, 7, "the rest of the spoilt group comes back by itself");
        submit(3);
        vm.assertEq(v.out, 32);
        sitsOut(5);
    }

    function testRoundAbortsWhenOnlyGroupFails() public {
        start(masked(5, 3));
        submitAll(5, 0);
        submitAll(4, 0);
        passes(60);
        advance();
        vm.assertEq(swarm.state().round, 3);
        vm.assertEq(swarm.state().out, 16);
    }

    function testGroupedRoundAbortsWithTooFewUpdates() public {
        start(masked(6, 3));
        submitAll(6, 0);
        submitAll(2, 0);
        passes(60);
        advance();
        vm.assertEq(swarm.state().round, 3);
        // All four missing members sit out, although the other two cannot merge alone.
        vm.assertEq(swarm.state().out, 60);
    }

    /* THE CONFIGURATION */

    function testMaskingNeedsMinUpdatesAndGroupsOfFPlusTwo() public {
        ISwarmTypes.Config memory c = masked(6, 1);
        c.minUpdates = 2;
        refusesConfig(c, "minUpdates");
        c = masked(6, 2);
        refusesConfig(c, "maskGroup");
        c.maskGroup = 3;
        deploy(c);
        (c.f, c.minUpdates, c.kInvite) = (2, 4, 3);
        refusesConfig(c, "maskGroup");
        c.maskGroup = 1;
        deploy(c);
    }
}
