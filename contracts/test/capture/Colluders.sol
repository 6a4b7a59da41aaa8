// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTreasury} from "../../src/interfaces/ISwarmTreasury.sol";
import {ISwarmTypes} from "../../src/interfaces/ISwarmTypes.sol";
import {BitmapLib} from "../../src/libraries/BitmapLib.sol";
import {TypedLib} from "../../src/libraries/TypedLib.sol";
import {Honest} from "./Honest.sol";

/// @dev An EIP-1271 wallet that accepts every signature.
contract YesMan {
    function isValidSignature(bytes32, bytes calldata) external pure returns (bytes4) {
        return 0x1626ba7e;
    }
}

/// @dev Attacks by f colluders, using all their keys and every signature that honest parties have made.
abstract contract Colluders is Honest {
    using BitmapLib for uint256;

    bytes32 private constant EVIL = keccak256("evil");

    address private yesMan = address(new YesMan());
    /// @dev The colluders' current and former node keys.
    uint256[] private loot;

    function colluderMove() internal {
        ISwarmTypes.View memory v = swarm.state();
        if (v.phase == ISwarmTypes.Phase.MERGING && roll(2) == 0) return poisons(v);
        uint256 what = roll(16);
        if (what < 4) intrudes();
        else if (what < 7) outvotes();
        else if (what < 10) copies(v);
        else if (what == 10) goes();
        else if (what == 11) renames(someone());
        else if (what < 14) robs();
        else tires(v);
    }

    /// @return a colluder's number, or a puppet's.
    function someone() private returns (uint256) {
        uint256 i = roll(c.f + ALL - PUPPETS);
        return i < c.f ? HONEST + i : PUPPETS + i - c.f;
    }

    /* SIGNATURES */

    /// @return s every valid or invalid signature over `body` that the colluders can obtain.
    function everySignature(bytes32 body) private returns (bytes[] memory s) {
        bytes[] memory good = signaturesOf(body, type(uint256).max);
        s = new bytes[](good.length + loot.length + 6);
        uint256 n;
        for (; n < good.length; ++n) {
            s[n] = good[n];
        }
        for (uint256 i; i < loot.length; ++i) {
            s[n++] = signed(loot[i], body);
        }
        s[n++] = signed(PUPPETS, body);
        s[n++] = signed(PUPPETS + 1, body);
        s[n++] = abi.encodePacked(yesMan, "yes");
        s[n++] = abi.encodePacked(owners[roll(HONEST)], signed(PUPPETS, body));
        if (good.length != 0) {
            s[n++] = good[roll(good.length)];
            s[n] = good[0];
            malleate(s[n]);
        }
    }

    /* ACCOUNTS AND VOTES */

    /// @dev Tries to enrol with a self-made invitation, or with any invitation that honest parties signed.
    function intrudes() private {
        uint256 i = someone();
        ISwarmTypes.Invite memory invite =
            roll(3) != 0 && invites.length != 0 ? invites[recent(invites.length)] : invitation(i, 0);
        enter(i, invite, everySignature(TypedLib.invite(invite)));
    }

    /// @return an index below n, biased toward recent entries, which may still be valid.
    function recent(uint256 n) private returns (uint256) {
        return n - 1 - roll(1 + roll(n));
    }

    function outvotes() private {
        ISwarmTypes.Vote memory vote;
        if (roll(3) != 0 && votes.length != 0) {
            vote = votes[recent(votes.length)];
        } else {
            ISwarmTypes.View memory v = swarm.state();
            vote = ISwarmTypes.Vote(uint8(1 + roll(6)), address(0), 0, v.ballot, FOREVER);
            if (vote.kind == uint8(ISwarmTypes.VoteKind.REOPEN)) vote.arg = v.mergedRounds + 1;
            else if (vote.kind != uint8(ISwarmTypes.VoteKind.ROLLBACK)) vote.target = owners[roll(ALL)];
        }
        execute(someone(), vote, everySignature(TypedLib.vote(vote)));
    }

    /// @dev A colluder leaves and tries to rejoin with its latest invitation.
    function goes() private {
        uint256 i = HONEST + roll(3);
        send(i, address(swarm), abi.encodeCall(swarm.leave, ()));
        for (uint256 n = invites.length; n > 0; --n) {
            ISwarmTypes.Invite memory invite = invites[n - 1];
            if (invite.invitee != owners[i]) continue;
            enter(i, invite, everySignature(TypedLib.invite(invite)));
            return;
        }
    }

    /// @dev Tries to name as node key a new key, a colluder's former key, a puppet, another colluder (possibly a
    /// founder), or an honest account that has not consented.
    function renames(uint256 i) private {
        uint256 what = roll(6);
        uint256 key_ = nextKey;
        if (what == 0) key_ = PUPPETS + roll(2);
        if (what == 1 && loot.length != 0) key_ = loot[roll(loot.length)];
        if (what == 2) key_ = HONEST + roll(3);
        if (what == 3) {
            bytes memory consent = signed(i, TypedLib.nodeKey(owners[i]));
            bytes memory call = abi.encodeCall(swarm.nameKey, (account(roll(HONEST)), consent));
            if (send(i, address(swarm), call)) fault("a key that had not agreed");
        } else if (loot.length < 10 && names(i, key_)) {
            loot.push(key_);
        }
    }

    /// @dev Lets time pass so that expired or absent members can be marked IDLE.
    function tires(ISwarmTypes.View memory v) private {
        later(roll(2) == 0 ? 1 + roll(1 hours) : 1 + roll(12 days));
        if (roll(2) == 0) return roll(2) == 0 ? outvotes() : intrudes();
        advances(v);
        uint256 i = nodes[someone()];
        if (roll(2) == 0) send(i, address(swarm), abi.encodeCall(swarm.ready, ()));
        else send(i, address(swarm), abi.encodeCall(swarm.report, (int64(1e6), uint8(4 + roll(4)))));
        if (roll(4) == 0) send(i, address(swarm), abi.encodeCall(swarm.stopAbandoned, ()));
    }

    /* ROUNDS */

    /// @dev Submits with each of the colluders' keys, usually a copy of another member's update.
    function copies(ISwarmTypes.View memory v) private {
        uint256 n = entries[v.round].length;
        for (uint256 i = HONEST; i < ALL; ++i) {
            bytes32 digest = n == 0 || roll(3) == 0 ? digestOf(v.round, i) : entries[v.round][roll(n)].digest;
            // Mostly with the report that the target is reached.
            submits(roll(3) == 0 ? i : nodes[i], digest, roll(4) == 0 ? 0 : 5);
            if (roll(4) != 0) continue;
            renames(i);
            submits(nodes[i], digestOf(v.round, ALL + i), 0);
        }
        if (loot.length != 0) submits(loot[roll(loot.length)], digestOf(v.round, ALL), 0);
    }

    /// @dev Tries to finalize a wrong model or an abort. Each attempt adds only one kind of extra signature, because a
    /// single invalid one reverts the call.
    function poisons(ISwarmTypes.View memory v) private {
        if (roll(3) == 0) renames(HONEST + roll(3));
        uint256[] memory own = colludersOf(v);
        for (uint256 kind; kind < 6; ++kind) {
            bytes32 merged = roll(3) == 0 ? bytes32(0) : EVIL;
            bytes32[] memory slices = slicesOf(v.round, merged == 0 ? 0 : v.k);
            uint256 excluded = roll(2) == 0 ? v.banned : v.roster & (1 << roll(16)) | v.banned;
            ISwarmTypes.Signed[] memory s = new ISwarmTypes.Signed[](kind == 0 ? own.length : own.length + 1 + roll(2));
            for (uint256 i; i < s.length; ++i) {
                s[i] = i < own.length
                    ? attests(v, own[i], excluded, merged, slices, type(uint256).max)
                    : oneMore(v, own, kind, excluded, merged, slices);
            }
            bytes memory call = abi.encodeCall(swarm.finalize, (v.round, excluded, merged, slices, s));
            if (send(ALL - 1, address(swarm), call)) fault("colluders merged, or aborted");
        }
    }

    function colludersOf(ISwarmTypes.View memory v) private view returns (uint256[] memory keys) {
        keys = attesters(v, true);
        uint256 n;
        for (uint256 i; i < keys.length; ++i) {
            if (!isHonestKey(keys[i])) keys[n++] = keys[i];
        }
        assembly ("memory-safe") {
            mstore(keys, n)
        }
    }

    function isHonestKey(uint256 key_) private view returns (bool) {
        for (uint256 i; i < HONEST; ++i) {
            if (nodes[i] == key_) return true;
        }
        return false;
    }

    function oneMore(
        ISwarmTypes.View memory v,
        uint256[] memory own,
        uint256 kind,
        uint256 excluded,
        bytes32 merged,
        bytes32[] memory slices
    ) private returns (ISwarmTypes.Signed memory) {
        uint256 mask = type(uint256).max >> roll(200);
        // A duplicate signer, an owner, a former key or a puppet.
        if (kind == 1 && own.length != 0) return attests(v, own[roll(own.length)], excluded, merged, slices, mask);
        if (kind == 2) return attests(v, HONEST + roll(3), excluded, merged, slices, mask);
        if (kind == 3 && loot.length != 0) return attests(v, loot[roll(loot.length)], excluded, merged, slices, mask);
        if (kind == 4) return attests(v, PUPPETS + roll(2), excluded, merged, slices, mask);
        // An honest member's attestation for this round.
        return attests(v, nodes[roll(HONEST)], v.banned, mergedOf(v.round), slicesOf(v.round, v.k), type(uint256).max);
    }

    /* MONEY */

    function robs() private {
        uint256 what = roll(4);
        if (what == 0) accuses();
        else if (what == 1) forges();
        else pulls();
    }

    /// @dev Tries every kind of withdrawal twice.
    function pulls() internal {
        while (settles()) {}
        uint256 i = someone();
        ISwarmTreasury.Settlement[] memory none = new ISwarmTreasury.Settlement[](0);
        for (uint256 n; n < 2; ++n) {
            pays(i, abi.encodeCall(treasury.requestUnstake, ()));
            pays(i, abi.encodeCall(treasury.withdrawStake, ()));
            pays(i, abi.encodeCall(treasury.claim, (none)));
            pays(i, abi.encodeCall(treasury.refund, ()));
        }
        pays(i, abi.encodeCall(treasury.slash, (owners[roll(HONEST + c.f)])));
        if (roll(3) == 0) pays(i, abi.encodeCall(treasury.fund, (uint128(1 + roll(POT)))));
    }

    function pays(uint256 i, bytes memory call) private returns (bool) {
        return send(i, address(treasury), call);
    }

    /// @dev Tries a settlement in which a puppet replaces a member.
    function forges() private {
        (uint32 now_,) = swarm.progress();
        uint32 round = treasury.totals().settledRound + 1;
        while (round < now_ && swarm.result(round).merged == 0) ++round;
        ISwarmTreasury.Settlement[] memory s = new ISwarmTreasury.Settlement[](1);
        s[0] = ISwarmTreasury.Settlement(round, entries[round]);
        if (s[0].entries.length == 0) return;
        uint256 i = roll(s[0].entries.length);
        (s[0].entries[i].account, s[0].entries[i].weight) = (owners[PUPPETS], 1000);
        if (pays(PUPPETS, abi.encodeCall(treasury.settle, (s)))) fault("a forged settlement");
    }

    /// @dev Tries to prove a contradiction against an honest member, using statements that differ only in mask or
    /// exclusions, or a forged one.
    function accuses() private {
        ISwarmTypes.View memory v = swarm.state();
        uint256 key_ = nodes[roll(HONEST)];
        ISwarmTreasury.Statement memory a = statement(v, key_, v.banned, mergedOf(v.round), type(uint256).max);
        ISwarmTreasury.Statement memory b = statement(v, key_, v.banned | roll(2), mergedOf(v.round), 1);
        if (roll(2) == 0) b = statement(v, PUPPETS, v.banned, EVIL, type(uint256).max);
        if (pays(PUPPETS, abi.encodeCall(treasury.proveContradiction, (a, b, 0)))) fault("an honest one was accused");
    }

    function statement(ISwarmTypes.View memory v, uint256 key_, uint256 excluded, bytes32 merged, uint256 mask)
        private
        view
        returns (ISwarmTreasury.Statement memory s)
    {
        s.attestation = true;
        (s.round, s.inputs, s.excluded, s.merged, s.mask) = (v.round, v.inputs, excluded, merged, mask);
        s.slices = slicesOf(v.round, 2);
        s.signature = attests(v, key_, excluded, merged, s.slices, mask).signature;
    }
}
