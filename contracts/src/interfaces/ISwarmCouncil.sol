// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "./ISwarmTypes.sol";

/// @title ISwarmCouncil
/// @notice A swarm's membership, voting and read-only functions.
interface ISwarmCouncil is ISwarmTypes {
    /// @notice Enrolls the caller, or renews its membership. Unless it is an observer, the member becomes ACTIVE and is
    /// awaited from the next round on, or immediately while round 1 is collecting.
    /// @dev Emits {Enrolled} and {Addressed}.
    ///
    /// Requirements:
    /// - The caller is the invited owner, is not expelled, and has the required stake.
    /// - The invitation is unexpired, and has the caller's current term and the swarm's purpose.
    /// - It is signed by `kInvite` founders, or by more than half of the voters and at least f + 1. Other signatures
    ///   are ignored, because a signer may have lost its vote since signing.
    /// @param invite The invitation, signed in this deployment's EIP-712 domain.
    /// @param signatures Each is 65 bytes (r, s, v), or a contract's address followed by its ERC-1271 signature.
    /// @param addresses The member's multiaddrs including its peer ID, separated by newlines. At most 256 bytes.
    function enrol(Invite calldata invite, bytes[] calldata signatures, bytes calldata addresses) external;

    /// @notice Makes `key` the caller's node key, and revokes the previous one. An owner may call this before or after
    /// enrolling, and keeps its membership, vote, stake and earnings. An update from the previous key stays in its
    /// round.
    /// @dev Emits {KeyNamed}.
    /// @param key An address other than the caller that has never been enrolled or named, has named no key, and is not
    /// barred.
    /// @param consent The key's 65-byte EIP-712 signature of the `NodeKey` message that names the caller.
    function nameKey(address key, bytes calldata consent) external;

    /// @notice Replaces the member's multiaddrs, of at most 256 bytes. The caller must be an enrolled node key.
    /// @dev Emits {Addressed}.
    function setAddresses(bytes calldata addresses) external;

    /// @notice Makes an IDLE member ACTIVE, so that it is awaited from the next round on. The caller must be its node
    /// key.
    /// @dev Emits {Activated}.
    function ready() external;

    /// @notice Ends the membership of the calling owner. A submitted update stays in its round, and the index is freed
    /// when the next round opens.
    /// @dev Emits {Left}. Seals the round if it no longer has to wait.
    function leave() external;

    /// @notice Executes a vote. Anyone may submit it. The effect depends on its kind:
    /// - EXPEL bars `target` from enrolling and inviting, even if it was never a member. Its update is banned, or stays
    ///   in the round unpaid if the round is sealed or closed.
    /// - EXPEL_AND_SLASH also forfeits the stake, which can be slashed after the treasury's notice period. It may
    ///   follow EXPEL.
    /// - ACQUIT lifts either expulsion, but does not return a stake that has already been slashed.
    /// - ROLLBACK makes the model of round `arg`, an ancestor of the head, the head again.
    /// - STOP stops the swarm.
    /// - REOPEN restarts a stopped swarm from its best model.
    /// @dev Requirements:
    /// - The caller is the transaction's origin, and has no code.
    /// - The vote is unexpired and has the current ballot number, which it consumes.
    /// - The owners of more than half of the voters, and at least f + 1, signed it. The target's signature does not
    ///   count.
    /// @param vote The vote, signed in this deployment's EIP-712 domain.
    /// @param signatures Encoded as for {enrol}. Signatures that do not count are ignored.
    function execute(Vote calldata vote, bytes[] calldata signatures) external;

    /// @notice Stops the swarm once `abandonAfter` seconds have passed since {quietSince}, so that funds can be
    /// recovered. Anyone may call this.
    /// @dev Emits {Stopped}.
    function stopAbandoned() external;

    /// @notice Returns the configuration with which the swarm was deployed.
    function config() external view returns (Config memory);

    /// @notice Returns the salt that binds signatures and seeds to this deployment. It is the hash of the genesis, a
    /// random value, the deployment's timestamp and the preceding block's hash.
    function salt() external view returns (bytes32);

    /// @notice Returns the EIP-712 domain separator, with the name "swarmp2p", version "1", chain ID, address and salt.
    function domainSeparator() external view returns (bytes32);

    /// @notice Returns a consistent snapshot of the state that a peer needs to choose its next action.
    function state() external view returns (View memory);

    /// @notice Returns the node key of each slice's leader. Reverts unless `round` is the current round and is MERGING.
    function leaders(uint32 round) external view returns (address[] memory);

    /// @notice Returns the result of `round`, or all zeros if it has not merged.
    function result(uint32 round) external view returns (Result memory);

    /// @notice Returns a member's record, given its owner or node key. An unknown account has status NONE and term 0.
    function memberOf(address account) external view returns (MemberView memory);

    /// @notice Returns the owner of a current or former node key. Any other address is its own owner.
    function ownerOf(address key) external view returns (address);

    /// @notice Returns the round and the time at which the node key `key` was replaced, or zeros if it was not.
    function replacementOf(address key) external view returns (uint32 round, uint40 time);

    /// @notice Returns the expulsion of an owner, given the owner or any of its node keys.
    /// @return round The first round for which the member is not paid, or zero if it is not expelled.
    /// @return slash Whether the members voted to slash its stake.
    /// @return since The time of the vote to slash.
    function expulsionOf(address account) external view returns (uint32 round, bool slash, uint40 since);

    /// @notice Returns the time of the deployment or of the latest merge, rollback, reopening or stop.
    function quietSince() external view returns (uint40);

    /// @notice Returns the first round after reopening number `i`, counting from zero, or zero if there is no such
    /// reopening.
    function reopening(uint256 i) external view returns (uint32);

    /// @notice Returns the multiaddrs of the node key `account`, separated by newlines. Peers use them to find each
    /// other.
    function addressesOf(address account) external view returns (bytes memory);
}
