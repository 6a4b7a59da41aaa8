// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

contract ExpelTest is BaseTest {
    ISwarmTypes.VoteKind internal constant EXPEL = ISwarmTypes.VoteKind.EXPEL;
    ISwarmTypes.VoteKind internal constant SLASH = ISwarmTypes.VoteKind.EXPEL_AND_SLASH;

    function setUp() public {
        start(5);
    }

    function expulsionIs(uint256 i, uint32 round, bool slash) private view {
        (uint32 found, bool slashed,) = swarm.expulsionOf(account(i));
        vm.assertEq(found, round);
        vm.assertTrue(slashed == slash, "slash");
    }

    function barred(uint256 i) private pure returns (bytes memory) {
        return abi.encodeWithSelector(ISwarmTypes.MemberBarred.selector, account(i));
    }

    /* EFFECTS ON THE MEMBER */

    function testExpulsionBarsMember() public {
        ISwarmTypes.Vote memory vote = voteOn(EXPEL, account(4), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(4), 1, false, false);
        // Anyone may send it.
        sentBy(address(0xbeef)).execute(vote, s);
        statusIs(4, ISwarmTypes.Status.BARRED);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.active, 15);
        vm.assertEq(v.waitFor, 15);
        vm.assertEq(v.ballot, 1);
        vm.assertEq(v.members.length, 5, "the index is held until the next round");
        expulsionIs(4, 1, false);
        expulsionIs(3, 0, false);
    }

    function testExpelledMemberLosesAllRights() public {
        expel(4, list(0, 1, 2));
        refuses(ISwarmTypes.NotAMember.selector, account(4));
        vm.prank(account(4));
        swarm.submitUpdate(1, keccak256("late"), 1, 0, 0);
        refuses(ISwarmTypes.NotAMember.selector, account(4));
        vm.prank(account(4));
        swarm.ready();
        refuses(ISwarmTypes.NotAMember.selector, account(4));
        vm.prank(account(4));
        swarm.setAddresses("");
        refuses(ISwarmTypes.NotAMember.selector, account(4));
        leave(4);
        refuses(voteOn(EXPEL, account(3), 0), list(0, 1, 4), tooFewVotes(2, 4));
        submitAll(4, 0);
        passes(600);
        advance();
        passes(60);
        advance();
        bytes32[] memory slices = slicesOf(1, swarm.state().k);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 4), 0, mergedOf(1), slices);
        refuses(ISwarmTypes.NotAuthorised.selector, account(4));
        direct().finalize(1, 0, mergedOf(1), slices, s);
    }

    function testExpulsionBeforeSealBansUpdate() public {
        submit(4);
        ISwarmTypes.Vote memory vote = voteOn(EXPEL, account(4), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(4), 1, false, true);
        direct().execute(vote, s);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.banned, 16);
        vm.assertEq(v.submitted, 16, "inputs keep it");
        vm.assertEq(v.count, 1);
        enrol(5);
        submitAll(4, 0);
        submit(5);
        phaseIs(ISwarmTypes.Phase.MERGING);
        v = swarm.state();
        vm.assertEq(v.roster, 47);
        vm.assertEq(v.k, 5);
        vm.assertEq(v.count, 6);
        bytes32[] memory slices = slicesOf(1, v.k);
        ISwarmTypes.Signed[] memory all = attestations(list(0, 1), 0, mergedOf(1), slices);
        refuses(ISwarmTypes.BannedIncluded.selector, 16);
        direct().finalize(1, 0, mergedOf(1), slices, all);
        for (uint256 j; j < 5; ++j) {
            vm.assertTrue(swarm.leaders(1)[j] != account(4), "leads");
        }
        merge(16);
        vm.assertEq(swarm.result(1).included, 47);
        v = swarm.state();
        vm.assertEq(v.banned, 0);
        vm.assertEq(v.waitFor, 47);
        statusIs(4, ISwarmTypes.Status.BARRED);
    }

    function testExpulsionAfterSealKeepsUpdate() public {
        submitAll(5, 0);
        ISwarmTypes.Vote memory vote = voteOn(EXPEL, account(4), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(4), 1, false, false);
        direct().execute(vote, s);
        vm.assertEq(swarm.state().roster, 31);
        vm.assertEq(swarm.state().banned, 0);
        merge(0);
        vm.assertEq(swarm.result(1).included, 31);
        vm.assertEq(swarm.state().waitFor, 15);
    }

    function testAbortMustExcludeBannedUpdates() public {
        submitAll(4, 0);
        expel(3, list(0, 1, 2));
        enrol(5);
        submit(4);
        submit(5);
        phaseIs(ISwarmTypes.Phase.MERGING);
        bytes32[] memory none = new bytes32[](0);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 0, 0, none);
        refuses(ISwarmTypes.BannedIncluded.selector, 8);
        direct().finalize(1, 0, 0, none, s);
        s = attestations(list(0, 1), 8, 0, none);
        direct().finalize(1, 8, 0, none, s);
        vm.assertEq(swarm.state().round, 2);
    }

    function testRoundMergesWhenMostUpdatesAreBanned() public {
        enrol(5);
        submitAll(5, 0);
        expel(4, list(0, 1, 2, 5));
        expel(3, list(0, 1, 2));
        expel(2, list(0, 1, 5));
        vm.assertEq(swarm.state().banned, 28);
        passes(10_000);
        advance();
        passes(60);
        advance();
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 3);
        // Banned updates do not count toward the half that must be included.
        merge(28);
        vm.assertEq(swarm.result(1).included, 3);
    }

    function testFinalRosterOmitsBannedUpdates() public {
        ISwarmTypes.Config memory c = baseConfig(5);
        c.maxRounds = 1;
        start(c);
        submit(4);
        expel(4, list(0, 1, 2));
        enrol(5);
        submitAll(4, 0);
        submit(5);
        vm.assertEq(swarm.state().roster, 47);
        merge(16);
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.assertEq(swarm.state().submitted, 63);
        vm.assertEq(swarm.state().banned, 16);
        vm.assertEq(swarm.state().roster, 47);
    }

    function testBanLastsOnlyOneRound() public {
        submit(4);
        expel(4, list(0, 1, 2));
        submitAll(4, 0);
        passes(600);
        advance();
        passes(60);
        advance();
        merge(16);
        // Index 4 belongs to another member by now.
        enrol(5);
        vm.assertEq(swarm.memberOf(account(5)).index, 4);
        submit(5);
        submitAll(4, 0);
        vm.assertEq(swarm.state().banned, 0);
        vm.assertEq(swarm.state().roster, 31);
        merge(0);
        vm.assertEq(swarm.result(2).included, 31);
    }

    /* EFFECTS ON THE ROUND */

    function testExpellingLastMissingMemberSealsRound() public {
        playRound(5, 0);
        submitAll(4, 0);
        expel(4, list(0, 1, 2));
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 15);
    }

    function testSealsBelowThresholdWhenRemainingMembersHaveSubmitted() public {
        playRound(5, 0);
        submitAll(3, 0);
        expel(2, list(0, 1, 3));
        expel(3, list(0, 1, 4));
        // The threshold is 3, but the two remaining updates complete the round once the fifth member leaves.
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        leave(4);
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 3);
    }

    function testFallingBelowThresholdCancelsGracePeriod() public {
        playRound(5, 0);
        vm.assertEq(swarm.state().threshold, 3);
        submitAll(3, 0);
        vm.assertEq(swarm.state().sealAt, START + 60);
        expel(0, list(1, 2, 3));
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.sealAt, 0);
        vm.assertEq(v.extendAt, START + 600, "two are in, so it can be extended");
        passes(60);
        refuses(ISwarmTypes.NothingDue.selector);
        advance();
        // One more update reaches the threshold.
        submit(3);
        vm.assertEq(swarm.state().sealAt, START + 120);
        vm.assertEq(swarm.state().extendAt, 0);
    }

    function testFallingBelowMinUpdatesCancelsExtension() public {
        playRound(5, 0);
        submitAll(2, 0);
        vm.assertEq(swarm.state().extendAt, START + 600);
        expel(0, list(1, 2, 3));
        vm.assertEq(swarm.state().extendAt, 0);
        passes(601);
        refuses(ISwarmTypes.NothingDue.selector);
        advance();
        submit(2);
        vm.assertEq(swarm.state().extendAt, START + 1200);
        passes(599);
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Extended(2, 2);
        advance();
        vm.assertEq(swarm.state().threshold, 2);
    }

    function testExpulsionAfterExtensionSchedulesAnotherExtension() public {
        playRound(5, 0);
        ISwarmTypes.Config memory c = baseConfig(5);
        c.fracBps = 10_000;
        start(c);
        playRound(5, 0);
        submitAll(4, 0);
        passes(600);
        advance();
        vm.assertEq(swarm.state().threshold, 4);
        expel(0, list(1, 2, 3));
        vm.assertEq(swarm.state().sealAt, 0);
        vm.assertEq(swarm.state().extendAt, START + 1200);
        passes(600);
        advance();
        vm.assertEq(swarm.state().threshold, 3);
        passes(60);
        advance();
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(swarm.state().roster, 14);
    }

    function testGracePeriodContinuesWhileThresholdIsMet() public {
        playRound(5, 0);
        submitAll(4, 0);
        expel(0, list(1, 2, 3));
        vm.assertEq(swarm.state().sealAt, START + 60);
        passes(60);
        advance();
        vm.assertEq(swarm.state().roster, 14);
    }

    function testSealCausedByExpulsionAppliesStopRule() public {
        playRound(5, 0);
        submitAll(4, 4 | 1);
        expel(4, list(0, 1, 2));
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.assertEq(uint256(swarm.state().stopReason), uint256(ISwarmTypes.StopReason.TARGET));
    }

    function testCanExpelWhileStopped() public {
        ISwarmTypes.Config memory c = baseConfig(5);
        c.maxRounds = 1;
        start(c);
        playRound(5, 0);
        expel(4, list(0, 1, 2));
        statusIs(4, ISwarmTypes.Status.BARRED);
        phaseIs(ISwarmTypes.Phase.STOPPED);
        vm.assertEq(swarm.state().banned, 0);
        refuses(ISwarmTypes.NotAMember.selector, account(4));
        vm.prank(account(4));
        swarm.report(1, 4);
    }

    /* SLASHING */

    function testSlashCanFollowExpulsion() public {
        expel(4, list(0, 1, 2));
        submitAll(4, 0);
        passes(600);
        advance();
        passes(60);
        advance();
        merge(0);
        ISwarmTypes.Vote memory vote = voteOn(SLASH, account(4), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(4), 1, true, false);
        direct().execute(vote, s);
        // The expulsion round stays that of the first vote.
        expulsionIs(4, 1, true);
        refuses(voteOn(SLASH, account(4), 0), list(0, 1, 2), barred(4));
        refuses(voteOn(EXPEL, account(4), 0), list(0, 1, 2), barred(4));
        expulsionIs(4, 1, true);
        vm.assertEq(swarm.state().ballot, 2, "a refused vote uses up no ballot");
    }

    function testOneVoteCanExpelAndSlash() public {
        submit(4);
        decide(voteOn(SLASH, account(4), 0), list(0, 1, 2));
        expulsionIs(4, 1, true);
        statusIs(4, ISwarmTypes.Status.BARRED);
        vm.assertEq(swarm.state().banned, 16);
    }

    function testCannotExpelTwice() public {
        expel(4, list(0, 1, 2));
        refuses(voteOn(EXPEL, account(4), 0), list(0, 1, 2), barred(4));
        vm.assertEq(swarm.state().ballot, 1);
    }

    /// @dev Leaving first protects neither the stake nor this round's update.
    function testDepartedMemberCanBeExpelled() public {
        submit(4);
        leave(4);
        decide(voteOn(SLASH, account(4), 0), list(0, 1, 2));
        expulsionIs(4, 1, true);
        statusIs(4, ISwarmTypes.Status.BARRED);
        vm.assertEq(swarm.state().banned, 16);
        vm.assertEq(swarm.state().active, 15);
    }

    function testExpulsionDoesNotAffectNewHolderOfIndex() public {
        leave(4);
        submitAll(4, 0);
        passes(600);
        advance();
        passes(60);
        advance();
        merge(0);
        enrol(5);
        vm.assertEq(swarm.memberOf(account(5)).index, 4);
        submit(5);
        // The successor's signature and update count, because the target no longer holds the index.
        decide(voteOn(SLASH, account(4), 0), list(0, 1, 5));
        statusIs(5, ISwarmTypes.Status.ACTIVE);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.banned, 0);
        vm.assertEq(v.active, 31);
        vm.assertEq(v.submitted, 16);
        expulsionIs(4, 2, true);
    }

    /// @dev An invitee that has not enrolled can be barred, but not slashed.
    function testExpulsionRevokesPendingInvitation() public {
        ISwarmTypes.Invite memory invite = inviteFor(account(9));
        bytes[] memory invitation = invitedBy(invite, list(0, 1));
        ISwarmTypes.Vote memory vote = voteOn(EXPEL, account(9), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Expelled(account(9), 1, false, false);
        direct().execute(vote, s);
        ISwarmTypes.View memory v = swarm.state();
        vm.assertEq(v.active, 31, "whoever has index 0 is another");
        vm.assertEq(v.members.length, 5);
        refuses(ISwarmTypes.MemberBarred.selector, account(9));
        vm.prank(account(9));
        swarm.enrol(invite, invitation, "");
        // A new node key does not lift the bar.
        nameKey(9, 100);
        refuses(ISwarmTypes.MemberBarred.selector, account(9));
        vm.prank(account(9));
        swarm.enrol(invite, invitation, "");
        bytes memory reason = abi.encodeWithSelector(ISwarmTypes.NotAMember.selector, account(9));
        refuses(voteOn(SLASH, account(9), 0), list(0, 1, 2), reason);
        decide(voteOn(ISwarmTypes.VoteKind.ACQUIT, account(9), 0), list(0, 1, 2));
        vm.prank(account(9));
        swarm.enrol(invite, invitation, "");
        statusIs(9, ISwarmTypes.Status.ACTIVE);
    }

    function testCannotSlashNeverEnrolledAccountOrExpelZeroAddress() public {
        bytes memory reason = abi.encodeWithSelector(ISwarmTypes.NotAMember.selector, account(9));
        refuses(voteOn(SLASH, account(9), 0), list(0, 1, 2), reason);
        reason = abi.encodeWithSelector(ISwarmTypes.NotAMember.selector, address(0));
        refuses(voteOn(SLASH, address(0), 0), list(0, 1, 2), reason);
        refuses(voteOn(EXPEL, address(0), 0), list(0, 1, 2), reason);
        vm.assertEq(swarm.state().ballot, 0);
    }

    function testExpulsionTakesNoArgument() public {
        bytes memory reason = abi.encodeWithSelector(ISwarmTypes.BadVote.selector, EXPEL, 1);
        refuses(voteOn(EXPEL, account(4), 1), list(0, 1, 2), reason);
        reason = abi.encodeWithSelector(ISwarmTypes.BadVote.selector, SLASH, 7);
        refuses(voteOn(SLASH, account(4), 7), list(0, 1, 2), reason);
    }

    /* WHO DECIDES */

    function testTargetsOwnSignatureDoesNotCount() public {
        refuses(voteOn(EXPEL, account(4), 0), list(0, 1, 4), tooFewVotes(2, 5));
        // The target still counts toward the number of voters.
        refuses(voteOn(EXPEL, account(4), 0), list(0, 1), tooFewVotes(2, 5));
        expel(4, list(0, 1, 2));
    }

    function testHalfOfVotersCannotExpel() public {
        leave(4);
        refuses(voteOn(EXPEL, account(3), 0), list(0, 1), tooFewVotes(2, 4));
        expel(3, list(0, 1, 2));
    }

    function testTwoMembersCannotExpelEachOther() public {
        leave(4);
        leave(3);
        leave(2);
        refuses(voteOn(EXPEL, account(1), 0), list(0), tooFewVotes(1, 2));
        refuses(voteOn(EXPEL, account(1), 0), list(0, 1), tooFewVotes(1, 2));
        refuses(voteOn(EXPEL, account(0), 0), list(1, 0), tooFewVotes(1, 2));
        refuses(voteOn(SLASH, account(0), 0), list(1), tooFewVotes(1, 2));
    }

    function testTheLastMemberDoesNotExpelItself() public {
        for (uint256 i = 1; i < 5; ++i) {
            leave(i);
        }
        refuses(voteOn(EXPEL, account(0), 0), list(0), tooFewVotes(0, 1));
        // It cannot expel others either, because f = 1 requires two signers.
        refuses(voteOn(SLASH, account(1), 0), list(0), tooFewVotes(1, 1));
        enrol(2);
        // A departed member can still be slashed.
        decide(voteOn(SLASH, account(1), 0), list(0, 2));
        expulsionIs(1, 1, true);
    }

    function testNoVotePassesWithoutMembers() public {
        for (uint256 i; i < 5; ++i) {
            leave(i);
        }
        bytes[] memory none = new bytes[](0);
        ISwarmTypes.Vote memory vote = voteOn(EXPEL, account(1), 0);
        vm.expectRevert(tooFewVotes(0, 0));
        direct().execute(vote, none);
        refuses(vote, list(0, 1, 2, 3), tooFewVotes(0, 0));
    }

    function testIdleTargetDoesNotCountAsVoter() public {
        enrol(5, uint40(START + 10));
        passes(11);
        refuses(voteOn(EXPEL, account(5), 0), list(0, 1, 2), tooFewVotes(3, 6));
        swarm.advance(indexes(5));
        statusIs(5, ISwarmTypes.Status.IDLE);
        refuses(voteOn(EXPEL, account(5), 0), list(0, 1), tooFewVotes(2, 5));
        expel(5, list(0, 1, 2));
        statusIs(5, ISwarmTypes.Status.BARRED);
    }
}
