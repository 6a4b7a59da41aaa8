// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BaseTest} from "./BaseTest.sol";

/// @dev Requirements common to all vote kinds.
contract ExecuteTest is BaseTest {
    function setUp() public {
        start(5);
    }

    function stopVote() private view returns (ISwarmTypes.Vote memory) {
        return voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0);
    }

    /// @dev Signatures that appear only in an internal call could not be audited.
    function testRejectsVoteSentByContract() public {
        ISwarmTypes.Vote memory vote = stopVote();
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        refuses(ISwarmTypes.NotDirect.selector, address(this));
        swarm.execute(vote, s);
    }

    /// @dev An account with code (EIP-7702) could load signatures from outside the calldata.
    function testRejectsVoteSentByAccountWithCode() public {
        ISwarmTypes.Vote memory vote = stopVote();
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        refuses(ISwarmTypes.NotDirect.selector, address(this));
        sentBy(address(this)).execute(vote, s);
    }

    function testEachBallotIsUsedOnce() public {
        ISwarmTypes.Vote memory one = voteOn(ISwarmTypes.VoteKind.EXPEL, account(4), 0);
        ISwarmTypes.Vote memory other = voteOn(ISwarmTypes.VoteKind.EXPEL, account(3), 0);
        decide(one, list(0, 1, 2));
        bytes memory reason = abi.encodeWithSelector(ISwarmTypes.WrongBallot.selector, 1);
        refuses(one, list(0, 1, 2), reason);
        refuses(other, list(0, 1, 2), reason);
        other.ballot = 2;
        refuses(other, list(0, 1, 2), reason);
        other.ballot = 1;
        decide(other, list(0, 1, 2));
        vm.assertEq(swarm.state().ballot, 2);
    }

    function testDeadlineIsInclusive() public {
        ISwarmTypes.Vote memory vote = stopVote();
        vote.deadline = uint40(START + 10);
        passes(11);
        refuses(vote, list(0, 1, 2), abi.encodeWithSelector(ISwarmTypes.VoteExpired.selector, START + 10));
        vm.warp(START + 10);
        decide(vote, list(0, 1, 2));
        phaseIs(ISwarmTypes.Phase.STOPPED);
    }

    function testRejectsUnknownVoteKind(uint8 kind) public {
        kind = uint8(bound(kind, 6, 255));
        if (kind == 6) kind = 0;
        ISwarmTypes.Vote memory vote = stopVote();
        vote.kind = kind;
        refuses(vote, list(0, 1, 2), abi.encodeWithSelector(ISwarmTypes.BadVote.selector, kind, 0));
    }

    function testVoteNeedsStrictMajority() public {
        refuses(stopVote(), list(0, 1), tooFewVotes(2, 5));
        enrol(5);
        refuses(stopVote(), list(0, 1, 5), tooFewVotes(3, 6));
        decide(stopVote(), list(0, 1, 5, 3));
        phaseIs(ISwarmTypes.Phase.STOPPED);
    }

    /// @dev The f + 1 signers of a merge must not become a majority by excluding others.
    function testExcludedMembersVote() public {
        submitAll(5, 0);
        merge(24);
        statusIs(3, ISwarmTypes.Status.IDLE);
        refuses(stopVote(), list(0, 1), tooFewVotes(2, 5));
        decide(stopVote(), list(0, 3, 4));
    }

    function testIdleMembersDoNotVote() public {
        enrol(5, uint40(START + 10));
        enrol(6, uint40(START + 10));
        passes(11);
        swarm.advance(indexes(5, 6));
        statusIs(5, ISwarmTypes.Status.IDLE);
        refuses(stopVote(), list(0, 1, 5), tooFewVotes(2, 5));
        decide(stopVote(), list(0, 1, 2));
    }

    /// @dev Absent members must not block or outvote those that train, even before their memberships expire.
    function testMemberThatMissedTooManyRoundsCannotVote() public {
        playRound(5, 0);
        for (uint256 i; i < 3; ++i) {
            submitAll(3, 0);
            passes(60);
            advance();
            merge(0);
        }
        swarm.advance(indexes(3, 4));
        vm.assertEq(swarm.state().voters, 7);
        refuses(stopVote(), list(0, 3, 4), tooFewVotes(1, 3));
        vm.prank(account(3));
        swarm.ready();
        decide(stopVote(), list(0, 3, 1));
    }

    function testAdvanceRemovesExpiredExcludedMemberFromVoters() public {
        enrol(5, uint40(START + 1000));
        submitAll(6, 0);
        merge(32);
        vm.assertEq(swarm.state().voters, 63);
        passes(1001);
        swarm.advance(indexes(5));
        vm.assertEq(swarm.state().voters, 31);
        refuses(ISwarmTypes.NothingDue.selector);
        swarm.advance(indexes(5));
    }

    /// @dev They count toward the number of voters until someone calls `advance` to mark them IDLE.
    function testExpiredMembersDoNotVote() public {
        for (uint256 i = 5; i < 8; ++i) {
            enrol(i, uint40(START + 10));
        }
        passes(11);
        refuses(stopVote(), list(0, 5, 6, 7), tooFewVotes(1, 8));
        refuses(stopVote(), list(0, 1, 2, 3), tooFewVotes(4, 8));
        swarm.advance(indexes(5, 6));
        decide(stopVote(), list(0, 1, 2, 3));
    }

    /// @dev Founders have no say in votes unless they are members.
    function testFoundersVoteAsMembersOnly() public {
        leave(0);
        leave(1);
        refuses(stopVote(), list(0, 1, 2), tooFewVotes(1, 3));
        decide(stopVote(), list(2, 3));
    }

    function testAnyoneCanExecuteSignedVote() public {
        ISwarmTypes.Vote memory vote = stopVote();
        bytes[] memory s = votedBy(vote, list(0, 1, 2));
        sentBy(address(0xbeef)).execute(vote, s);
        phaseIs(ISwarmTypes.Phase.STOPPED);
    }
}
