// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev Owners, and the node keys that they name. Accounts from 100 on are keys.
contract KeysTest is BaseTest {
    uint256 internal constant NEW = 101;
    uint256 internal constant NEWER = 201;

    function setUp() public {
        start(4);
    }

    /* CHECKS */

    /// @dev Asserts that the owner and the key both resolve to this member.
    function memberIs(uint256 owner, uint256 key_, uint256 index, ISwarmTypes.Status status) private view {
        bytes32 one = keccak256(abi.encode(swarm.memberOf(account(owner))));
        vm.assertEq(one, keccak256(abi.encode(swarm.memberOf(account(key_)))), "another member");
        ISwarmTypes.MemberView memory m = swarm.memberOf(account(owner));
        vm.assertEq(m.account, account(key_));
        vm.assertEq(m.owner, account(owner));
        vm.assertEq(m.index, index);
        vm.assertEq(uint256(m.status), uint256(status));
        vm.assertEq(swarm.ownerOf(account(key_)), account(owner));
        vm.assertEq(swarm.ownerOf(account(owner)), account(owner));
    }

    /// @dev Asserts that the key cannot submit, report, call `ready` or set addresses.
    function isPowerless(uint256 former) private {
        address who = account(former);
        (uint32 round, ISwarmTypes.Phase phase) = swarm.progress();
        refuses(ISwarmTypes.NotAMember.selector, who);
        vm.prank(who);
        if (phase == ISwarmTypes.Phase.STOPPED) swarm.report(1, 4);
        else swarm.submitUpdate(round, keccak256("by the former key"), 1, 0, 0);
        refuses(ISwarmTypes.NotAMember.selector, who);
        vm.prank(who);
        swarm.ready();
        refuses(ISwarmTypes.NotAMember.selector, who);
        vm.prank(who);
        swarm.setAddresses("");
    }

    function isNoOwner(uint256 i) private {
        address who = account(i);
        ISwarmTypes.Invite memory invite = inviteFor(who);
        bytes[] memory s = invitedBy(invite, list(0, 2));
        bytes memory consent = consentOf(150, who);
        refuses(ISwarmTypes.NotAnOwner.selector, who);
        vm.prank(who);
        swarm.enrol(invite, s, "");
        refuses(ISwarmTypes.NotAnOwner.selector, who);
        leave(i);
        refuses(ISwarmTypes.NotAnOwner.selector, who);
        vm.prank(who);
        swarm.nameKey(account(150), consent);
    }

    /* BEFORE AND AFTER ENROLLING */

    function testKeyNamedBeforeEnrollingActsForMember() public {
        vm.expectEmit();
        emit ISwarmTypes.KeyNamed(account(4), account(NEW), account(4));
        nameKey(4, NEW);
        memberIs(4, NEW, 0, ISwarmTypes.Status.NONE);
        vm.assertEq(swarm.state().members.length, 4);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Enrolled(account(NEW), 4, 0, MAX_WEIGHT, FOREVER);
        enrol(4);
        memberIs(4, NEW, 4, ISwarmTypes.Status.ACTIVE);
        vm.assertEq(swarm.addressesOf(account(NEW)), ADDRESSES);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.members[4].account, account(NEW));
        vm.assertEq(v.members[4].owner, account(4));
        submit(NEW);
        vm.assertEq(swarm.state().submitted, 16);
        isPowerless(4);
        isNoOwner(NEW);
    }

    function testKeyNamedAfterEnrollingTakesOverIndex() public {
        playRound(4, 0);
        vm.expectEmit();
        emit ISwarmTypes.KeyNamed(account(1), account(NEW), account(1));
        nameKey(1, NEW);
        memberIs(1, NEW, 1, ISwarmTypes.Status.ACTIVE);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.members.length, 4);
        vm.assertEq(v.active & v.voters & v.waitFor, 15);
        isPowerless(1);
        isNoOwner(NEW);
        // The round needs the member, and so the new key.
        submit(0);
        submit(2);
        submit(3);
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        submit(NEW);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().submitted, 15);
    }

    function testRenewalAndReturnKeepTheKey() public {
        nameKey(1, NEW);
        enrol(1);
        vm.assertEq(swarm.memberOf(account(1)).term, 2);
        memberIs(1, NEW, 1, ISwarmTypes.Status.ACTIVE);
        leave(1);
        isPowerless(NEW);
        enrol(1);
        memberIs(1, NEW, 1, ISwarmTypes.Status.ACTIVE);
        vm.assertEq(swarm.memberOf(account(NEW)).term, 3);
    }

    function testRotatingKeyAfterLeavingAllowsNoSecondUpdate() public {
        submit(1);
        leave(1);
        nameKey(1, NEW);
        memberIs(1, NEW, 1, ISwarmTypes.Status.NONE);
        enrol(1);
        // The index of its update is taken until the next round.
        memberIs(1, NEW, 4, ISwarmTypes.Status.ACTIVE);
        vm.expectRevert(abi.encodeWithSelector(ISwarmTypes.AlreadySubmitted.selector, account(NEW), 1));
        vm.prank(account(NEW));
        swarm.submitUpdate(1, keccak256("second"), 1, 0, 0);
    }

    /* IN EACH PHASE */

    function testRotatingKeyAfterSubmittingMovesMemberToNewIndex() public {
        submit(1);
        nameKey(1, NEW);
        ISwarmTypes.View memory v = swarm.state();
        // The update belongs to the index that it came with.
        vm.assertEq(v.submitted, 2);
        vm.assertEq(v.members.length, 5);
        vm.assertEq(v.members[1].account, account(1));
        vm.assertEq(v.members[1].digest, digestOf(1, 1));
        vm.assertEq(uint256(v.members[1].status), uint256(ISwarmTypes.Status.NONE));
        memberIs(1, NEW, 4, ISwarmTypes.Status.ACTIVE);
        vm.assertEq(v.active, 16 | 13);
        vm.assertEq(v.voters, 16 | 13);
        vm.assertEq(v.waitFor, 13);
        vm.expectRevert(abi.encodeWithSelector(ISwarmTypes.AlreadySubmitted.selector, account(NEW), 1));
        vm.prank(account(NEW));
        swarm.submitUpdate(1, keccak256("second"), 1, 0, 0);
        isPowerless(1);
        submit(0);
        submit(2);
        submit(3);
        vm.assertEq(swarm.state().roster, 15);
        mergeBy(list(0, 2), 0);
        vm.assertEq(swarm.result(1).included, 15, "it is merged");
        v = swarm.state();
        vm.assertEq(v.members.length, 4);
        vm.assertEq(v.waitFor, 16 | 13);
        submit(NEW);
        vm.assertEq(swarm.state().submitted, 16);
    }

    function testSecondRotationInRoundUsesNoExtraIndex() public {
        submit(1);
        nameKey(1, NEW);
        vm.expectEmit();
        emit ISwarmTypes.KeyNamed(account(1), account(NEWER), account(NEW));
        nameKey(1, NEWER);
        memberIs(1, NEWER, 4, ISwarmTypes.Status.ACTIVE);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.members.length, 5, "one index for the update, one for the member");
        vm.assertEq(v.members[4].account, account(NEWER));
        vm.assertEq(swarm.ownerOf(account(NEW)), account(1), "a former key's as well");
        isPowerless(1);
        isPowerless(NEW);
        isNoOwner(NEW);
        vm.expectRevert(abi.encodeWithSelector(ISwarmTypes.AlreadySubmitted.selector, account(NEWER), 1));
        vm.prank(account(NEWER));
        swarm.submitUpdate(1, keccak256("second"), 1, 0, 0);
    }

    function testRotationWhileMergingInvalidatesOldAttestation() public {
        submitAll(4, 0);
        ISwarmTypes.View memory v = swarm.state();
        bytes32[] memory slices = slicesOf(1, v.k);
        ISwarmTypes.Signed[] memory byFormer = attestations(list(0, 1), 0, mergedOf(1), slices);
        nameKey(1, NEW);
        vm.assertEq(swarm.state().roster, v.roster);
        refuses(ISwarmTypes.NotAuthorised.selector, account(1));
        direct().finalize(1, 0, mergedOf(1), slices, byFormer);
        ISwarmTypes.Signed[] memory s = attestations(list(0, NEW), 0, mergedOf(1), slices);
        direct().finalize(1, 0, mergedOf(1), slices, s);
        vm.assertEq(swarm.state().waitFor, 16 | 13);
    }

    function testMemberCannotAttestWithTwoKeys() public {
        submitAll(3, 0);
        nameKey(3, NEW);
        submit(NEW);
        phaseIs(ISwarmTypes.Phase.MERGING);
        bytes32[] memory slices = slicesOf(1, swarm.state().k);
        ISwarmTypes.Signed[] memory s = attestations(list(NEW, 3), 0, mergedOf(1), slices);
        refuses(ISwarmTypes.NotAuthorised.selector, account(3));
        direct().finalize(1, 0, mergedOf(1), slices, s);
        nameKey(3, NEWER);
        s = attestations(list(NEWER, NEW), 0, mergedOf(1), slices);
        refuses(ISwarmTypes.NotAuthorised.selector, account(NEW));
        direct().finalize(1, 0, mergedOf(1), slices, s);
    }

    function testCanRotateKeyWhileStopped() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.maxRounds = 1;
        start(c);
        playRound(4, 0);
        nameKey(1, NEW);
        isPowerless(1);
        vm.prank(account(NEW));
        swarm.report(1, 4 | 2);
        vm.assertEq(swarm.state().reports, 1);
        decide(voteOn(ISwarmTypes.VoteKind.REOPEN, address(0), 2), list(0, 1, 2));
        vm.assertEq(swarm.state().waitFor, 16 | 13);
        submit(NEW);
    }

    /* A FULL SWARM */

    function testFullSwarmRejectsRotationAfterSubmitting() public {
        for (uint256 i = 4; i < 256; ++i) {
            enrol(i);
        }
        nameKey(1, 1001);
        memberIs(1, 1001, 1, ISwarmTypes.Status.ACTIVE);
        submit(1001);
        // The update occupies the old index, and no other index is free.
        bytes memory consent = consentOf(1002, account(1));
        refuses(ISwarmTypes.SwarmFull.selector);
        vm.prank(account(1));
        swarm.nameKey(account(1002), consent);
        submit(0);
        submit(2);
        submit(3);
        passes(60);
        advance();
        mergeBy(list(0, 2), 0);
        nameKey(1, 1002);
        memberIs(1, 1002, 1, ISwarmTypes.Status.ACTIVE);
    }

    /* KEY VALIDATION */

    function taken(uint256 owner, uint256 i) private {
        bytes memory consent = consentOf(i, account(owner));
        refuses(ISwarmTypes.KeyTaken.selector, account(i));
        vm.prank(account(owner));
        swarm.nameKey(account(i), consent);
    }

    function testEachKeyIsNamedOnce() public {
        nameKey(1, NEW);
        taken(1, NEW);
        taken(2, NEW);
        nameKey(1, NEWER);
        taken(1, NEW);
        taken(2, NEW);
        // The owner itself was its first key.
        taken(1, 1);
        taken(5, 5);
        // Owners cannot share a key even before enrolling, or a vote on that key would target the second owner.
        nameKey(5, 301);
        taken(6, 301);
    }

    function testOwnerCannotBeNamedAsNodeKey() public {
        taken(1, 2);
        leave(2);
        taken(1, 2);
        expel(3, list(0, 1));
        taken(1, 3);
        // This includes an owner that has named a key but not enrolled.
        nameKey(5, NEW);
        taken(1, 5);
    }

    function unconsented(address key_, bytes memory consent) private {
        refuses(ISwarmTypes.NoConsent.selector, key_);
        vm.prank(account(1));
        swarm.nameKey(key_, consent);
    }

    function testNameKeyRejectsInvalidConsent() public {
        address key_ = account(NEW);
        unconsented(key_, "");
        unconsented(key_, new bytes(65));
        unconsented(address(0), new bytes(65));
        unconsented(key_, consentOf(NEWER, account(1)));
        unconsented(key_, consentOf(NEW, account(2)));
        bytes memory consent = consentOf(NEW, account(1));
        unconsented(key_, abi.encodePacked(consent, uint8(0)));
        unconsented(account(NEWER), consent);
        malleate(consent);
        unconsented(key_, consent);
        consent = consentOf(NEW, account(1));
        swarm = deploy(baseConfig(4));
        unconsented(key_, consent);
    }

    /* WHO DECIDES */

    function testVotesNeedOwnerSignatures() public {
        nameKey(1, NEW);
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0);
        refuses(vote, list(0, 2, NEW), tooFewVotes(2, 4));
        decide(vote, list(0, 1, 2));
        phaseIs(ISwarmTypes.Phase.STOPPED);
    }

    function testInvitationsNeedOwnerSignatures() public {
        nameKey(1, NEW);
        ISwarmTypes.Invite memory invite = inviteFor(account(5));
        bytes[] memory s = invitedBy(invite, list(0, NEW));
        refuses(ISwarmTypes.TooFewInviters.selector, 1, 1);
        vm.prank(account(5));
        swarm.enrol(invite, s, "");
        enrolBy(5, list(0, 1));
        // The owner also signs when inviting as a member.
        nameKey(3, NEWER);
        enrolBy(6, list(2, 3, 5));
    }

    /* EXPULSION */

    function testExpulsionCanTargetAnyAddressOfMember(uint8 named) public {
        submit(1);
        nameKey(1, NEW);
        nameKey(1, NEWER);
        uint256 target = [1, NEW, NEWER][named % 3];
        // The target's own vote does not count.
        refuses(voteOn(ISwarmTypes.VoteKind.EXPEL, account(target), 0), list(0, 1, 2), tooFewVotes(2, 4));
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind.EXPEL, account(target), 0);
        bytes[] memory s = votedBy(vote, list(0, 2, 3));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(NEWER), 1, false, true);
        direct().execute(vote, s);
        vm.assertEq(swarm.state().banned, 2);
        vm.assertEq(swarm.state().active, 13);
        memberIs(1, NEWER, 4, ISwarmTypes.Status.BARRED);
        for (uint256 i; i < 3; ++i) {
            (uint32 round,,) = swarm.expulsionOf(account([1, NEW, NEWER][i]));
            vm.assertEq(round, 1);
        }
    }

    function testRotatingKeyDoesNotLiftExpulsion() public {
        expel(1, list(0, 2, 3));
        nameKey(1, NEW);
        memberIs(1, NEW, 1, ISwarmTypes.Status.BARRED);
        isPowerless(NEW);
        ISwarmTypes.Invite memory invite = inviteFor(account(1));
        bytes[] memory s = invitedBy(invite, list(0, 2));
        refuses(ISwarmTypes.MemberBarred.selector, account(1));
        vm.prank(account(1));
        swarm.enrol(invite, s, "");
    }

    /* REPORTS */

    function testRotatingKeyAllowsNoSecondReport() public {
        playRound(4, 0);
        submit(1, 4 | 2);
        nameKey(1, NEW);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.reports, 1);
        vm.assertEq(v.reported, 16, "the member's, wherever it is");
        decide(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), list(0, 1, 2));
        refuses(ISwarmTypes.AlreadyReported.selector, account(NEW));
        vm.prank(account(NEW));
        swarm.report(1, 4 | 2);
        vm.assertEq(swarm.state().reports, 1);
    }

    function testRotatingKeyAfterStopAllowsNoSecondReport() public {
        ISwarmTypes.Config memory c = baseConfig(4);
        c.maxRounds = 1;
        start(c);
        playRound(4, 0);
        vm.prank(account(1));
        swarm.report(1, 4 | 2);
        nameKey(1, NEW);
        refuses(ISwarmTypes.AlreadyReported.selector, account(NEW));
        vm.prank(account(NEW));
        swarm.report(1, 4 | 2);
        vm.assertEq(swarm.state().reported, 16);
    }
}
