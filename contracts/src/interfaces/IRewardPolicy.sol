// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

/// @title IRewardPolicy
/// @notice Divides a round's reward among the members whose updates were merged. A treasury's policy cannot be
/// replaced.
/// @dev Contributions cannot be verified on chain, so a policy relies on values that members declare.
interface IRewardPolicy {
    /// @dev A submitted update, with the fields that enter the round's `inputs` hash. `digest` is the SHA-256 digest in
    /// the update's CID. `weight` is declared by the member, up to the limit in its invitation.
    struct Entry {
        address account;
        uint8 index;
        bytes32 digest;
        uint32 weight;
    }

    /// @notice Returns the shares of one round. The result must depend only on the arguments.
    /// @dev Must not revert or use more than 4 million gas. A round that cannot be settled blocks all later rounds
    /// until the swarm stops, and then pays nothing.
    /// @param round The merged round.
    /// @param pot The amount to divide, in the token's smallest unit.
    /// @param included The updates to pay, in order of submission, with owners as their accounts. Never empty in a
    /// settlement.
    /// @return amounts One amount per entry, with a sum of at most `pot`. The remainder stays in the pool.
    function shares(uint32 round, uint256 pot, Entry[] calldata included)
        external
        view
        returns (uint256[] memory amounts);
}
