// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";
import {MessageHashUtils} from "@openzeppelin/contracts/utils/cryptography/MessageHashUtils.sol";
import {ISwarmTreasury} from "../interfaces/ISwarmTreasury.sol";
import {TypedLib} from "./TypedLib.sol";

/// @title ContradictionLib
/// @dev Detects two signed statements that cannot both be true.
///
/// Merging is deterministic, so an honest member signs only one result for a given round, inputs and exclusions. An
/// abort states nothing about the model, and attestations that differ only in their masks are consistent.
///
/// WARNING: An honest member can contradict itself by using one key on two machines, by restoring an old journal, or in
/// rare chain reorganizations. See "Contradictions" in section 7 of the protocol.
library ContradictionLib {
    /// @dev Returns the key that signed both statements if they contradict each other, and otherwise zero.
    /// @param domain The swarm's EIP-712 domain separator.
    /// @param slice The slice whose digests differ. It is irrelevant if the statements derive different models from
    /// identical slices.
    function liar(bytes32 domain, ISwarmTreasury.Statement calldata a, ISwarmTreasury.Statement calldata b, uint8 slice)
        internal
        pure
        returns (address signer)
    {
        if (a.round != b.round || a.inputs != b.inputs || a.excluded != b.excluded) return address(0);
        if (!_differOn(a, b, slice) && !_differInRoot(a, b)) return address(0);
        signer = _signer(domain, a);
        if (signer != _signer(domain, b)) return address(0);
    }

    /// @dev Returns whether both statements vouch for `slice`, but with different digests.
    function _differOn(ISwarmTreasury.Statement calldata a, ISwarmTreasury.Statement calldata b, uint8 slice)
        private
        pure
        returns (bool)
    {
        return _states(a, slice) && _states(b, slice) && _digest(a, slice) != _digest(b, slice);
    }

    /// @dev Returns whether two attestations derive different merged models from identical slices.
    function _differInRoot(ISwarmTreasury.Statement calldata a, ISwarmTreasury.Statement calldata b)
        private
        pure
        returns (bool)
    {
        if (!a.attestation || !b.attestation || a.merged == 0 || b.merged == 0 || a.merged == b.merged) {
            return false;
        }
        return _packed(a) == _packed(b);
    }

    /// @dev Returns whether the signer of `s` states that it computed `slice`.
    function _states(ISwarmTreasury.Statement calldata s, uint8 slice) private pure returns (bool) {
        if (!s.attestation) return s.slice == slice;
        return s.merged != 0 && slice < s.slices.length && (s.mask >> slice) & 1 == 1;
    }

    function _digest(ISwarmTreasury.Statement calldata s, uint8 slice) private pure returns (bytes32) {
        return s.attestation ? s.slices[slice] : s.digest;
    }

    function _packed(ISwarmTreasury.Statement calldata s) private pure returns (bytes32) {
        return keccak256(abi.encodePacked(s.slices));
    }

    /// @dev Returns the signer of `s`, or zero if the signature is malformed.
    function _signer(bytes32 domain, ISwarmTreasury.Statement calldata s) private pure returns (address signer) {
        if (s.signature.length != 65) return address(0);
        bytes32 body = s.attestation
            ? TypedLib.attestation(s.round, s.inputs, s.excluded, s.merged, _packed(s), s.mask)
            : TypedLib.claim(s.round, s.inputs, s.excluded, s.slice, s.digest);
        (signer,,) = ECDSA.tryRecover(
            MessageHashUtils.toTypedDataHash(domain, body),
            uint8(s.signature[64]),
            bytes32(s.signature[:32]),
            bytes32(s.signature[32:64])
        );
    }
}
