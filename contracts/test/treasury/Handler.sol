// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {TypedLib} from "../../src/libraries/TypedLib.sol";
import {Vm} from "../Vm.sol";
import {MockSwarm} from "./MockSwarm.sol";
import {IMint, TreasuryTest} from "./TreasuryTest.sol";

/// @dev Runs treasury calls and rounds in random order with random amounts. Rejected calls change nothing. Owners are
/// accounts 0 to 5, and their node keys are accounts above 100.
contract TreasuryHandler is TreasuryTest {
    uint256 public constant ACCOUNTS = 6;

    bytes32 private constant EARNED = keccak256("Earned(uint32,address,uint256,uint256)");
    bytes32 private constant SETTLED = keccak256("Settled(uint32,uint256,uint256)");

    uint256 public minted;
    uint256 public donated;
    uint32 public lastSettled;
    /// @dev An invariant violation, or empty.
    string public fault;
    mapping(uint32 round => mapping(address account => bool)) public paidFor;

    /// @dev Accounts slashed by a vote, and by a proven contradiction.
    mapping(address account => bool) private slashed;
    mapping(address account => bool) private proven;

    uint256 private keys = 100;
    mapping(uint256 owner => uint256 key) private keyOf;

    /// @dev Deposits and payouts, indexed by the number of reopenings.
    uint256[] public fundedFor;
    uint256[] public paidFrom;
    mapping(uint32 round => uint256 reopenings) private eraOf;

    constructor() {
        ISwarmTreasury.Terms memory t = plainTerms();
        (t.policy, t.attesterBps) = (weightShares(), 1500);
        start(t);
        for (uint256 i; i < ACCOUNTS; ++i) {
            enrol(i);
            keyOf[i] = i;
        }
        beginEra();
    }

    function theTreasury() external view returns (ISwarmTreasury, MockSwarm, IMint) {
        return (treasury, swarm, token);
    }

    function eras() external view returns (uint256) {
        return fundedFor.length;
    }

    function lost(address owner) public view returns (bool) {
        return slashed[owner] || proven[owner];
    }

    function beginEra() private {
        fundedFor.push(0);
        paidFrom.push(0);
    }

    function isStopped() private view returns (bool) {
        return swarm.phase() == ISwarmTypes.Phase.STOPPED;
    }

    /* MONEY */

    function amountOf(uint256 seed) private pure returns (uint128) {
        return uint128(bound(seed >> 8, 0, seed & 1 == 0 ? 5000 : 1e30));
    }

    function supply(uint256 i, uint256 amount) private {
        minted += amount;
        give(i, amount);
    }

    function doFund(uint256 who, uint256 seed) external {
        who %= ACCOUNTS;
        uint128 amount = amountOf(seed);
        supply(who, amount);
        vm.prank(account(who));
        try treasury.fund(amount) {
            fundedFor[fundedFor.length - 1] += amount;
            if (isStopped()) fault = "paid in after the end";
        } catch {}
    }

    function doStake(uint256 who, uint256 seed) external {
        who %= ACCOUNTS;
        uint128 amount = amountOf(seed);
        supply(who, amount);
        vm.prank(account(who));
        try treasury.stake(amount) {
            if (lost(account(who))) fault = "stake of a forfeit account";
        } catch {}
    }

    function doDonate(uint256 seed) external {
        uint128 amount = amountOf(seed);
        supply(0, amount);
        vm.prank(account(0));
        token.transfer(address(treasury), amount);
        donated += amount;
    }

    function doRequest(uint256 who) external {
        vm.prank(account(who % ACCOUNTS));
        try treasury.requestUnstake() {} catch {}
    }

    function doWithdraw(uint256 who) external {
        address me = account(who % ACCOUNTS);
        bool member = swarm.memberOf(me).status == ISwarmTypes.Status.ACTIVE;
        uint256 asked = treasury.accountOf(me).unstakeAt;
        vm.prank(me);
        try treasury.withdrawStake() {
            if (lost(me)) fault = "a forfeit stake came back";
            if (member) fault = "a member's stake came back";
            bool due = asked != 0 && block.timestamp >= asked;
            if (!due && (!isStopped() || block.timestamp < swarm.quietSince() + DELAY)) fault = "a stake came early";
        } catch {}
    }

    function doSlash(uint256 who) external {
        address me = account(who % ACCOUNTS);
        (,, uint40 since) = swarm.expulsionOf(me);
        try treasury.slash(me) {
            if (!slashed[me]) fault = "taken without a vote";
            if (block.timestamp < since + NOTICE) fault = "taken without notice";
        } catch {}
    }

    /// @dev Tries to prove a contradiction signed by an owner's current key or by another key.
    function doProve(uint256 who, uint256 other) external {
        who = other % 2 == 0 ? keyOf[who % ACCOUNTS] : other % 4 == 1 ? who % ACCOUNTS : 100 + who % (keys - 99);
        ISwarmTreasury.Statement memory a;
        ISwarmTreasury.Statement memory b;
        (a.digest, b.digest) = ("x", "y");
        bytes32 domain = swarm.domainSeparator();
        a.round = b.round = uint32(other >> 8) % (swarm.round() + 1);
        a.signature = signed(who, domain, TypedLib.claim(a.round, 0, 0, 0, "x"));
        b.signature = signed(who, domain, TypedLib.claim(a.round, 0, 0, 0, "y"));
        address owner = swarm.ownerOf(account(who));
        try treasury.proveContradiction(a, b, 0) {
            if (swarm.nodeOf(owner) != account(who) && !answers(who, a.round)) fault = "a former key cost a stake";
            proven[owner] = true;
        } catch {}
    }

    /// @return whether a key that was replaced still counts for what it signed in this round.
    function answers(uint256 who, uint32 round) private view returns (bool) {
        (uint32 last, uint40 time) = swarm.replacementOf(account(who));
        return round <= last && block.timestamp <= time + DELAY;
    }

    function doClaim(uint256 who) external {
        vm.prank(account(who % ACCOUNTS));
        try treasury.claim(new ISwarmTreasury.Settlement[](0)) {} catch {}
    }

    function doRefund(uint256 who) external {
        address me = account(who % ACCOUNTS);
        ISwarmTreasury.Account memory a = treasury.accountOf(me);
        uint256 before = token.balanceOf(me);
        vm.prank(me);
        try treasury.refund() {
            if (token.balanceOf(me) != before + a.refundable) fault = "refunded another amount";
            if (!a.comesBack && !isStopped()) fault = "refunded before the end";
        } catch {}
    }

    /* ROUNDS */

    /// @dev Merges a round in which some updates are copies.
    function doRound(uint256 excluded, uint256 attesters, uint32 weight, uint256 copies) external {
        if (isStopped()) return;
        uint32 round = swarm.round();
        eraOf[round] = fundedFor.length - 1;
        for (uint256 i; i < ACCOUNTS; ++i) {
            if (swarm.memberOf(account(i)).status != ISwarmTypes.Status.ACTIVE) continue;
            bytes32 digest = digestOf(round, copies >> (2 * i) & 3 == 0 ? 0 : i);
            swarm.submit(account(keyOf[i]), uint8(i), digest, weight / uint32(i + 2) + 1);
        }
        swarm.merge(excluded, attesters);
    }

    function doAbort() external {
        if (!isStopped()) swarm.abort();
    }

    function doStop(uint256 dice) external {
        if (dice % 4 == 0 && !isStopped()) swarm.stop();
    }

    function doReopen() external {
        if (!isStopped()) return;
        swarm.reopen();
        beginEra();
    }

    function doLeave(uint256 who, bool back) external {
        address me = account(who % ACCOUNTS);
        (uint32 expelled,,) = swarm.expulsionOf(me);
        if (expelled == 0) swarm.setStatus(me, back ? ISwarmTypes.Status.ACTIVE : ISwarmTypes.Status.NONE);
    }

    function doNameKey(uint256 who) external {
        who %= ACCOUNTS;
        keyOf[who] = ++keys;
        swarm.nameKey(account(who), account(keys));
    }

    function doExpel(uint256 who, uint256 dice) external {
        if (dice % 8 > 1) return;
        address me = account(who % ACCOUNTS);
        swarm.expel(me, dice % 8 == 1);
        if (dice % 8 == 1) slashed[me] = true;
    }

    function doAcquit(uint256 who) external {
        address me = account(who % ACCOUNTS);
        (uint32 expelled,,) = swarm.expulsionOf(me);
        if (expelled == 0) return;
        swarm.acquit(me);
        slashed[me] = false;
    }

    function doWait(uint256 time) external {
        vm.warp(START + bound(time, 0, 30 days));
    }

    /* SETTLEMENT */

    /// @dev Settles two random rounds. Out-of-order rounds must be rejected or skipped.
    function doSettle(uint32 a, uint32 b, uint256 forge) external {
        uint32 next = treasury.totals().settledRound + 1;
        ISwarmTreasury.Settlement[] memory s = settlements(a % 4 == 0 ? a / 4 % 12 : next, b % 4 == 0 ? b : next + 1);
        bool forged = forge % 8 == 0 && s[0].round == next && s[0].entries.length != 0;
        if (forged) s[0].entries[0].weight ^= 1;
        vm.recordLogs();
        try treasury.settle(s) {
            if (forged) fault = "forged entries";
            readLogs(vm.getRecordedLogs());
        } catch {}
    }

    function readLogs(Vm.Log[] memory logs) private {
        for (uint256 i; i < logs.length; ++i) {
            if (logs[i].emitter != address(treasury)) continue;
            uint32 round = uint32(uint256(logs[i].topics[1]));
            if (swarm.result(round).merged == 0) fault = "paid for no merge";
            if (logs[i].topics[0] == SETTLED) settled(round, logs[i].data);
            else if (logs[i].topics[0] == EARNED) earned(round, address(uint160(uint256(logs[i].topics[2]))));
        }
    }

    function settled(uint32 round, bytes memory data) private {
        if (round <= lastSettled) fault = "not ascending";
        for (uint32 between = lastSettled + 1; between < round; ++between) {
            if (swarm.result(between).merged != 0) fault = "left out";
        }
        lastSettled = round;
        (, uint256 paid) = abi.decode(data, (uint256, uint256));
        paidFrom[eraOf[round]] += paid;
    }

    function earned(uint32 round, address payee) private {
        if (paidFor[round][payee]) fault = "paid twice";
        if (swarm.ownerOf(payee) != payee) fault = "paid a key";
        (uint32 expelled,,) = swarm.expulsionOf(payee);
        if (expelled != 0 && expelled <= round) fault = "paid an expelled member";
        paidFor[round][payee] = true;
    }
}
