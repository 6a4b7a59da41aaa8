// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev Observers are members with maxWeight 0. They join the network, but take no part in rounds or votes.
contract ObserveTest is BaseTest {
    function setUp() public {
        start(4);
        enrolObserver(4);
    }

    function onlyObserves(uint256 i) private {
        refuses(ISwarmTypes.OnlyObserves.selector, account(i));
        vm.prank(account(i));
    }

    function testRoundsDoNotWaitForObserver() public {
        statusIs(4, ISwarmTypes.Status.IDLE);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.members.length, 5);
        vm.assertEq(v.members[4].maxWeight, 0);
        vm.assertEq(v.active, 15);
        vm.assertEq(v.voters, 15);
        vm.assertEq(v.waitFor, 15);
        playRound(4, 0);
        vm.assertEq(swarm.state().waitFor, 15);
        refuses(ISwarmTypes.NothingDue.selector);
        swarm.advance(indexes(4));
    }

    function testObserverCanSetAddressesButNotSubmit() public {
        onlyObserves(4);
        swarm.submitUpdate(1, "x", 1, 0, 0);
        onlyObserves(4);
        swarm.submitUpdate(1, "x", 0, 0, 0);
        onlyObserves(4);
        swarm.ready();
        vm.prank(account(4));
        swarm.setAddresses("somewhere else");
        vm.assertEq(swarm.addressesOf(account(4)), "somewhere else");
    }

    function testObserverCannotReport() public {
        playRound(4, 0);
        decide(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), list(0, 1, 2));
        onlyObserves(4);
        swarm.report(0, 4);
    }

    function testObserverSignaturesDoNotCount() public {
        submitAll(4, 0);
        bytes32[] memory parts = slicesOf(1, 4);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 4), 0, mergedOf(1), parts);
        refuses(ISwarmTypes.NotAuthorised.selector, account(4));
        direct().finalize(1, 0, mergedOf(1), parts, s);
        refuses(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), list(0, 1, 4), tooFewVotes(2, 4));
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        bytes[] memory signatures = invitedBy(invite, list(0, 3, 4));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 2);
        vm.prank(account(5));
        swarm.enrol(invite, signatures, "");
    }

    function testNewInvitationLetsObserverTrain() public {
        enrol(4);
        statusIs(4, ISwarmTypes.Status.ACTIVE);
        vm.assertEq(swarm.memberOf(account(4)).index, 4);
        vm.assertEq(swarm.state().voters, 31);
        submit(4);
    }

    /// @dev The current round may be waiting for the member.
    function testTrainingMemberMustLeaveToBecomeObserver() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(3));
        invite.maxWeight = 0;
        bytes[] memory s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.BadWeight.selector, 0, MAX_WEIGHT);
        vm.prank(account(3));
        swarm.enrol(invite, s, "");
        leave(3);
        vm.prank(account(3));
        swarm.enrol(invite, s, "");
        vm.assertEq(swarm.memberOf(account(3)).index, 3);
        vm.assertEq(swarm.state().waitFor, 7);
        // An observer can renew without leaving.
        enrolObserver(3);
        vm.assertEq(swarm.state().active, 7);
    }

    function testObserverCanRotateKeyLeaveAndBeExpelled() public {
        nameKey(4, 100);
        statusIs(4, ISwarmTypes.Status.IDLE);
        vm.assertEq(swarm.memberOf(account(100)).maxWeight, 0);
        enrolObserver(5);
        expel(5, list(0, 1, 2));
        leave(4);
        playRound(4, 0);
        vm.assertEq(swarm.state().members.length, 4);
    }
}
