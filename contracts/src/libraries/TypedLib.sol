// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "../interfaces/ISwarmTypes.sol";

/// @title TypedLib
/// @dev EIP-712 hashes of the signed messages (section 7 of the protocol). Mirrors swarmp2p/core/eip712.py.
///
/// The domain's salt prevents replays between deployments, even at the same address on a chain that was reset.
library TypedLib {
    bytes32 internal constant DOMAIN_TYPE =
        keccak256("EIP712Domain(string name,string version,uint256 chainId,address verifyingContract,bytes32 salt)");
    bytes32 internal constant ATTESTATION_TYPE = keccak256(
        "Attestation(uint32 round,bytes32 inputs,uint256 excluded,bytes32 merged,bytes32 slices,uint256 mask)"
    );
    bytes32 internal constant CLAIM_TYPE =
        keccak256("Claim(uint32 round,bytes32 inputs,uint256 excluded,uint8 slice,bytes32 digest)");
    bytes32 internal constant INVITE_TYPE = keccak256(
        "Invite(address invitee,uint24 term,uint32 maxWeight,uint40 expires,uint128 stake,bytes32 purpose,uint40 deadline)"
    );
    bytes32 internal constant VOTE_TYPE =
        keccak256("Vote(uint8 kind,address target,uint32 arg,uint32 ballot,uint40 deadline)");
    bytes32 internal constant NODE_KEY_TYPE = keccak256("NodeKey(address owner)");

    /// @dev Returns the domain separator of a swarm.
    function domain(uint256 chainId, address swarm, bytes32 salt) internal pure returns (bytes32) {
        return keccak256(abi.encode(DOMAIN_TYPE, keccak256("swarmp2p"), keccak256("1"), chainId, swarm, salt));
    }

    /// @dev Returns the running hash `inputs` after one more update. The hash covers the account as well as the index,
    /// so an update's author can still be proven after the index is reassigned.
    function nextInputs(bytes32 inputs, address account, uint8 index, bytes32 digest, uint32 weight)
        internal
        pure
        returns (bytes32)
    {
        uint256 member = uint256(uint160(account)) << 8 | index;
        return keccak256(abi.encode(inputs, member, digest, uint256(weight)));
    }

    /// @dev Returns the struct hash of an attestation.
    /// @param slices The keccak256 hash of the concatenated slice digests.
    function attestation(uint32 round, bytes32 inputs, uint256 excluded, bytes32 merged, bytes32 slices, uint256 mask)
        internal
        pure
        returns (bytes32)
    {
        return keccak256(abi.encode(ATTESTATION_TYPE, round, inputs, excluded, merged, slices, mask));
    }

    /// @dev Returns the struct hash of a claim.
    function claim(uint32 round, bytes32 inputs, uint256 excluded, uint8 slice, bytes32 digest)
        internal
        pure
        returns (bytes32)
    {
        return keccak256(abi.encode(CLAIM_TYPE, round, inputs, excluded, slice, digest));
    }

    /// @dev Returns the struct hash of an invitation.
    function invite(ISwarmTypes.Invite memory i) internal pure returns (bytes32) {
        return
            keccak256(
                abi.encode(INVITE_TYPE, i.invitee, i.term, i.maxWeight, i.expires, i.stake, i.purpose, i.deadline)
            );
    }

    /// @dev Returns the struct hash of a key's consent to become the node key of `owner`.
    function nodeKey(address owner) internal pure returns (bytes32) {
        return keccak256(abi.encode(NODE_KEY_TYPE, owner));
    }

    /// @dev Returns the struct hash of a vote.
    function vote(ISwarmTypes.Vote memory v) internal pure returns (bytes32) {
        return keccak256(abi.encode(VOTE_TYPE, v.kind, v.target, v.arg, v.ballot, v.deadline));
    }
}
