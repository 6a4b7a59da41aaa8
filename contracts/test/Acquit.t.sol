// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev An ACQUIT vote reverses an expulsion.
contract AcquitTest is BaseTest {
    ISwarmTypes.VoteKind internal constant ACQUIT = ISwarmTypes.VoteKind.ACQUIT;
    ISwarmTypes.VoteKind internal constant SLASH = ISwarmTypes.VoteKind.EXPEL_AND_SLASH;

    function setUp() public {
        start(5);
    }

    function acquit(uint256 i) private {
        decide(voteOn(ACQUIT, account(i), 0), list(0, 1, 2));
    }

    function testAcquittalClearsExpulsionAndSlash() public {
        passes(5);
        decide(voteOn(SLASH, account(4), 0), list(0, 1, 2));
        (uint32 round, bool slash, uint40 since) = swarm.expulsionOf(account(4));
        vm.assertEq(round, 1);
        vm.assertTrue(slash);
        vm.assertEq(since, START + 5);
        ISwarmTypes.Vote memory vote = voteOn(ACQUIT, account(4), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Acquitted(account(4), 1);
        direct().execute(vote, s);
        (round, slash, since) = swarm.expulsionOf(account(4));
        vm.assertEq(round | since, 0);
        vm.assertTrue(!slash);
        // Acquittal does not restore membership, but allows a new invitation.
        statusIs(4, ISwarmTypes.Status.NONE);
        vm.assertEq(swarm.state().active, 15);
        enrol(4);
        statusIs(4, ISwarmTypes.Status.ACTIVE);
        vm.assertEq(swarm.memberOf(account(4)).index, 4);
        vm.assertEq(swarm.state().active, 31);
    }

    function testAcquittedFounderCanInviteAgain() public {
        expel(1, list(0, 2, 3));
        decide(voteOn(ACQUIT, account(1), 0), list(0, 2, 3));
        enrolBy(5, list(0, 1));
    }

    function testAcquittalCanTargetNodeKey() public {
        nameKey(4, 100);
        expel(4, list(0, 1, 2));
        ISwarmTypes.Vote memory vote = voteOn(ACQUIT, account(100), 0);
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        vm.expectEmit(true, true, true, true);
        emit ISwarmTypes.Acquitted(account(100), 1);
        direct().execute(vote, s);
        enrol(4);
        submit(100);
    }

    function testAcquittalNeedsExpelledTargetAndNoArgument() public {
        bytes memory reason = abi.encodeWithSelector(ISwarmTypes.NotExpelled.selector, account(4));
        refuses(voteOn(ACQUIT, account(4), 0), list(0, 1, 2), reason);
        expel(4, list(0, 1, 2));
        acquit(4);
        refuses(voteOn(ACQUIT, account(4), 0), list(0, 1, 2), reason);
        reason = abi.encodeWithSelector(ISwarmTypes.BadVote.selector, ACQUIT, 1);
        refuses(voteOn(ACQUIT, account(4), 1), list(0, 1, 2), reason);
    }

    function testTargetCannotVoteOnOwnAcquittal() public {
        expel(4, list(0, 1, 2));
        refuses(voteOn(ACQUIT, account(4), 0), list(0, 1, 4), tooFewVotes(2, 4));
    }

    /// @dev The update stays banned after the acquittal.
    function testSecondExpulsionInRoundBansUpdateOnlyOnce() public {
        submit(4);
        submit(3);
        expel(4, list(0, 1, 2));
        acquit(4);
        vm.assertEq(swarm.state().banned, 16);
        enrol(4);
        decide(voteOn(SLASH, account(4), 0), list(0, 1, 2));
        vm.assertEq(swarm.state().banned, 16);
        submitAll(3, 0);
        // All awaited members have submitted, but round 1 needs five updates.
        phaseIs(ISwarmTypes.Phase.COLLECTING);
        enrol(5);
        submit(5);
        ISwarmTypes.View memory v = swarm.state();
        phaseIs(ISwarmTypes.Phase.MERGING);
        vm.assertEq(v.roster, 47);
        vm.assertEq(v.k, 5);
        // At least half of the five updates must be included.
        bytes32[] memory slices = slicesOf(1, 5);
        ISwarmTypes.Signed[] memory s = attestations(list(0, 1), 16 | 7, mergedOf(1), slices);
        refuses(ISwarmTypes.TooFewIncluded.selector, 2, 3);
        direct().finalize(1, 16 | 7, mergedOf(1), slices, s);
        merge(16);
    }
}
