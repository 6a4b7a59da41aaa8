// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarm} from "../src/interfaces/ISwarm.sol";
import {ISwarmTypes} from "../src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "../src/libraries/BitmapLib.sol";
import {TypedLib} from "../src/libraries/TypedLib.sol";
import {BaseTest} from "./BaseTest.sol";
import {OddWallet} from "./Wallets.sol";

/// @dev The invariant tests' handler. An action that does not fit the current phase falls back to one that does, so few
/// calls are wasted. Rejected calls revert and appear in forge's table. Owners are identified by number, and their node
/// keys are accounts 5000 and up.
contract Handler is BaseTest {
    using BitmapLib for uint256;

    uint256 public constant ACCOUNTS = 24;
    /// @dev The only colluder (f = 1). It signs anything, but must never get a wrong model on chain.
    uint256 public constant COLLUDER = ACCOUNTS - 1;

    /// @dev A founder that did not enrol at the start, and an owner that is a contract.
    uint256 private constant LATE = 20;
    uint256 private constant WALLET = 21;

    address[] private all;
    mapping(address account => uint256 number) private numberOf;
    /// @dev Each owner's node key, initially the owner's own number.
    mapping(uint256 number => uint256 key) public nodeOf;
    /// @dev Replaced node keys, including owners' own addresses.
    uint256[] private former;
    uint256 private nextKey = 5000;

    bytes32 private purpose;
    uint256 private minUpdates;

    /// @dev Ghost variables that track the expected contract state.
    mapping(uint32 round => bytes32 head) public headOf;
    mapping(uint32 round => uint32 parent) public parentOf;
    uint32[] public merged;
    uint32 public headRound;
    uint32 public ballots;
    mapping(uint32 round => mapping(uint8 index => address owner)) private holder;
    mapping(uint32 round => uint256 roster) private rosterOf;
    mapping(address account => uint24 term) public termOf;

    /// @dev The last accepted merge, kept for replay attempts.
    ISwarmTypes.Signed[] private oldSignatures;
    bytes32[] private oldSlices;

    /// @dev The first invariant violation, or empty.
    string public blame;

    constructor(uint8 maskGroup) {
        ISwarmTypes.Config memory c = baseConfig(5);
        c.maxRounds = 12;
        c.patience = 4;
        c.maskGroup = maskGroup;
        if (maskGroup != 0) c.minUpdates = 3;
        for (uint256 i; i < ACCOUNTS; ++i) {
            all.push(i == WALLET ? address(new OddWallet()) : account(i));
            numberOf[all[i]] = i;
            nodeOf[i] = i;
        }
        c.founders = new address[](4);
        for (uint256 i; i < 4; ++i) {
            c.founders[i] = all[founder(i)];
        }
        (purpose, minUpdates) = (c.purpose, c.minUpdates);
        start(c);
        enrol(COLLUDER);
        for (uint256 i; i < 5; ++i) {
            termOf[all[i]] = 1;
        }
        termOf[all[COLLUDER]] = 1;
        look();
    }

    function theSwarm() external view returns (ISwarm) {
        return swarm;
    }

    function mergedCount() external view returns (uint256) {
        return merged.length;
    }

    function ownerAt(uint256 i) external view returns (address) {
        return all[i];
    }

    function founder(uint256 i) private pure returns (uint256) {
        return i == 3 ? LATE : i;
    }

    /// @dev The wallet accepts any signature.
    function signed(uint256 who, bytes32 structHash) internal view override returns (bytes memory) {
        return who == WALLET ? abi.encodePacked(all[WALLET]) : super.signed(who, structHash);
    }

    /// @return the address of the key that signs rounds for an owner.
    function node(uint256 i) private view returns (address) {
        return nodeOf[i] == i ? all[i] : account(nodeOf[i]);
    }

    /* ACTIONS: each derives all its choices from one seed */

    function doSubmit(uint256 seed) external {
        seed = spread(seed);
        submitOne(seed);
        look();
    }

    function doSubmitAll(uint256 seed) external {
        seed = spread(seed);
        submitMost(seed, 0);
        look();
    }

    function doFinalize(uint256 seed) external {
        seed = spread(seed);
        finish(seed);
        look();
    }

    function doAbort(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256[] memory signers = authorised(v);
        if (v.phase != ISwarmTypes.Phase.MERGING) {
            submitMost(seed, 0);
        } else if (signers.length < 2) {
            passes(300);
            advance();
        } else {
            bytes32[] memory none = new bytes32[](0);
            uint256 at = seed % signers.length;
            uint256[] memory two = list(nodeOf[signers[at]], nodeOf[signers[(at + 1) % signers.length]]);
            ISwarmTypes.Signed[] memory s = attestations(two, v.banned, 0, none);
            direct().finalize(v.round, v.banned, 0, none, s);
        }
        look();
    }

    function doAdvance(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256 due = dueAt(v);
        bool waits = v.phase == ISwarmTypes.Phase.STOPPED || due == 0;
        if (!waits && seed & 1 == 0 && due > v.blockTimestamp) passes(due - v.blockTimestamp);
        uint8[] memory idle = dueForIdle(swarm.state());
        if (idle.length == 0 && (waits || swarm.state().blockTimestamp < due)) passes(bound(seed >> 1, 1, 700));
        else swarm.advance(idle);
        look();
    }

    function doEnrol(uint256 seed) external {
        seed = spread(seed);
        enrolOne(seed);
        look();
    }

    function doReady(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256[] memory who = idleNow(v);
        if (who.length == 0) {
            enrolOne(seed);
        } else {
            vm.prank(node(who[seed % who.length]));
            swarm.ready();
        }
        look();
    }

    function doReport(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256[] memory who = silent(v);
        if (v.phase != ISwarmTypes.Phase.STOPPED || who.length == 0) {
            submitOne(seed);
        } else {
            vm.prank(node(who[seed % who.length]));
            swarm.report(int64(uint64(seed >> 8)), 4 | uint8(seed >> 64) & 3);
        }
        look();
    }

    function doLeave(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256[] memory who = enrolled(v, COLLUDER);
        // If the swarm is small, usually enrol a member instead.
        if (who.length == 0 || (who.length < 5 && seed & 7 != 0)) {
            enrolOne(seed);
        } else {
            vm.prank(all[who[(seed >> 3) % who.length]]);
            swarm.leave();
        }
        look();
    }

    function doExpel(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256[] memory who = enrolled(v, COLLUDER);
        // There are few accounts, so prefer slashing those that are already expelled.
        uint256 target = who.length > 4 && seed & 3 == 0 ? who[(seed >> 3) % who.length] : (seed >> 3) % (ACCOUNTS - 1);
        ISwarmTypes.MemberView memory m = swarm.memberOf(all[target]);
        (, bool slashed,) = swarm.expulsionOf(all[target]);
        // An account that never enrolled cannot be slashed.
        if (m.term == 0 && m.status == ISwarmTypes.Status.BARRED) slashed = true;
        if (slashed || (m.status != ISwarmTypes.Status.BARRED && seed & 3 != 0)) {
            submitOne(seed);
        } else {
            bool slash = m.term != 0 && (m.status == ISwarmTypes.Status.BARRED || seed & 4 == 0);
            ISwarmTypes.VoteKind kind = slash ? ISwarmTypes.VoteKind.EXPEL_AND_SLASH : ISwarmTypes.VoteKind.EXPEL;
            bool done = together(v, voteOn(kind, all[target], 0), target);
            // Sometimes acquit the target and expel it again.
            if (done && seed >> 16 & 1 == 0 && together(swarm.state(), acquittal(target), target)) {
                together(swarm.state(), voteOn(kind, all[target], 0), target);
            }
        }
        look();
    }

    function acquittal(uint256 target) private view returns (ISwarmTypes.Vote memory) {
        return voteOn(ISwarmTypes.VoteKind.ACQUIT, all[target], 0);
    }

    function doAcquit(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256 target = seed % ACCOUNTS;
        for (uint256 n; n < ACCOUNTS && swarm.memberOf(all[target]).status != ISwarmTypes.Status.BARRED; ++n) {
            target = (target + 1) % ACCOUNTS;
        }
        // Skip some acquittals so that accounts stay barred for a while.
        if (seed >> 8 & 1 == 0 || swarm.memberOf(all[target]).status != ISwarmTypes.Status.BARRED) {
            submitMost(seed, 0);
        } else if (together(v, acquittal(target), target)) {
            (uint32 round, bool slash,) = swarm.expulsionOf(node(target));
            if (round != 0 || slash) fault("acquitted, and expelled");
        }
        look();
    }

    /// @dev Rotates the key of any owner in any phase, including departed, barred and never-enrolled owners.
    function doNameKey(uint256 seed) external {
        seed = spread(seed);
        uint256 owner = seed % ACCOUNTS;
        (address before, ISwarmTypes.MemberView memory m) = (node(owner), swarm.memberOf(all[owner]));
        bytes memory consent = consentOf(nextKey, all[owner]);
        vm.prank(all[owner]);
        swarm.nameKey(account(nextKey), consent);
        if (nodeOf[owner] != WALLET) former.push(nodeOf[owner]);
        nodeOf[owner] = nextKey++;
        ISwarmTypes.MemberView memory now_ = swarm.memberOf(before);
        if (before != all[owner] && now_.status == ISwarmTypes.Status.ACTIVE) fault("two keys of one member");
        now_ = swarm.memberOf(all[owner]);
        if (now_.account != node(owner) || now_.status != m.status || now_.term != m.term) fault("another member");
        look();
    }

    function doRollback(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.STOPPED) {
            reopen(v, seed);
        } else if (v.headRound == 0 || seed & 1 == 0) {
            finish(seed);
        } else {
            uint32 to = parentOf[v.headRound];
            for (uint256 i = seed >> 1; i & 1 == 1 && to != 0; i >>= 1) {
                to = parentOf[to];
            }
            if (together(v, voteOn(ISwarmTypes.VoteKind.ROLLBACK, address(0), to), ACCOUNTS)) headRound = to;
        }
        look();
    }

    function doStop(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.STOPPED) reopen(v, seed);
        else if (seed & 3 == 0) together(v, voteOn(ISwarmTypes.VoteKind.STOP, address(0), 0), ACCOUNTS);
        else submitMost(seed, 0);
        look();
    }

    function doReopen(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.STOPPED) reopen(v, seed);
        else submitMost(seed, 0);
        look();
    }

    function doStopAbandoned(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.STOPPED) {
            reopen(v, seed);
        } else {
            bool due = v.blockTimestamp >= v.quietSince + 30 days;
            if (!due && seed & 7 == 0) {
                passes(30 days);
                due = true;
            }
            if (due) {
                swarm.stopAbandoned();
            } else {
                mustFail(
                    address(0xbeef),
                    abi.encodeCall(swarm.stopAbandoned, ()),
                    ISwarmTypes.NotAbandoned.selector,
                    "abandoned early"
                );
            }
        }
        look();
    }

    /* CHEATS: none of them may succeed */

    /// @dev The colluder signs a wrong model and adds any other signatures that it can obtain.
    function doCheat(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase != ISwarmTypes.Phase.MERGING) {
            submitMost(seed, 0);
            v = swarm.state();
        }
        if (v.phase != ISwarmTypes.Phase.MERGING) return look();
        bytes32 model = keccak256("wrong");
        bytes32[] memory parts = slicesOf(v.round, v.k);
        uint256 excluded = v.banned;
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](3);
        s[0] = attestation(nodeOf[COLLUDER], excluded, model, parts, 255);
        // The second signature is the colluder's with another mask, an honest member's on the correct model, a
        // non-member's, or a replaced key's.
        uint256 how = seed % 5;
        uint256 other = nodeOf[(seed >> 3) % WALLET];
        s[1] = how == 0
            ? attestation(nodeOf[COLLUDER], excluded, model, parts, 127)
            : how == 1
                ? attestation(other, excluded, mergedOf(v.round), parts, 255)
                : how == 2
                    ? attestation(outsider(seed >> 3), excluded, model, parts, 255)
                    : how == 3 && former.length != 0
                        ? attestation(former[(seed >> 3) % former.length], excluded, model, parts, 255)
                        : s[0];
        s[2] = how == 4 ? attestation(other, excluded, mergedOf(v.round), parts, 255) : s[1];
        try direct().finalize(v.round, excluded, model, parts, s) {
            fault("a wrong model");
        } catch {}
        look();
    }

    /// @dev Replays the last merge's signatures for the current or the original round.
    function doReplayMerge(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        if (oldSignatures.length == 0) {
            finish(seed);
        } else {
            uint32 old = merged[merged.length - 1];
            uint32 round = seed & 1 == 0 ? old : v.round;
            try direct().finalize(round, v.banned, headOf[old], oldSlices, oldSignatures) {
                fault("a merge twice");
            } catch {}
        }
        look();
    }

    /// @dev Attempts calls with a replaced node key.
    function doFormerKey(uint256 seed) external {
        seed = spread(seed);
        if (former.length == 0) {
            submitOne(seed);
            return look();
        }
        uint256 i = former[seed % former.length];
        (uint32 round, ISwarmTypes.Phase phase) = swarm.progress();
        bytes4 refusal = ISwarmTypes.NotAMember.selector;
        string memory otherwise = "a former key moved a round";
        if (phase == ISwarmTypes.Phase.COLLECTING) {
            mustFail(account(i), abi.encodeCall(swarm.submitUpdate, (round, "x", 1, 0, 0)), refusal, otherwise);
        } else if (phase == ISwarmTypes.Phase.STOPPED) {
            mustFail(account(i), abi.encodeCall(swarm.report, (0, 7)), refusal, otherwise);
        }
        mustFail(account(i), abi.encodeCall(swarm.ready, ()), refusal, otherwise);
        mustFail(account(i), abi.encodeCall(swarm.setAddresses, ("")), refusal, otherwise);
        // An owner's own address stays an owner.
        if (i >= ACCOUNTS) {
            refusal = ISwarmTypes.NotAnOwner.selector;
            mustFail(account(i), abi.encodeCall(swarm.leave, ()), refusal, "a former key left");
            bytes memory consent = consentOf(nextKey, account(i));
            bytes memory call = abi.encodeCall(swarm.nameKey, (account(nextKey), consent));
            mustFail(account(i), call, refusal, "a former key named another");
        }
        look();
    }

    /// @dev Attempts a vote by half of the voters (or f), padded with signatures of the target, non-members and node
    /// keys.
    function doMinority(uint256 seed) external {
        seed = spread(seed);
        ISwarmTypes.View memory v = swarm.state();
        uint256[] memory voters = votersNow(v, ACCOUNTS);
        uint256 half = v.voters.count() < 2 ? 1 : v.voters.count() / 2;
        if (half > voters.length) half = voters.length;
        uint256 target = (seed >> 8) % ACCOUNTS;
        ISwarmTypes.Vote memory vote = voteOn(ISwarmTypes.VoteKind((seed % 6) + 1), all[target], 0);
        bytes[] memory s = new bytes[](half + 4);
        for (uint256 i; i < half; ++i) {
            s[i] = signed(voters[(i + seed) % voters.length], TypedLib.vote(vote));
        }
        bool counts = isVoter(v, all[target]);
        s[half] = counts ? signed(target, TypedLib.vote(vote)) : bytes("");
        s[half + 1] = signed(outsider(seed), TypedLib.vote(vote));
        s[half + 2] = half == 0 ? bytes("") : s[0];
        // A node key cannot vote unless it is also the owner.
        uint256 other = seed % WALLET;
        s[half + 3] = nodeOf[other] == other ? bytes("") : signed(nodeOf[other], TypedLib.vote(vote));
        mustFail(
            address(0xbeef),
            abi.encodeCall(swarm.execute, (vote, s)),
            ISwarmTypes.TooFewVotes.selector,
            "a minority decided"
        );
        look();
    }

    /* ACTION HELPERS */

    /// @dev Hashes the seed, because forge favors extreme values. The top bit is cleared so that sums do not overflow.
    function spread(uint256 seed) private pure returns (uint256) {
        return uint256(keccak256(abi.encode(seed))) >> 1;
    }

    function submitOne(uint256 seed) private {
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.MERGING) return finish(seed);
        if (v.phase == ISwarmTypes.Phase.STOPPED) return reopen(v, seed);
        uint256[] memory who = missing(v);
        if (who.length == 0) return enrolOne(seed);
        submitBy(who[seed % who.length], v.round, seed >> 8);
    }

    /// @dev All members, or all but some of them.
    function submitMost(uint256 seed, uint256 depth) private {
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.STOPPED) return reopen(v, seed);
        if (v.phase == ISwarmTypes.Phase.MERGING) return finish(seed);
        uint256[] memory who = missing(v);
        if (who.length == 0 && depth == 0) return enrolOne(seed);
        for (uint256 i; i < who.length; ++i) {
            if (seed & 1 == 0 && (seed >> (i + 1)) & 3 == 0) continue;
            submitBy(who[i], v.round, uint256(keccak256(abi.encode(seed, i))));
            (uint32 round, ISwarmTypes.Phase phase) = swarm.progress();
            if (phase != ISwarmTypes.Phase.COLLECTING || round != v.round) return;
        }
    }

    function submitBy(uint256 i, uint32 round, uint256 seed) private {
        uint8[8] memory flags = [4, 4, 6, 6, 5, 6, 0, 4];
        uint32 weight = seed & 8 == 0 ? 1 : uint32(1 + (seed >> 4) % MAX_WEIGHT);
        vm.prank(node(i));
        swarm.submitUpdate(round, digestOf(round, i), weight, int64(uint64(seed >> 96)), flags[seed & 7]);
    }

    /// @dev Finalizes the round with random, usually valid signers, exclusions and masks.
    function finish(uint256 seed) private {
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.STOPPED) return reopen(v, seed);
        if (v.phase == ISwarmTypes.Phase.COLLECTING) return submitMost(seed, 0);
        uint256[] memory signers = authorised(v);
        if (signers.length < 2) {
            passes(300);
            return advance();
        }
        uint256 excluded = v.banned | (v.roster & seed & (seed >> 40) & (seed >> 80));
        if (((v.roster & ~excluded).count()) * 2 < v.roster.count()) excluded = v.banned;
        bytes32[] memory parts = slicesOf(v.round, v.k);
        bytes32 model = mergedOf(v.round);
        uint256 n = signers.length < 3 ? 2 : 3;
        ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](n);
        for (uint256 i; i < n; ++i) {
            uint256 mask = i == 2 ? (seed >> 100) | 1 : (seed >> 120) & 15 == 0 ? (seed >> 130) | 1 : 255;
            s[i] = attestation(nodeOf[signers[(seed + i) % signers.length]], excluded, model, parts, mask);
        }
        direct().finalize(v.round, excluded, model, parts, s);
        if (headOf[v.round] != 0) fault("two results");
        headOf[v.round] = model;
        parentOf[v.round] = headRound;
        headRound = v.round;
        merged.push(v.round);
        delete oldSignatures;
        for (uint256 i; i < n; ++i) {
            oldSignatures.push(s[i]);
        }
        oldSlices = parts;
    }

    /// @dev Enrols or renews an account that is not barred, invited by the founders or by all voters.
    function enrolOne(uint256 seed) private {
        uint256 i = seed % ACCOUNTS;
        for (uint256 n; n < ACCOUNTS && swarm.memberOf(all[i]).status == ISwarmTypes.Status.BARRED; ++n) {
            i = (i + 1) % ACCOUNTS;
        }
        ISwarmTypes.Invite memory invite =
            ISwarmTypes.Invite(all[i], termOf[all[i]], MAX_WEIGHT, FOREVER, 0, purpose, FOREVER);
        ISwarmTypes.View memory v = swarm.state();
        if (seed >> 8 & 3 == 0) invite.expires = uint40(v.blockTimestamp + 3000);
        if (seed >> 32 & 3 == 0 && !trains(i)) invite.maxWeight = 0;
        uint256[] memory voters = votersNow(v, ACCOUNTS);
        uint256[] memory founders = standingFounders();
        bool most = voters.length > 1 && voters.length * 2 > v.voters.count();
        bool byMembers = most && (founders.length < 2 || seed >> 16 & 1 == 0);
        bytes[] memory s = invitedBy(invite, byMembers ? voters : founders);
        if (!most && founders.length < 2) {
            bytes4 refusal = ISwarmTypes.TooFewInviters.selector;
            mustFail(all[i], abi.encodeCall(swarm.enrol, (invite, s, "")), refusal, "expelled founders invited");
            return;
        }
        vm.prank(all[i]);
        swarm.enrol(invite, s, "");
        if (invite.term != termOf[all[i]]++) fault("a term twice");
        mustFail(
            all[i], abi.encodeCall(swarm.enrol, (invite, s, "")), ISwarmTypes.WrongTerm.selector, "an invitation twice"
        );
    }

    /// @return whether the account is a training member, which must leave before it can become an observer.
    function trains(uint256 i) private view returns (bool) {
        ISwarmTypes.MemberView memory m = swarm.memberOf(all[i]);
        return m.maxWeight != 0 && (m.status == ISwarmTypes.Status.ACTIVE || m.status == ISwarmTypes.Status.IDLE);
    }

    /// @return who the founders that are not expelled.
    function standingFounders() private view returns (uint256[] memory who) {
        who = new uint256[](4);
        uint256 n;
        for (uint256 i; i < 4; ++i) {
            if (swarm.memberOf(all[founder(i)]).status != ISwarmTypes.Status.BARRED) who[n++] = founder(i);
        }
        assembly ("memory-safe") {
            mstore(who, n)
        }
    }

    /// @dev Executes a vote signed by all eligible voters. If they are too few, marks members IDLE or enrols one
    /// instead.
    /// @return whether the vote was executed.
    function together(ISwarmTypes.View memory v, ISwarmTypes.Vote memory vote, uint256 target) private returns (bool) {
        uint256[] memory voters = votersNow(v, target);
        if (voters.length < 2 || voters.length * 2 <= v.voters.count()) {
            uint8[] memory idle = dueForIdle(v);
            if (idle.length != 0) swarm.advance(idle);
            else enrolOne(uint256(keccak256(abi.encode(v.blockTimestamp, v.ballot, v.round, v.active))));
            return false;
        }
        bytes[] memory s = votedBy(vote, voters);
        direct().execute(vote, s);
        if (vote.ballot != ballots++) fault("a ballot out of turn");
        mustFail(
            address(0xbeef), abi.encodeCall(swarm.execute, (vote, s)), ISwarmTypes.WrongBallot.selector, "a vote twice"
        );
        return true;
    }

    function reopen(ISwarmTypes.View memory v, uint256 seed) private {
        // Sometimes stay stopped, to exercise reporting, leaving and enrolling in that phase.
        if (seed >> 200 & 3 == 0) return enrolOne(seed);
        uint32 more = v.mergedRounds + 1 + uint32((seed >> 8) % 12);
        if (together(v, voteOn(ISwarmTypes.VoteKind.REOPEN, address(0), more), ACCOUNTS)) headRound = v.bestRound;
    }

    function mustFail(address sender, bytes memory call, bytes4 selector, string memory otherwise) private {
        vm.prank(sender, sender);
        (bool ok, bytes memory reason) = address(swarm).call(call);
        if (ok || bytes4(reason) != selector) fault(otherwise);
    }

    function fault(string memory what) private {
        if (bytes(blame).length == 0) blame = what;
    }

    /// @dev Checks after each action that no index changes owner within a round and that a closed round's roster is
    /// fixed.
    function look() private {
        ISwarmTypes.View memory v = swarm.state();
        for (uint256 i; i < v.members.length; ++i) {
            ISwarmTypes.MemberView memory m = v.members[i];
            address before = holder[v.round][m.index];
            if (before == address(0)) holder[v.round][m.index] = m.owner;
            else if (before != m.owner) fault("an index changed hands within a round");
        }
        if (!v.closed) return;
        if (rosterOf[v.round] == 0) rosterOf[v.round] = v.waitFor;
        else if (rosterOf[v.round] != v.waitFor) fault("another roster");
        if (v.waitFor.count() < minUpdates) fault("masks among too few");
    }

    /* MEMBER SELECTION */

    function pick(ISwarmTypes.View memory v, uint256 without, uint256 mode)
        private
        view
        returns (uint256[] memory who)
    {
        who = new uint256[](v.members.length);
        uint256 n;
        for (uint256 i; i < v.members.length; ++i) {
            ISwarmTypes.MemberView memory m = v.members[i];
            bool standing = m.status == ISwarmTypes.Status.IDLE || m.status == ISwarmTypes.Status.ACTIVE;
            bool valid = v.blockTimestamp <= m.expires && m.maxWeight != 0;
            bool right = mode == 0
                ? standing
                : mode == 1
                    // The wallet cannot attest without a node key.
                    ? standing && valid && m.account != all[WALLET]
                    : mode == 2
                        ? v.voters.has(m.index) && valid
                        : mode == 3
                            ? m.status == ISwarmTypes.Status.IDLE && valid
                            : standing && valid && (mode == 4 ? isDue(v, m) : !v.reported.has(m.index));
            if (right && numberOf[m.owner] != without) who[n++] = numberOf[m.owner];
        }
        assembly ("memory-safe") {
            mstore(who, n)
        }
    }

    /// @return whether it can submit in this round.
    function isDue(ISwarmTypes.View memory v, ISwarmTypes.MemberView memory m) private pure returns (bool) {
        if (m.lastRound == v.round) return false;
        if (v.closed) return v.waitFor.has(m.index);
        return !v.out.has(m.index) || v.blockTimestamp >= v.openedAt + 600;
    }

    function isVoter(ISwarmTypes.View memory v, address account) private view returns (bool) {
        ISwarmTypes.MemberView memory m = swarm.memberOf(account);
        bool standing = m.status == ISwarmTypes.Status.IDLE || m.status == ISwarmTypes.Status.ACTIVE;
        return standing && v.voters.has(m.index);
    }

    function enrolled(ISwarmTypes.View memory v, uint256 without) private view returns (uint256[] memory) {
        return pick(v, without, 0);
    }

    function authorised(ISwarmTypes.View memory v) private view returns (uint256[] memory) {
        return pick(v, ACCOUNTS, 1);
    }

    function votersNow(ISwarmTypes.View memory v, uint256 without) private view returns (uint256[] memory) {
        return pick(v, without, 2);
    }

    function idleNow(ISwarmTypes.View memory v) private view returns (uint256[] memory) {
        return pick(v, ACCOUNTS, 3);
    }

    function missing(ISwarmTypes.View memory v) private view returns (uint256[] memory) {
        return pick(v, ACCOUNTS, 4);
    }

    function silent(ISwarmTypes.View memory v) private view returns (uint256[] memory) {
        return pick(v, ACCOUNTS, 5);
    }

    /// @return key_ the key of a departed, barred or never-enrolled owner.
    function outsider(uint256 from) private view returns (uint256 key_) {
        for (uint256 n; n < ACCOUNTS; ++n) {
            uint256 i = (from + n) % ACCOUNTS;
            ISwarmTypes.Status status = swarm.memberOf(all[i]).status;
            bool outside = status == ISwarmTypes.Status.NONE || status == ISwarmTypes.Status.BARRED;
            if (outside && nodeOf[i] != WALLET) return nodeOf[i];
        }
        return ACCOUNTS;
    }

    function dueForIdle(ISwarmTypes.View memory v) private pure returns (uint8[] memory due) {
        due = new uint8[](v.members.length);
        uint256 n;
        for (uint256 i; i < v.members.length; ++i) {
            ISwarmTypes.MemberView memory m = v.members[i];
            bool missed = v.sealedRounds >= m.seq + 3 && !v.out.has(m.index);
            bool late = missed || v.blockTimestamp > m.expires;
            if (v.voters >> m.index & 1 == 1 && late) due[n++] = m.index;
        }
        assembly ("memory-safe") {
            mstore(due, n)
        }
    }
}
