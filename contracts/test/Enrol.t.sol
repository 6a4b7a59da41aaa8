// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev A treasury stub with only the function that `enrol` calls.
contract StakesOnly {
    mapping(address account => uint256 stake) public stakeOf;

    function set(address account, uint256 stake) external {
        stakeOf[account] = stake;
    }
}

contract EnrolTest is BaseTest {
    function setUp() public {
        start(4);
    }

    function enrolWith(uint256 i, ISwarmTypes.Invite memory invite, bytes[] memory signatures) private {
        vm.prank(account(i));
        swarm.enrol(invite, signatures, ADDRESSES);
    }

    function testFirstRoundWaitsForNewMemberImmediately() public {
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.active, 15);
        vm.assertEq(v.waitFor, 15);
        enrol(4);
        v = swarm.state();
        vm.assertEq(v.waitFor, 31);
        vm.assertEq(v.threshold, 4);
        vm.assertEq(v.members.length, 5);
        ISwarmTypes.MemberView memory m = v.members[4];
        vm.assertEq(m.index, 4);
        vm.assertEq(m.account, account(4));
        vm.assertEq(uint256(m.status), uint256(ISwarmTypes.Status.ACTIVE));
        vm.assertEq(m.maxWeight, MAX_WEIGHT);
        vm.assertEq(m.expires, FOREVER);
        vm.assertEq(m.term, 1);
        vm.assertEq(swarm.addressesOf(account(4)), ADDRESSES);
    }

    function testLaterNewcomerIsAwaitedFromNextRound() public {
        playRound(4, 0);
        enrol(4);
        vm.assertEq(swarm.state().active, 31);
        vm.assertEq(swarm.state().waitFor, 15);
        submitAll(4, 0);
        enrol(5);
        merge(0);
        vm.assertEq(swarm.state().waitFor, 63);
        // Neither newcomer is charged a missed round.
        vm.assertEq(swarm.state().sealedRounds, swarm.memberOf(account(5)).seq);
        vm.assertEq(swarm.state().sealedRounds, swarm.memberOf(account(4)).seq);
    }

    function testEnrolEmitsEnrolledAndAddressed() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory signatures = invitedBy(invite, list(0, 1));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Enrolled(account(4), 4, 0, MAX_WEIGHT, FOREVER);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Addressed(account(4), ADDRESSES);
        enrolWith(4, invite, signatures);
    }

    function testMemberMajorityCanInvite() public {
        enrol(4);
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        // One founder is not enough, and 1, 3 are two of five.
        bytes[] memory two = invitedBy(invite, list(1, 3));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 2);
        enrolWith(5, invite, two);
        enrolWith(5, invite, invitedBy(invite, list(1, 3, 4)));
        statusIs(5, ISwarmTypes.Status.ACTIVE);
    }

    function testDuplicateInviterCountsOnce() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 0, 0));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 1);
        enrolWith(4, invite, s);
    }

    function testIgnoresNonMemberAndMalformedSignatures() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 9, 1));
        s[1] = "garbage";
        enrolWith(4, invite, s);
        invite = inviteFor(account(5));
        s = invitedBy(invite, list(9, 10, 11));
        refuses(ISwarmTypes.TooFewInviters.selector, 0, 0);
        enrolWith(5, invite, s);
    }

    function testExpiredMembersDoNotInvite() public {
        enrol(3, uint40(START + 10));
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        // Only one founder signs, because two founders would suffice by themselves.
        bytes[] memory s = invitedBy(invite, list(1, 3, 3));
        passes(11);
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 1);
        enrolWith(4, invite, s);
    }

    function testIdleMembersDoNotInvite() public {
        enrol(4, uint40(START + 10));
        passes(11);
        swarm.advance(indexes(4));
        statusIs(4, ISwarmTypes.Status.IDLE);
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        // 1 and 3 are half of the four ACTIVE ones.
        bytes[] memory s = invitedBy(invite, list(1, 3, 4));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 2);
        enrolWith(5, invite, s);
    }

    /// @dev A merge can exclude members without a reason, so exclusion must not remove voting rights.
    function testExcludedMembersInvite() public {
        submitAll(4, 0);
        merge(8);
        statusIs(3, ISwarmTypes.Status.IDLE);
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        bytes[] memory s = invitedBy(invite, list(1, 3));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 2);
        enrolWith(5, invite, s);
        enrolWith(5, invite, invitedBy(invite, list(1, 2, 3)));
    }

    function testAnExpelledFounderDoesNotInvite() public {
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.EXPEL, account(0), 0);
        bytes[] memory votes = votedBy(vote, list(1, 2, 3));
        direct().execute(vote, votes);
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 1);
        enrolWith(5, invite, s);
        enrolWith(5, invite, invitedBy(invite, list(1, 2)));
    }

    function testSignatureIsBoundToInvitation() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        invite.maxWeight += 1;
        refuses(ISwarmTypes.TooFewInviters.selector, 0, 0);
        enrolWith(4, invite, s);
    }

    function testSignatureIsBoundToDeployment() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        swarm = deploy(baseConfig(4));
        refuses(ISwarmTypes.TooFewInviters.selector, 0, 0);
        enrolWith(4, invite, s);
    }

    function testRejectsHighSSignature() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        malleate(s[1]);
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 1);
        enrolWith(4, invite, s);
    }

    function testOnlyInviteeCanUseInvitation() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.NotInvitee.selector, account(4));
        enrolWith(5, invite, s);
    }

    function testInvitationCannotBeReused() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        enrolWith(4, invite, s);
        refuses(ISwarmTypes.WrongTerm.selector, 1);
        enrolWith(4, invite, s);
    }

    function testRenewalRestoresExpiredMember() public {
        enrol(4, uint40(START + 10));
        passes(11);
        vm.prank(account(4));
        vm.expectRevert(abi.encodeWithSelector(ISwarmTypes.MemberExpired.selector, account(4), START + 10));
        swarm.submitUpdate(1, bytes32(uint256(1)), 1, 0, 0);
        enrol(4);
        submit(4);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.members.length, 5);
        vm.assertEq(v.members[4].term, 2);
        vm.assertEq(v.submitted, 16);
    }

    function testRejectsInvitationPastDeadlineOrExpiry() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        invite.deadline = uint40(START + 5);
        bytes[] memory s = invitedBy(invite, list(0, 1));
        passes(6);
        refuses(ISwarmTypes.InvitationExpired.selector, START + 5);
        enrolWith(4, invite, s);
        vm.warp(START + 5);
        enrolWith(4, invite, s);
        invite = inviteFor(account(5));
        invite.expires = uint40(START + 4);
        s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.InvitationExpired.selector, START + 4);
        enrolWith(5, invite, s);
    }

    function testRejectsWrongPurposeStakeOrTerm() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        invite.purpose = keccak256("another");
        vm.expectRevert(abi.encodeWithSelector(ISwarmTypes.WrongPurpose.selector, invite.purpose));
        enrolWith(4, invite, s);
        invite = inviteFor(account(4));
        invite.stake = 1;
        bytes[] memory staked = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.StakeNotAccepted.selector, 1);
        enrolWith(4, invite, staked);
        invite = inviteFor(account(4));
        invite.term = 3;
        refuses(ISwarmTypes.WrongTerm.selector, 0);
        enrolWith(4, invite, s);
    }

    /// @dev This lets members reopen a swarm after all memberships have expired.
    function testCanEnrolWhileStopped() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.maxRounds = 1;
        start(c);
        playRound(4, 0);
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        enrolWith(4, invite, s);
        statusIs(4, ISwarmTypes.Status.ACTIVE);
        phaseIs(ISwarmTypes.Phase.STOPPED);
    }

    function testRejectsEnrolmentBeyond256Members() public {
        for (uint256 i = 4; i < 256; ++i) {
            enrol(i);
        }
        vm.assertEq(swarm.state().active, type(uint256).max);
        ISwarmTypes.Invite memory invite = inviteFor(account(256));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.SwarmFull.selector);
        enrolWith(256, invite, s);
        // Both the highest and the lowest index can submit.
        submit(255);
        submit(0);
        vm.assertEq(swarm.state().submitted, (1 << 255) | 1);
    }

    /* REJOINING */

    function testRejoiningInSameRoundKeepsIndex() public {
        submit(1);
        leave(1);
        enrol(1);
        ISwarmTypes.MemberView memory m = swarm.memberOf(account(1));
        vm.assertEq(m.index, 1);
        vm.assertEq(m.term, 2);
        statusIs(1, ISwarmTypes.Status.ACTIVE);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.members.length, 4);
        vm.assertEq(v.submitted, 2, "its update is still in");
        vm.assertEq(v.waitFor, 15);
        // Leaving and rejoining does not allow a second update in the round.
        vm.expectRevert(abi.encodeWithSelector(ISwarmTypes.AlreadySubmitted.selector, account(1), 1));
        vm.prank(account(1));
        swarm.submitUpdate(1, keccak256("second"), 1, 0, 0);
        submit(0);
        submit(2);
        submit(3);
        merge(0);
        // The index was not freed after all.
        enrol(4);
        vm.assertEq(swarm.memberOf(account(4)).index, 4);
    }

    function testRejoiningInLaterRoundGetsFreeIndex() public {
        leave(3);
        enrol(4);
        vm.assertEq(swarm.memberOf(account(4)).index, 4, "not the one that is freed later");
        submitAll(3, 0);
        submit(4);
        merge(0);
        enrol(5);
        vm.assertEq(swarm.memberOf(account(5)).index, 3, "somebody else's from now on");
        enrol(3);
        vm.assertEq(swarm.memberOf(account(3)).index, 5);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.members.length, 6);
        vm.assertEq(v.active, 63);
        vm.assertEq(v.members[3].account, account(5));
        vm.assertEq(v.members[5].account, account(3));
        submit(3);
        vm.assertEq(swarm.state().submitted, 32);
        submit(5);
        vm.assertEq(swarm.state().submitted, 40);
    }

    /// @dev The old index stays reserved for the successor until the round ends.
    function testRejoiningDoesNotTakeIndexOfDepartedSuccessor() public {
        leave(3);
        sealThree();
        merge(0);
        enrol(4);
        vm.assertEq(swarm.memberOf(account(4)).index, 3);
        leave(4);
        enrol(3);
        vm.assertEq(swarm.memberOf(account(3)).index, 4);
        vm.assertEq(swarm.state().active, 16 | 7);
    }

    function sealThree() private {
        submitAll(3, 0);
        passes(600);
        advance();
        passes(60);
        advance();
    }

    function testAnIndexIsFreedOnce() public {
        leave(3);
        sealThree();
        merge(0);
        enrol(4);
        vm.assertEq(swarm.memberOf(account(4)).index, 3);
        submitAll(3, 0);
        merge(0);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.round, 3);
        vm.assertEq(v.members.length, 4, "its successor keeps it");
        enrol(5);
        vm.assertEq(swarm.memberOf(account(5)).index, 4);
    }

    function testCannotRejoinWithUsedInvitation() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        enrolWith(4, invite, s);
        leave(4);
        refuses(ISwarmTypes.WrongTerm.selector, 1);
        enrolWith(4, invite, s);
    }

    function testExpelledMemberCannotEnrol() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(3));
        bytes[] memory s = invitedBy(invite, list(0, 1, 2));
        expel(3, list(0, 1, 2));
        refuses(ISwarmTypes.MemberBarred.selector, account(3));
        enrolWith(3, invite, s);
        sealThree();
        merge(0);
        refuses(ISwarmTypes.MemberBarred.selector, account(3));
        enrolWith(3, invite, s);
        // The same applies to a member that left before its expulsion.
        leave(2);
        expel(2, list(0, 1));
        invite = inviteFor(account(2));
        s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.MemberBarred.selector, account(2));
        enrolWith(2, invite, s);
    }

    function testFullSwarmFreesIndexOnlyInNextRound() public {
        for (uint256 i = 4; i < 256; ++i) {
            enrol(i);
        }
        leave(200);
        ISwarmTypes.Invite memory invite = inviteFor(account(256));
        bytes[] memory s = invitedBy(invite, list(0, 1));
        refuses(ISwarmTypes.SwarmFull.selector);
        enrolWith(256, invite, s);
        // The departed member can still reclaim its own index.
        enrol(200);
        vm.assertEq(swarm.memberOf(account(200)).index, 200);
        leave(77);
        submitAll(4, 0);
        passes(60);
        advance();
        merge(0);
        enrol(256);
        vm.assertEq(swarm.memberOf(account(256)).index, 77);
    }

    /* WHO INVITES */

    /// @dev An invitation by founders needs two of the three, and only one remains.
    function testMembersCanInviteAfterFounderKeysAreLost() public {
        submitAll(4, 0);
        merge(0);
        leave(0);
        leave(1);
        enrolledBy(4, list(2, 3));
        vm.assertEq(swarm.state().active, 16 | 8 | 4);
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        bytes[] memory s = invitedBy(invite, list(4));
        refuses(ISwarmTypes.TooFewInviters.selector, 0, 1);
        enrolWith(5, invite, s);
        enrolledBy(5, list(3, 4));
        statusIs(5, ISwarmTypes.Status.ACTIVE);
    }

    function enrolledBy(uint256 i, uint256[] memory who) private {
        ISwarmTypes.Invite memory invite = inviteFor(account(i));
        enrolWith(i, invite, invitedBy(invite, who));
    }

    function testOneOfTwoMembersCannotInvite() public {
        leave(0);
        leave(1);
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(3));
        refuses(ISwarmTypes.TooFewInviters.selector, 0, 1);
        enrolWith(4, invite, s);
    }

    /// @dev With f = 1 it could be the colluder.
    function testTheLastMemberDoesNotInviteAlone() public {
        leave(0);
        leave(1);
        leave(2);
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory s = invitedBy(invite, list(3));
        refuses(ISwarmTypes.TooFewInviters.selector, 0, 1);
        enrolWith(4, invite, s);
        enrol(4);
        statusIs(4, ISwarmTypes.Status.ACTIVE);
    }

    function testWithoutMembersOnlyFoundersInvite() public {
        for (uint256 i; i < 4; ++i) {
            leave(i);
        }
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        bytes[] memory none = new bytes[](0);
        refuses(ISwarmTypes.TooFewInviters.selector, 0, 0);
        enrolWith(4, invite, none);
        // Founders can invite without being members.
        enrol(4);
        statusIs(4, ISwarmTypes.Status.ACTIVE);
    }

    /* STAKES */

    function testEnrolRequiresStakeNamedInInvitation() public {
        StakesOnly stakes = new StakesOnly();
        ISwarmTypes.Config memory c = baseConfig(4);
        c.treasury = address(stakes);
        start(c);
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        invite.stake = 1000;
        bytes[] memory s = invitedBy(invite, list(0, 1));
        stakes.set(account(4), 999);
        stakes.set(account(0), 5000);
        refuses(ISwarmTypes.StakeMissing.selector, 999, 1000);
        enrolWith(4, invite, s);
        stakes.set(account(4), 1000);
        enrolWith(4, invite, s);
        statusIs(4, ISwarmTypes.Status.ACTIVE);
        // An invitation with a zero stake needs no deposit.
        enrol(5);
        statusIs(5, ISwarmTypes.Status.ACTIVE);
    }

    function testAcceptsStakeAboveUint128Max() public {
        StakesOnly stakes = new StakesOnly();
        ISwarmTypes.Config memory c = baseConfig(4);
        c.treasury = address(stakes);
        start(c);
        ISwarmTypes.Invite memory invite = inviteFor(account(4));
        invite.stake = type(uint128).max;
        bytes[] memory s = invitedBy(invite, list(0, 1));
        stakes.set(account(4), type(uint256).max);
        enrolWith(4, invite, s);
        statusIs(4, ISwarmTypes.Status.ACTIVE);
    }

    function testSetAddressesNeedsMemberAndAtMost256Bytes() public {
        vm.prank(account(0));
        swarm.setAddresses("");
        vm.assertEq(swarm.addressesOf(account(0)), "");
        bytes memory longest = new bytes(256);
        vm.prank(account(0));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Addressed(account(0), longest);
        swarm.setAddresses(longest);
        vm.assertEq(swarm.addressesOf(account(0)), longest);
        refuses(ISwarmTypes.AddressesTooLong.selector, 257);
        vm.prank(account(0));
        swarm.setAddresses(new bytes(257));
        refuses(ISwarmTypes.NotAMember.selector, account(9));
        vm.prank(account(9));
        swarm.setAddresses("");
    }
}
