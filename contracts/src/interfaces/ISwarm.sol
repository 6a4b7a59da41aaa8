// SPDX-License-Identifier: Apache-2.0
pragma solidity 0.8.38;

import {ISwarmCouncil} from "./ISwarmCouncil.sol";
import {ISwarmRounds} from "./ISwarmRounds.sol";

/// @title ISwarm
/// @notice The complete interface of a swarm, a group of up to 256 members that train one model by federated learning.
/// @dev Models and updates stay off chain, and the contract records their digests. A round first collects updates, and
/// is then sealed, which fixes its inputs. Members merge (aggregate) the updates off chain, in parts called slices. The
/// result is accepted once f + 1 members attest to each slice, where f is the number of colluding members tolerated.
/// Leaders only schedule this work, and have no authority.
///
/// The comments use these terms:
/// - Protocol: the specification in docs/reference/protocol.md.
/// - Genesis and head: the initial model, and the model from which the current round trains.
/// - Owner: the account that is invited, votes, stakes and is paid.
/// - Node key: the account that submits and attests for an owner. By default, it is the owner itself.
/// - Index: a member's position in bitmaps. Every set of members is a `uint256` with one bit per index.
/// - Authorized member: one that is enrolled, unexpired and not an observer.
/// - Roster: the members whose updates belong to a sealed or closed round.
/// - Banned update: one that was removed before the seal because its author was expelled.
/// - Open and closed round: the two steps of secure aggregation. Members join an open round with a mask key, and
///   exactly those members submit masked updates in the closed round that follows.
/// - Suspended member: one that disrupted a closed round. It is not awaited, and may join an open round only late.
interface ISwarm is ISwarmRounds, ISwarmCouncil {}
