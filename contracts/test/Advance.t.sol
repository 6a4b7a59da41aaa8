// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev Sealing, extending and aborting rounds, and marking members IDLE.
contract AdvanceTest is BaseTest {
    function setUp() public {
        start(4);
    }

    function notDue() private {
        refuses(ISwarmTypes.NothingDue.selector);
        advance();
    }

    /* SEAL */

    function testSealsWhenAllMembersHaveSubmitted() public {
        submitAll(3, 0);
        bytes32 inputs = swarm.state().inputs;
        inputs = keccak256(abi.encode(inputs, memberWord(3), digestOf(1, 3), uint256(103)));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Sealed(1, inputs, 15, 4);
        submit(3);
        ISwarmTypes.View memory v = swarm.state();
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(v.roster, 15);
        vm.assertEq(v.k, 4);
        vm.assertEq(v.sealedAt, START);
        vm.assertEq(v.sealedRounds, 1);
    }

    function testFirstRoundDoesNotSealBeforeInitialMembersEnrolled() public {
        swarm = deploy(baseConfig(6));
        for (uint256 i; i < 5; ++i) {
            enrol(i);
        }
        submitAll(5, 0);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        notDue();
        enrol(5);
        submit(5);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    function testReachingThresholdStartsGracePeriod() public {
        playRound(4, 0);
        submit(0);
        vm.assertEq(swarm.state().sealAt, 0);
        passes(7);
        submit(1);
        vm.assertEq(swarm.state().threshold, 2);
        vm.assertEq(swarm.state().sealAt, START + 67);
        vm.assertEq(swarm.state().extendAt, 0);
        passes(59);
        notDue();
        passes(1);
        advance();
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 3);
    }

    function testUpdateAfterSealTimeIsOnRoster() public {
        playRound(4, 0);
        submitAll(2, 0);
        passes(1000);
        submit(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 11);
    }

    function testEarlySealNeedsEveryAwaitedMember() public {
        playRound(4, 0);
        enrol(4);
        submit(4);
        submitAll(3, 0);
        // There are four updates, but one awaited member has not submitted.
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        submit(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 31);
    }

    function testThresholdCountsOnlyAwaitedMembers() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.minUpdates = 2;
        c.fracBps = 10_000;
        start(c);
        submitAll(4, 0);
        merge(8 | 4);
        // The round waits for two members, so the threshold is 2.
        vm.assertEq(swarm.state().threshold, 2);
        submitAll(2, 0);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    function testZeroGraceSealsAtThreshold() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.grace = 0;
        start(c);
        playRound(4, 0);
        submitAll(2, 0);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    function testSliceCountIsCappedByKMaxAndChunks() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.kMax = 3;
        start(c);
        submitAll(4, 0);
        vm.assertEq(swarm.state().k, 3, "kMax");
        c = baseConfig(4);
        c.size = 262_144;
        start(c);
        submitAll(4, 0);
        vm.assertEq(swarm.state().k, 1, "one chunk");
        c.size = 262_145;
        start(c);
        submitAll(4, 0);
        vm.assertEq(swarm.state().k, 2, "two chunks");
    }

    /* EXTENSION */

    function testExtensionLowersTheThreshold() public {
        submitAll(3, 0);
        vm.assertEq(swarm.state().extendAt, START + 600);
        passes(599);
        notDue();
        passes(1);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Extended(1, 3);
        advance();
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.threshold, 3);
        vm.assertEq(v.sealAt, START + 660);
        vm.assertEq(v.extendAt, 0);
        vm.assertEq(v.waitFor, 15, "waitFor stays");
        vm.assertEq(v.count, 3, "updates stay");
        passes(59);
        notDue();
        passes(1);
        advance();
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    function testStragglerIsAcceptedAfterExtension() public {
        submitAll(3, 0);
        passes(600);
        advance();
        submit(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().count, 4);
    }

    function testThresholdReachedNeedsNoExtension() public {
        enrol(4);
        submitAll(3, 0);
        vm.assertEq(swarm.state().extendAt, START + 600);
        submit(3);
        // The threshold of 4 is reached. The fifth member can submit during the grace period.
        vm.assertEq(swarm.state().extendAt, 0);
        vm.assertEq(swarm.state().sealAt, START + 60);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
    }

    function testNoExtensionBelowMinUpdates() public {
        submit(0);
        vm.assertEq(swarm.state().extendAt, 0);
        passes(10_000);
        notDue();
        // The second update arrives in the 17th interval, so the extension is due when that interval ends.
        submit(1);
        vm.assertEq(swarm.state().extendAt, START + 17 * 600);
        notDue();
        passes(17 * 600 - 10_000);
        advance();
        vm.assertEq(swarm.state().threshold, 2);
    }

    function testExtendAtIsNextMultipleOfCollectTimeout(uint32 wait) public {
        passes(wait);
        submitAll(2, 0);
        uint256 at = swarm.state().extendAt;
        vm.assertTrue(at > START + wait && at <= START + wait + 600);
        vm.assertEq((at - START) % 600, 0);
    }

    function testStalledRoundSealsWhenRemainingUpdatesArrive() public {
        submit(0);
        passes(10_000);
        submit(1);
        submit(2);
        submit(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    /* ABORT */

    function testMergeTimeoutAborts() public {
        submitAll(4, 4);
        passes(299);
        notDue();
        passes(1);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Aborted(1);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Opened(2, swarm.config().genesis, 15, 2);
        advance();
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.round, 2);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        vm.assertEq(v.head, swarm.config().genesis);
        vm.assertEq(v.headRound, 0);
        vm.assertEq(v.mergedRounds, 0);
        vm.assertEq(v.submitted | v.roster | v.count | v.k | v.sealedAt | v.sealAt | v.reports | v.reported, 0);
        vm.assertEq(v.inputs, keccak256(abi.encode(v.salt, uint32(2), v.head)));
        vm.assertEq(swarm.result(1).merged, 0);
        // The same digest may come again.
        vm.prank(account(0));
        swarm.submitUpdate(2, digestOf(1, 0), 5, 0, 0);
    }

    /* IDLE */

    function testMissedRoundsMakeMemberIdle() public {
        playRound(4, 0);
        for (uint256 i; i < 3; ++i) {
            vm.assertEq(swarm.state().sealedRounds - swarm.memberOf(account(3)).seq, i, "missed");
            refuses(ISwarmTypes.NothingDue.selector);
            swarm.advance(indexes(3));
            submitAll(3, 0);
            passes(60);
            advance();
            merge(0);
        }
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Idled(account(3), 5);
        swarm.advance(indexes(3, 200));
        statusIs(3, ISwarmTypes.Status.IDLE);
        vm.assertEq(swarm.state().active, 7);
        vm.assertEq(swarm.state().waitFor, 15, "waitFor stays within the round");
        // Idle members' signatures count, as long as they are authorised.
        submitAll(3, 0);
        passes(60);
        advance();
        ISwarmTypes.View memory v = swarm.state();
        bytes32[] memory slices = slicesOf(v.round, v.k);
        ISwarmTypes.Signed[] memory s = attestations(list(3, 0), 0, mergedOf(v.round), slices);
        direct().finalize(v.round, 0, mergedOf(v.round), slices, s);
        vm.assertEq(swarm.state().waitFor, 7);
    }

    function testSealCountsMissedRoundOnlyForNonSubmitters() public {
        playRound(4, 0);
        submitAll(3, 0);
        vm.assertEq(swarm.state().sealedRounds, swarm.memberOf(account(0)).seq);
        vm.assertEq(swarm.state().sealedRounds, swarm.memberOf(account(3)).seq);
        passes(60);
        advance();
        vm.assertEq(swarm.state().sealedRounds, swarm.memberOf(account(0)).seq);
        vm.assertEq(swarm.state().sealedRounds, swarm.memberOf(account(3)).seq + 1);
    }

    function testExpiredMemberCanBeMarkedIdle() public {
        enrol(4, uint40(START + 10));
        passes(10);
        refuses(ISwarmTypes.NothingDue.selector);
        swarm.advance(indexes(4));
        passes(1);
        swarm.advance(indexes(4, 4));
        statusIs(4, ISwarmTypes.Status.IDLE);
        refuses(ISwarmTypes.NothingDue.selector);
        swarm.advance(indexes(4));
    }

    function testAdvanceMarksIdleAndSealsInOneCall() public {
        enrol(4, uint40(START + 10));
        submitAll(4, 0);
        passes(60);
        swarm.advance(indexes(4));
        phaseIs(ISwarmTypes.Phase.MERGING);
        statusIs(4, ISwarmTypes.Status.IDLE);
    }

    function testSwarmRecoversFromZeroActiveMembers() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        swarm = deploy(c);
        for (uint256 i; i < 4; ++i) {
            enrol(i, uint40(START + 10));
        }
        submitAll(4, 0);
        passes(300);
        uint8[] memory all = new uint8[](4);
        for (uint8 i; i < 4; ++i) {
            all[i] = i;
        }
        swarm.advance(all);
        vm.assertEq(swarm.state().active, 0);
        vm.assertEq(swarm.state().waitFor, 0);
        vm.assertEq(swarm.state().threshold, 2, "minUpdates");
        // The round waits for nobody, so the returning members complete it.
        enrol(1);
        enrol(2);
        submit(1);
        submit(2);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 6);
    }

    function testNothingDueWhenStopped() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.maxRounds = 1;
        start(c);
        playRound(4, 0);
        passes(100_000);
        notDue();
    }
}
