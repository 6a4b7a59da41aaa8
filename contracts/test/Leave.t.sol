// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {TypedLib} from "../src/libraries/TypedLib.sol";
import {BaseTest} from "./BaseTest.sol";

contract LeaveTest is BaseTest {
    function setUp() public {
        start(4);
    }

    function testRoundStopsWaitingForDepartedMember() public {
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Left(account(3), 1);
        leave(3);
        statusIs(3, ISwarmTypes.Status.NONE);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.active, 7);
        vm.assertEq(v.waitFor, 7);
        vm.assertEq(v.threshold, 4, "T stays within the round");
        vm.assertEq(v.members.length, 4, "the index is held until the next round");
        vm.assertEq(v.members[3].account, account(3));
        vm.assertEq(uint256(v.members[3].status), uint256(ISwarmTypes.Status.NONE));
    }

    function testLeavingKeepsSubmittedUpdate() public {
        playRound(4, 0);
        submit(3);
        leave(3);
        submitAll(3, 0);
        ISwarmTypes.View memory v = swarm.state();
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(v.roster, 15);
        vm.assertEq(v.banned, 0);
        merge(0);
        vm.assertEq(swarm.result(2).included, 15);
        v = swarm.state();
        vm.assertEq(v.waitFor, 7);
        vm.assertEq(v.members.length, 3);
    }

    function testSealsWhenLastMissingMemberLeaves() public {
        playRound(4, 0);
        submitAll(3, 0);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        bytes32 inputs = swarm.state().inputs;
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Left(account(3), 2);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Sealed(2, inputs, 7, 3);
        leave(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().sealedAt, START);
    }

    function testLeavingDoesNotSealBelowMinUpdates() public {
        playRound(4, 0);
        submit(0);
        leave(1);
        leave(2);
        leave(3);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        vm.assertEq(swarm.state().waitFor, 1);
        // A newcomer's update reaches minUpdates.
        enrol(4);
        submit(4);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    function testFirstRoundStillNeedsInitialMemberCount() public {
        submitAll(3, 0);
        leave(3);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        enrol(4);
        submit(4);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    function testSealCausedByLeavingAppliesStopRule() public {
        playRound(4, 0);
        submitAll(3, 4 | 1);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Stopped(2, ISwarmTypes.StopReason.TARGET, mergedOf(1), mergedOf(1));
        leave(3);
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.assertEq(swarm.state().bestRound, 1);
    }

    function testLeavingWhileMergingKeepsRoster() public {
        submitAll(4, 0);
        leave(3);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 15);
        // Excluding a departed member's update does not restore it as IDLE.
        merge(8);
        statusIs(3, ISwarmTypes.Status.NONE);
        vm.assertEq(swarm.result(1).included, 7);
        vm.assertEq(swarm.state().active, 7);
    }

    function testOnlyMembersLeave() public {
        refuses(ISwarmTypes.NotAMember.selector, account(9));
        leave(9);
        leave(3);
        refuses(ISwarmTypes.NotAMember.selector, account(3));
        leave(3);
        expel(2, list(0, 1));
        refuses(ISwarmTypes.NotAMember.selector, account(2));
        leave(2);
    }

    function testIdleAndExpiredMembersLeaveToo() public {
        enrol(4, uint40(START + 10));
        submitAll(5, 0);
        merge(8);
        statusIs(3, ISwarmTypes.Status.IDLE);
        passes(11);
        leave(3);
        leave(4);
        statusIs(3, ISwarmTypes.Status.NONE);
        statusIs(4, ISwarmTypes.Status.NONE);
        vm.assertEq(swarm.state().active, 7);
        submitAll(3, 0);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    function testDepartedMemberLosesRightsImmediately() public {
        leave(3);
        refuses(ISwarmTypes.NotAMember.selector, account(3));
        vm.prank(account(3));
        swarm.submitUpdate(1, keccak256("late"), 1, 0, 0);
        refuses(ISwarmTypes.NotAMember.selector, account(3));
        vm.prank(account(3));
        swarm.ready();
        refuses(ISwarmTypes.NotAMember.selector, account(3));
        vm.prank(account(3));
        swarm.setAddresses("");
        refuses(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), list(0, 3), tooFewVotes(1, 3));
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(2, 3));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 1);
        vm.prank(account(4));
        swarm.enrol(invite, s, "");
    }

    function testDepartedMemberCannotAttest() public {
        submitAll(4, 0);
        ISwarmTypes.View memory v = swarm.state();
        bytes32[] memory slices = slicesOf(1, v.k);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 3), 0, mergedOf(1), slices);
        leave(3);
        refuses(ISwarmTypes.NotAuthorised.selector, account(3));
        direct().finalize(1, 0, mergedOf(1), slices, s);
    }

    function testReusedIndexIsIndependentOfPreviousHolder() public {
        leave(3);
        submitAll(3, 0);
        passes(600);
        advance();
        passes(60);
        advance();
        merge(0);
        enrol(4);
        vm.assertEq(swarm.memberOf(account(4)).index, 3);
        vm.assertEq(swarm.memberOf(account(4)).digest, 0);
        vm.assertEq(swarm.memberOf(account(3)).digest, 0);
        submit(4);
        refuses(ISwarmTypes.NotAMember.selector, account(3));
        vm.prank(account(3));
        swarm.submitUpdate(2, keccak256("mine"), 1, 0, 0);
        submitAll(3, 0);
        vm.assertEq(swarm.state().roster, 15);
    }

    function testNewcomersContinueAfterAllMembersLeave() public {
        playRound(4, 0);
        for (uint256 i; i < 4; ++i) {
            leave(i);
        }
        vm.assertEq(swarm.state().active | swarm.state().waitFor, 0);
        enrol(4);
        enrol(5);
        submit(4);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        // Nobody is waited for, so the second update completes the round.
        submit(5);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 48);
    }

    function testCanLeaveAndRejoinWhileStopped() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.maxRounds = 1;
        start(c);
        playRound(4, 0);
        leave(3);
        statusIs(3, ISwarmTypes.Status.NONE);
        refuses(ISwarmTypes.NotAMember.selector, account(3));
        vm.prank(account(3));
        swarm.report(1, 4);
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.assertEq(swarm.state().included, 15);
        enrol(3);
        vm.assertEq(swarm.memberOf(account(3)).index, 3);
        vm.prank(account(3));
        swarm.report(1, 4);
    }

    function testRejoiningAllowsNoSecondReport() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.maxRounds = 1;
        start(c);
        playRound(4, 0);
        vm.prank(account(3));
        swarm.report(1, 4 | 2);
        leave(3);
        enrol(3);
        refuses(ISwarmTypes.AlreadyReported.selector, account(3));
        vm.prank(account(3));
        swarm.report(1, 4 | 2);
    }

    function testInputsHashIncludesAccount() public {
        ISwarmTypes.View memory v = swarm.state();
        vm.prank(account(2));
        swarm.submitUpdate(1, keccak256("u"), 7, 0, 0);
        leave(2);
        vm.assertEq(swarm.state().inputs, TypedLib.nextInputs(v.inputs, account(2), 2, keccak256("u"), 7));
    }
}
