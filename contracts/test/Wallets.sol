// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

/// @dev A k-of-n multisig wallet (EIP-1271).
contract Multisig {
    mapping(address key => bool) private keys;
    uint256 private immutable NEEDED;

    constructor(address[] memory members, uint256 needed) {
        for (uint256 i; i < members.length; ++i) {
            keys[members[i]] = true;
        }
        NEEDED = needed;
    }

    /// @param signatures of 65 bytes (r, s, v), by ascending address.
    function isValidSignature(bytes32 hash, bytes calldata signatures) external view returns (bytes4) {
        address last;
        for (uint256 at; at < signatures.length; at += 65) {
            bytes calldata s = signatures[at:at + 65];
            address signer = ecrecover(hash, uint8(s[64]), bytes32(s[:32]), bytes32(s[32:64]));
            if (!keys[signer] || signer <= last) return 0xffffffff;
            last = signer;
        }
        return signatures.length / 65 >= NEEDED ? bytes4(0x1626ba7e) : bytes4(0xffffffff);
    }

    function perform(address to, bytes calldata call) external {
        require(keys[msg.sender], "not one of its keys");
        (bool done, bytes memory answer) = to.call(call);
        assembly ("memory-safe") {
            if iszero(done) { revert(add(answer, 32), mload(answer)) }
        }
    }
}

/// @dev A wallet with configurable, mostly invalid EIP-1271 responses.
contract OddWallet {
    enum Answer {
        YES,
        NOTHING,
        TOO_SHORT,
        LOW_BYTES,
        MORE_THAN_THE_WORD,
        TRUE,
        REVERT,
        REVERT_WITH_YES,
        ALL_GAS,
        WRITE
    }

    Answer public answer;

    function set(Answer a) external {
        answer = a;
    }

    function isValidSignature(bytes32, bytes calldata) external returns (bytes4) {
        Answer a = answer;
        bytes32 yes = bytes32(bytes4(0x1626ba7e));
        if (a == Answer.WRITE) answer = Answer.YES;
        assembly ("memory-safe") {
            mstore(0, yes)
            switch a
            case 1 { return(0, 0) }
            case 2 { return(0, 4) }
            case 3 {
                mstore(0, 0x1626ba7e)
                return(0, 32)
            }
            case 4 {
                mstore(0, or(yes, 1))
                return(0, 32)
            }
            case 5 {
                mstore(0, 1)
                return(0, 32)
            }
            case 6 { revert(0, 0) }
            case 7 { revert(0, 32) }
            case 8 { invalid() }
        }
        return 0x1626ba7e;
    }
}
