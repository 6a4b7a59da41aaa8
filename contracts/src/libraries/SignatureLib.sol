// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {IERC1271} from "@openzeppelin/contracts/interfaces/IERC1271.sol";
import {ECDSA} from "@openzeppelin/contracts/utils/cryptography/ECDSA.sol";

/// @title SignatureLib
/// @dev Identifies the signers of ECDSA and ERC-1271 signatures.
library SignatureLib {
    /// @dev Recovers the signer of a 65-byte signature (r, s, v). Returns zero if the signature is malformed or has a
    /// high s.
    function keyOf(bytes32 hash, bytes calldata signature) internal pure returns (address signer) {
        if (signature.length != 65) return address(0);
        (signer,,) = ECDSA.tryRecover(hash, uint8(signature[64]), bytes32(signature[:32]), bytes32(signature[32:64]));
    }

    /// @dev Returns the key or contract that signed `hash`, or zero if the signature is malformed or the contract
    /// rejects it.
    /// @param signature A contract's address followed by its ERC-1271 signature. Exactly 65 bytes are always read as
    /// ECDSA.
    function accountOf(bytes32 hash, bytes calldata signature) internal view returns (address signer) {
        if (signature.length == 65 || signature.length < 20) return keyOf(hash, signature);
        signer = address(bytes20(signature[:20]));
        if (!_standsBy(signer, hash, signature[20:])) signer = address(0);
    }

    /// @dev Returns whether `signer` accepts the signature under ERC-1271. The static call cannot change state, and a
    /// revert or malformed response counts as a rejection.
    function _standsBy(address signer, bytes32 hash, bytes calldata signature) private view returns (bool) {
        (bool done, bytes memory answer) =
            signer.staticcall(abi.encodeCall(IERC1271.isValidSignature, (hash, signature)));
        return done && answer.length >= 32 && bytes32(answer) == bytes32(IERC1271.isValidSignature.selector);
    }
}
