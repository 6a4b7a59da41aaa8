// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {TypedLib} from "../../src/libraries/TypedLib.sol";
import {BaseTest} from "../BaseTest.sol";
import {PlainToken} from "./Tokens.sol";

/// @dev Integration tests with the real swarm, which check the assumptions of MockSwarm.
contract WithSwarmTest is BaseTest {
    uint128 internal constant LEAST = 50;
    uint40 internal constant DELAY = 7 days;
    uint40 internal constant NOTICE = 1 days;

    PlainToken private token;
    ISwarmTreasury private treasury;

    /// @dev Three members with the minimum stake, and a limit of two rounds.
    function setUp() public {
        token = new PlainToken();
        address policy = vm.deployCode("src/policies/EqualShares.sol:EqualShares", "");
        ISwarmTreasury.Terms memory t = ISwarmTreasury.Terms(address(token), policy, 900, 0, DELAY, NOTICE);
        treasury = ISwarmTreasury(vm.deployCode("src/SwarmTreasury.sol:SwarmTreasury", abi.encode(t)));
        ISwarmTypes.Config memory c = baseConfig(3);
        (c.treasury, c.minStake, c.maxRounds) = (address(treasury), LEAST, 2);
        swarm = deploy(c);
        treasury.bind(address(swarm));
        for (uint256 i; i < 3; ++i) {
            stake(i, LEAST);
            enrol(i);
        }
    }

    function give(uint256 i, uint128 amount) private {
        token.mint(account(i), amount);
        vm.prank(account(i));
        token.approve(address(treasury), amount);
    }

    function stake(uint256 i, uint128 amount) private {
        give(i, amount);
        vm.prank(account(i));
        treasury.stake(amount);
    }

    function fund(uint256 i, uint128 amount) private {
        give(i, amount);
        vm.prank(account(i));
        treasury.fund(amount);
    }

    function withdraw(uint256 i) private {
        vm.prank(account(i));
        treasury.withdrawStake();
    }

    function request(uint256 i) private {
        vm.prank(account(i));
        treasury.requestUnstake();
    }

    /// @dev The entry that `submit(i)` produces.
    function entry(uint32 round, uint256 i, uint8 index) private pure returns (IRewardPolicy.Entry memory) {
        return IRewardPolicy.Entry(account(i), index, digestOf(round, i), uint32(100 + i));
    }

    function settle(uint32 round, IRewardPolicy.Entry[] memory entries) private {
        ISwarmTreasury.Settlement[] memory s = new ISwarmTreasury.Settlement[](1);
        s[0] = ISwarmTreasury.Settlement(round, entries);
        treasury.settle(s);
    }

    function settleThree(uint32 round) private {
        IRewardPolicy.Entry[] memory entries = new IRewardPolicy.Entry[](3);
        for (uint8 i; i < 3; ++i) {
            entries[i] = entry(round, i, i);
        }
        settle(round, entries);
    }

    function owed(uint256 i) private view returns (uint256) {
        return treasury.accountOf(account(i)).owed;
    }

    /* MINIMUM STAKE */

    function enrolsWith(uint256 i, uint128 asked, uint256 has, uint128 needed) private {
        ISwarmTypes.Invite memory invite = inviteFor(account(i));
        invite.stake = asked;
        bytes[] memory s = invitedBy(invite, list(0, 1, 2));
        if (has < needed) refuses(ISwarmTypes.StakeMissing.selector, has, needed);
        vm.prank(account(i));
        swarm.enrol(invite, s, "");
    }

    function testMinStakeAppliesRegardlessOfInvitation() public {
        enrolsWith(3, 0, 0, LEAST);
        stake(3, LEAST - 1);
        enrolsWith(3, 0, LEAST - 1, LEAST);
        enrolsWith(3, 10, LEAST - 1, LEAST);
        stake(3, 1);
        enrolsWith(3, LEAST + 1, LEAST, LEAST + 1);
        enrolsWith(3, 0, LEAST, LEAST);
        statusIs(3, ISwarmTypes.Status.ACTIVE);
    }

    function testStakePendingWithdrawalDoesNotCountForEnrolment() public {
        stake(3, LEAST);
        request(3);
        enrolsWith(3, 0, 0, LEAST);
        // A renewal needs it as well.
        enrolBy(2, list(0, 1), uint40(START + 10));
        passes(11);
        request(2);
        enrolsWith(2, 0, 0, LEAST);
        stake(2, 1);
        enrolsWith(2, 0, LEAST + 1, LEAST);
    }

    function testEnrolmentChecksStakeOfOwnerNotNodeKey() public {
        nameKey(3, 100);
        stake(100, LEAST);
        enrolsWith(3, 0, 0, LEAST);
        stake(3, LEAST);
        enrolsWith(3, 0, LEAST, LEAST);
        request100Later();
    }

    /// @dev A stake that a node key deposited by mistake can be withdrawn once the key is replaced.
    function request100Later() private {
        refuses(ISwarmTreasury.StillAMember.selector, account(100));
        request(100);
        nameKey(3, 101);
        request(100);
        passes(DELAY);
        withdraw(100);
        vm.assertEq(token.balanceOf(account(100)), LEAST);
    }

    /* STOPPING AND SLASHING */

    function testStakeCanBeSlashedAfterFinalRound() public {
        playRound(3, 0);
        playRound(3, 0);
        phaseIs(ISwarmTypes.Phase.STOPPED);
        refuses(ISwarmTreasury.TooEarly.selector, START + DELAY);
        withdraw(2);
        passes(DELAY - 1);
        decide(voteOn(ISwarmTypes.VoteKind.EXPEL_AND_SLASH, account(2), 0), list(0, 1));
        passes(1);
        refuses(ISwarmTreasury.StakeForfeit.selector, account(2));
        withdraw(2);
        leave(0);
        withdraw(0);
        vm.assertEq(token.balanceOf(account(0)), LEAST);
        passes(NOTICE);
        treasury.slash(account(2));
        vm.assertEq(treasury.totals().taken, LEAST);
    }

    function testUnstakeDelayStartsAtStopNotLastMerge() public {
        playRound(3, 0);
        passes(DELAY);
        decide(voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), list(0, 1));
        refuses(ISwarmTreasury.TooEarly.selector, START + 2 * DELAY);
        withdraw(2);
        passes(DELAY);
        leave(2);
        withdraw(2);
        vm.assertEq(token.balanceOf(account(2)), LEAST);
    }

    function testAcquittedMemberKeepsStakeAndCanRejoin() public {
        decide(voteOn(ISwarmTypes.VoteKind.EXPEL_AND_SLASH, account(2), 0), list(0, 1));
        refuses(ISwarmTreasury.TooEarly.selector, START + NOTICE);
        treasury.slash(account(2));
        decide(voteOn(ISwarmTypes.VoteKind.ACQUIT, account(2), 0), list(0, 1));
        passes(NOTICE);
        refuses(ISwarmTreasury.NotSlashed.selector, account(2));
        treasury.slash(account(2));
        enrol(2);
        submitAll(3, 0);
        phaseIs(ISwarmTypes.Phase.MERGING);
    }

    /// @dev A member that is already expelled can still appeal against a later slash.
    function testNoticePeriodStartsAtSlashVote() public {
        decide(voteOn(ISwarmTypes.VoteKind.EXPEL, account(2), 0), list(0, 1));
        passes(NOTICE);
        decide(voteOn(ISwarmTypes.VoteKind.EXPEL_AND_SLASH, account(2), 0), list(0, 1));
        refuses(ISwarmTreasury.TooEarly.selector, START + 2 * NOTICE);
        treasury.slash(account(2));
        passes(NOTICE);
        treasury.slash(account(2));
        vm.assertEq(treasury.totals().taken, LEAST);
    }

    /* REWARDS */

    function testOwnersArePaidForWhatTheirKeysSubmitted() public {
        fund(9, 10_000);
        nameKey(2, 100);
        submit(0);
        submit(1);
        submit(100);
        nameKey(2, 101);
        merge(0);
        IRewardPolicy.Entry[] memory entries = new IRewardPolicy.Entry[](3);
        (entries[0], entries[1], entries[2]) = (entry(1, 0, 0), entry(1, 1, 1), entry(1, 100, 2));
        settle(1, entries);
        vm.assertEq(owed(2), 300);
        vm.assertEq(owed(100) + owed(101), 0);
    }

    function testTheExpelledAreUnpaidUntilAcquitted() public {
        fund(9, 10_000);
        submitAll(3, 0);
        decide(voteOn(ISwarmTypes.VoteKind.EXPEL, account(2), 0), list(0, 1));
        merge(0);
        uint256 before = vm.snapshotState();
        settleThree(1);
        vm.assertEq(owed(2), 0);
        vm.assertEq(owed(0), 450);
        vm.revertToState(before);
        decide(voteOn(ISwarmTypes.VoteKind.ACQUIT, account(2), 0), list(0, 1));
        settleThree(1);
        vm.assertEq(owed(2), 300);
    }

    /// @dev Two rounds were agreed on. The members add two more, which the funder never promised to pay.
    function testRoundsAfterReopeningNeedNewFunding() public {
        fund(9, 10_000);
        playRound(3, 0);
        playRound(3, 0);
        decide(voteOn(ISwarmTypes.VoteKind.REOPEN, address(0), 4), list(0, 1));
        vm.assertEq(swarm.reopening(0), 3);
        vm.assertEq(swarm.reopening(1), 0);
        playRound(3, 0);
        settleThree(1);
        settleThree(2);
        vm.assertEq(owed(0), 600);
        vm.prank(account(9));
        treasury.refund();
        // Rounded down.
        vm.assertEq(token.balanceOf(account(9)), 10_000 - 1800 - 1);
        fund(8, 1000);
        settleThree(3);
        vm.assertEq(owed(0), 900);
        // What is left is for the last round, when the swarm has stopped.
        playRound(3, 0);
        settleThree(4);
        vm.assertEq(owed(0), 933);
    }

    /* CONTRADICTIONS */

    function claimBy(uint256 i, bytes32 digest) private view returns (ISwarmTreasury.Statement memory s) {
        (s.round, s.digest) = (1, digest);
        s.signature = signed(i, TypedLib.claim(1, 0, 0, 0, digest));
    }

    function testContradictionByCurrentOrRecentKeySlashesOwner() public {
        ISwarmTreasury.Statement memory a = claimBy(2, "x");
        ISwarmTreasury.Statement memory b = claimBy(2, "y");
        uint256 before = vm.snapshotState();
        treasury.proveContradiction(a, b, 0);
        vm.assertEq(treasury.totals().taken, LEAST);
        vm.revertToState(before);
        nameKey(2, 100);
        (uint32 round, uint40 time) = swarm.replacementOf(account(2));
        vm.assertEq(round, 1);
        vm.assertEq(time, START);
        (round, time) = swarm.replacementOf(account(100));
        vm.assertEq(round | time, 0);
        before = vm.snapshotState();
        treasury.proveContradiction(a, b, 0);
        vm.assertEq(treasury.totals().taken, LEAST);
        vm.revertToState(before);
        passes(DELAY + 1);
        refuses(ISwarmTreasury.FormerKey.selector, account(2));
        treasury.proveContradiction(a, b, 0);
        a = claimBy(100, "x");
        b = claimBy(100, "y");
        treasury.proveContradiction(a, b, 0);
        vm.assertTrue(treasury.accountOf(account(2)).forfeit);
    }
}
