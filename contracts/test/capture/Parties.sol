// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IRewardPolicy} from "../../src/interfaces/IRewardPolicy.sol";
import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "../../src/libraries/BitmapLib.sol";
import {TypedLib} from "../../src/libraries/TypedLib.sol";
import {BaseTest} from "../BaseTest.sol";
import {PlainToken} from "../treasury/Tokens.sol";

/// @dev A randomly configured swarm with honest parties, at most f colluders, and the colluders' Sybil accounts
/// (puppets). Party i owns account i. Signatures are recreated on demand from a record of who agreed to what, so an
/// honest signature is available forever for those messages and for no others.
abstract contract Parties is BaseTest {
    using BitmapLib for uint256;

    uint256 internal constant HONEST = 9;
    uint256 internal constant PUPPETS = 12;
    uint256 internal constant ALL = 14;
    uint128 internal constant WEALTH = 1e15;
    uint128 internal constant POT = 1e6;

    /// @dev The first invariant violation, or empty.
    string public blame;

    ISwarmTypes.Config internal c;
    ISwarmTreasury.Terms internal terms;
    ISwarmTreasury internal treasury;
    PlainToken internal token;

    uint256 internal clock = START;
    uint256 private dice;

    address[] internal owners;
    mapping(address owner => uint256 number) internal numberOf;
    /// @dev The founders' numbers.
    uint256[] internal founders;
    /// @dev The number of the key that signs rounds for a party.
    uint256[] internal nodes;
    uint256 internal nextKey = 100;

    /// @dev The honest parties that agreed to a vote or an invitation.
    mapping(bytes32 body => uint256 honest) internal agreed;
    /// @dev The invitation terms that honest parties approved.
    mapping(bytes32 terms => bool) internal allowed;
    mapping(bytes32 invitation => bool) private used;
    ISwarmTypes.Invite[] internal invites;
    ISwarmTypes.Vote[] internal votes;
    uint32 internal ballots;
    mapping(uint256 number => uint128 amount) internal staked;
    mapping(uint32 round => IRewardPolicy.Entry[]) internal entries;
    mapping(uint32 round => uint256 parties) private handedIn;

    /* RANDOMNESS */

    function throwDice(uint256 seed) internal {
        dice = seed;
    }

    /// @return a number below n.
    function roll(uint256 n) internal returns (uint256) {
        dice = uint256(keccak256(abi.encode(dice)));
        return dice % n;
    }

    /* SET-UP */

    /// @dev Draws a valid configuration, biased toward the limits.
    function draft() private returns (ISwarmTypes.Config memory d) {
        uint256 n = 1 + roll(8);
        uint256 f = roll(n == 1 || n > 4 ? 4 : n);
        d = baseConfig(1);
        d.f = uint8(f);
        d.kInvite = uint8(n == 1 ? 1 : roll(2) == 0 ? f + 1 : f + 1 + roll(n - f));
        d.initialMembers = uint16(f + 1 + roll(5));
        d.minUpdates = uint16(f + 1 + roll(2) * roll(d.initialMembers - f));
        d.fracBps = uint16(roll(2) * roll(3) * 5000);
        d.maxMissed = uint8(1 + roll(3));
        d.maxRounds = uint32(2 + roll(20));
        d.patience = uint32(roll(4));
        d.abandonAfter = 10 days;
        d.minStake = uint128(roll(2) * 100);
        // A sole founder can admit anyone, so it is assumed to be honest.
        uint256 colluding = n == 1 ? 0 : roll(3) == 0 ? roll(f + 1) : f;
        for (uint256 i; i < n; ++i) {
            founders.push(i < n - colluding ? i : HONEST + i - (n - colluding));
        }
        d.founders = new address[](n);
        for (uint256 i; i < n; ++i) {
            d.founders[i] = owners[founders[i]];
        }
    }

    function found() internal {
        token = new PlainToken();
        for (uint256 i; i < ALL; ++i) {
            owners.push(account(i));
            nodes.push(i);
            numberOf[owners[i]] = i;
            token.mint(owners[i], WEALTH);
        }
        address policy = vm.deployCode("src/policies/EqualShares.sol:EqualShares", "");
        uint40 delay = uint40(roll(2) * 7 days);
        terms =
            ISwarmTreasury.Terms(address(token), policy, POT, uint16(roll(3) * 2000), delay, uint40(roll(2) * 1 days));
        treasury = ISwarmTreasury(vm.deployCode("src/SwarmTreasury.sol:SwarmTreasury", abi.encode(terms)));
        ISwarmTypes.Config memory d = draft();
        d.treasury = address(treasury);
        c = d;
        swarm = deploy(d);
        treasury.bind(address(swarm));
        for (uint256 i; i < ALL; ++i) {
            send(i, address(token), abi.encodeCall(token.approve, (address(treasury), type(uint256).max)));
        }
        send(0, address(treasury), abi.encodeCall(treasury.fund, (20 * POT)));
        // The initial members are honest parties and undetected colluders.
        for (uint256 i; i < d.f; ++i) {
            if (roll(4) != 0) enter(HONEST + i, invitation(HONEST + i, type(uint256).max), type(uint256).max);
        }
        for (uint256 i; i < d.initialMembers; ++i) {
            enter(i, invitation(i, type(uint256).max), type(uint256).max);
        }
    }

    /* SHARED ACTIONS */

    /// @param from the number of the key that sends.
    function send(uint256 from, address to, bytes memory data) internal returns (bool ok) {
        address sender = from < ALL ? owners[from] : account(from);
        vm.prank(sender, sender);
        (ok,) = to.call(data);
    }

    function later(uint256 time) internal {
        clock += time;
        vm.warp(clock);
    }

    /// @return invite that the honest ones among these parties sign.
    function invitation(uint256 i, uint256 parties) internal returns (ISwarmTypes.Invite memory invite) {
        uint24 term = swarm.memberOf(owners[i]).term;
        uint40 expires = roll(3) == 0 ? uint40(clock + 1 hours + roll(20 days)) : FOREVER;
        invite = ISwarmTypes.Invite(owners[i], term, MAX_WEIGHT, expires, uint128(roll(2) * 500), c.purpose, FOREVER);
        if (parties & ((1 << HONEST) - 1) == 0) return invite;
        agree(TypedLib.invite(invite), parties);
        allowed[termsOf(owners[i], term, expires)] = true;
        invites.push(invite);
    }

    function termsOf(address owner, uint24 term, uint40 expires) internal pure returns (bytes32) {
        return keccak256(abi.encode(owner, term, expires));
    }

    function agree(bytes32 body, uint256 parties) internal {
        agreed[body] |= parties & ((1 << HONEST) - 1);
    }

    /// @dev With the signatures of these parties.
    function enter(uint256 i, ISwarmTypes.Invite memory invite, uint256 parties) internal returns (bool) {
        return enter(i, invite, signaturesOf(TypedLib.invite(invite), parties));
    }

    function enter(uint256 i, ISwarmTypes.Invite memory invite, bytes[] memory signatures) internal returns (bool ok) {
        if (treasury.stakeOf(owners[i]) < 500 && (i < HONEST || roll(4) != 0)) stakes(i, 500);
        bytes32 body = TypedLib.invite(invite);
        bool right = foundersSuffice(body) || decides(body, address(0));
        ok = send(i, address(swarm), abi.encodeCall(swarm.enrol, (invite, signatures, "")));
        if (!ok) return false;
        if (!right) fault("too few let somebody in");
        if (used[body]) fault("an invitation counted twice");
        used[body] = true;
    }

    function stakes(uint256 i, uint128 amount) internal {
        if (send(i, address(treasury), abi.encodeCall(treasury.stake, (amount)))) staked[i] += amount;
    }

    function execute(uint256 sender, ISwarmTypes.Vote memory vote, bytes[] memory signatures)
        internal
        returns (bool ok)
    {
        bytes32 body = TypedLib.vote(vote);
        bool right = decides(body, swarm.ownerOf(vote.target));
        ok = send(sender, address(swarm), abi.encodeCall(swarm.execute, (vote, signatures)));
        if (!ok) return false;
        if (!right) fault("too few decided");
        if (agreed[body] == 0) fault("no honest party decided");
        if (vote.ballot != ballots++) fault("a vote counted twice");
    }

    function submits(uint256 key_, bytes32 digest, uint8 flags) internal returns (bool ok) {
        (uint32 round,) = swarm.progress();
        address sender = account(key_);
        uint32 weight = uint32(1 + roll(100));
        ok = send(key_, address(swarm), abi.encodeCall(swarm.submitUpdate, (round, digest, weight, 0, flags)));
        if (!ok) return false;
        uint256 who = 1 << numberOf[swarm.ownerOf(sender)];
        if (handedIn[round] & who != 0) fault("two updates of one party");
        handedIn[round] |= who;
        entries[round].push(IRewardPolicy.Entry(sender, swarm.memberOf(sender).index, digest, weight));
    }

    function attests(
        ISwarmTypes.View memory v,
        uint256 key_,
        uint256 excluded,
        bytes32 merged,
        bytes32[] memory slices,
        uint256 mask
    ) internal view returns (ISwarmTypes.Signed memory) {
        bytes32 packed = keccak256(abi.encodePacked(slices));
        return
            ISwarmTypes.Signed(
                mask, signed(key_, TypedLib.attestation(v.round, v.inputs, excluded, merged, packed, mask))
            );
    }

    /* REFERENCE MODEL */

    /// @return s what these parties signed as owners: an honest one only what it agreed to.
    function signaturesOf(bytes32 body, uint256 parties) internal view returns (bytes[] memory s) {
        uint256 who = parties & (agreed[body] | (((1 << c.f) - 1) << HONEST));
        uint8[] memory numbers = who.toIndexes();
        s = new bytes[](numbers.length);
        for (uint256 i; i < s.length; ++i) {
            s[i] = signed(numbers[i], body);
        }
    }

    /// @return whether a party would sign: the colluders sign anything.
    function signs(bytes32 body, address owner) private view returns (bool) {
        uint256 i = numberOf[owner];
        return i >= HONEST || agreed[body].has(uint8(i));
    }

    /// @return whether those that would sign are more than half of the voters, and more than f.
    function decides(bytes32 body, address target) internal view returns (bool) {
        ISwarmTypes.View memory v = swarm.state();
        uint256 n;
        for (uint256 i; i < v.members.length; ++i) {
            ISwarmTypes.MemberView memory m = v.members[i];
            if (isMember(m) && v.voters.has(m.index) && m.owner != target && signs(body, m.owner)) ++n;
        }
        return n > c.f && 2 * n > v.voters.count();
    }

    function foundersSuffice(bytes32 body) private view returns (bool) {
        uint256 n;
        for (uint256 i; i < founders.length; ++i) {
            address founder = owners[founders[i]];
            (uint32 expelled,,) = swarm.expulsionOf(founder);
            // A founder that is another owner's node key does not count, because it could not be expelled.
            if (expelled == 0 && swarm.ownerOf(founder) == founder && signs(body, founder)) ++n;
        }
        return n >= c.kInvite;
    }

    function isMember(ISwarmTypes.MemberView memory m) internal view returns (bool) {
        bool enrolled = m.status == ISwarmTypes.Status.IDLE || m.status == ISwarmTypes.Status.ACTIVE;
        return enrolled && clock <= m.expires;
    }

    function fault(string memory what) internal {
        if (bytes(blame).length == 0) blame = what;
    }
}
