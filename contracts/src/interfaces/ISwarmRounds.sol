// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmTypes} from "./ISwarmTypes.sol";

/// @title ISwarmRounds
/// @notice The functions that advance a swarm's rounds.
interface ISwarmRounds is ISwarmTypes {
    /// @notice Submits the caller's update, with an optional validation report on the head. Makes an IDLE caller
    /// ACTIVE, and seals the round if that is due.
    /// @dev An update is accepted until the seal, even after `sealAt`. Emits {Updated}.
    ///
    /// Requirements:
    /// - The caller is the node key of an authorized member that has not submitted in this round.
    /// - In a closed round, the member is on the roster.
    /// - In an open round, a suspended member has waited for `collectTimeout`.
    /// @param round The current round, which must be COLLECTING.
    /// @param digest The SHA-256 digest in the update's CID, or the X25519 mask key in an open round. Must not be zero.
    /// @param weight The update's weight in the merge, from 1 to the invitation's `maxWeight`.
    /// @param metric The head's validation metric, with 6 decimals. It is only displayed, and decides nothing.
    /// @param flags Zero for no report. Otherwise 4, plus 1 if the head reached the target, plus 2 if it is an
    /// improvement.
    function submitUpdate(uint32 round, bytes32 digest, uint32 weight, int64 metric, uint8 flags) external;

    /// @notice Marks absent members as idle, and then performs the transition that is due. Anyone may call this.
    /// @dev A round is sealed at `sealAt`, extended at `extendAt`, and aborted at `sealedAt + mergeTimeout`. A closed
    /// round ends at `openedAt + grace`: it starts merging if it has several masking groups and enough updates, and is
    /// aborted otherwise. Reverts with {NothingDue} if nothing changes.
    /// @param idle The indexes of voters that have expired or missed `maxMissed` consecutive sealed rounds. Others are
    /// ignored.
    function advance(uint8[] calldata idle) external;

    /// @notice Records the round's merged model, or aborts the round. Anyone may submit the attestations, and the first
    /// valid call wins.
    /// @dev Emits {Merged} or {Aborted}.
    ///
    /// Requirements:
    /// - The caller is the transaction's origin, and has no code.
    /// - `excluded` contains only submitted updates, and all banned ones.
    /// - A merge has f + 1 attestations for every slice, and includes at least half of the roster.
    /// - An abort has f + 1 attestations.
    /// @param round The current round, which must be MERGING.
    /// @param excluded The bitmap of members whose updates are left out. A merge makes them IDLE. Under secure
    /// aggregation, an abort suspends them.
    /// @param merged The SHA-256 digest in the merged model's CID, or zero to abort.
    /// @param slices The digests of all k slices, or an empty array to abort.
    /// @param signatures Attestations to exactly this result, from distinct authorized members.
    function finalize(
        uint32 round,
        uint256 excluded,
        bytes32 merged,
        bytes32[] calldata slices,
        Signed[] calldata signatures
    ) external;

    /// @notice Reports on the final head of a stopped swarm. Each authorized member may report once. When the reports
    /// reach the threshold, they decide whether the head is the best model, unless it has already been judged.
    /// @dev The parameters are as for {submitUpdate}, but `flags` must not be zero. Emits {Reported}.
    function report(int64 metric, uint8 flags) external;

    /// @notice Returns the contract's version. Version 1 does not have this function.
    function version() external pure returns (uint256);

    /// @notice Returns the current round and phase, at a lower cost than {ISwarmCouncil-state}.
    function progress() external view returns (uint32 round, Phase phase);
}
