"""A simulated peer's action handlers, which model each action's duration and outcome.

Every `await` is a pause at which the process may crash or the action may be canceled.
"""

from collections.abc import Mapping
from dataclasses import replace

from swarmp2p.core import actions as act
from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import ContentUnavailable, SwarmError, TransactionFailed
from swarmp2p.core.local_state import (
    ModelValidationReport,
    PublishedModelUpdate,
    RoundMergeState,
    WeightsAwaitingMasking,
)
from swarmp2p.core.mask_groups import groups_with_all_members_present, masking_group_public_keys
from swarmp2p.core.messages import Signed
from swarmp2p.core.model_slices import chunk_range_of_slice, slice_of_chunk
from swarmp2p.core.types import Bitmap, Digest, ValidationReportFlag, bitmap_of
from swarmp2p.peer.round.masking import require_enough_owners_in_masking_group
from swarmp2p.testing.protocol_sim import byzantine, capacities, scores
from swarmp2p.testing.protocol_sim.chain import ContractCall, SimulatedSleep, Transaction
from swarmp2p.testing.protocol_sim.content import (
    ContentPieceId,
    chunk_hashes_piece_id,
    honest_slice_digest,
    merged_slice_piece_id,
    model_digest_from_slices,
    simulated_metric,
    update_slice_piece_id,
    whole_file_piece_id,
)
from swarmp2p.testing.protocol_sim.masking_model import (
    is_sum_too_large_for_honest_updates,
    make_unmasked_update,
    mask_update,
    modular_sum,
)
from swarmp2p.testing.protocol_sim.peer import ActionHandler, SimPeer
from swarmp2p.testing.protocol_sim.scenario import fake_digest

PEERS_QUERIED_PER_MESSAGE_SYNC = 2
MAX_SEQUENTIAL_FETCHES = 16
"""The number of members whose pieces are fetched one after another. Any more are fetched in parallel, at no extra time."""
SLOW_LINK_SECONDS_PER_MODEL_PIECE = 2.0
"""The time to download one piece of a merged model over a slow link."""
ROUND_TRIPS_PER_TRANSACTION = 5
"""The round trips to the chain before a transaction is sent: one for gas, one for the nonce and three for fees."""
PAUSE_FOREVER = SimulatedSleep(float("inf"))


# This member's update


async def simulate_local_training(peer: SimPeer, action: act.Train) -> None:
    """Simulate one round's local training, and then publish the model update, or keep it to be masked later under
    secure aggregation.
    """
    await (PAUSE_FOREVER if peer.is_hung else peer.learner.wait_until_idle())
    has_finished = peer.has_finished_training
    if not peer.has_data and not has_finished:
        peer.world.faults["round without data"] += 1
        # A real peer looks for new data every second, which has the same result.
        peer_action_outcomes.record_sitting_out(peer.store, peer.data_returns_at + peer.plan.skew)
        return
    if peer.store.sits_out_until is not None:
        peer.record_outcome(peer_action_outcomes.record_sitting_out, peer.store, None)
    peer.world.faults["untrained update"] += has_finished
    trained = 0
    while not has_finished and (count := peer.interval.next_part_size(trained, peer.learner.batch_time)):
        await peer.learner.train(count)
        trained += count
    peer.trained += 1
    update = PublishedModelUpdate(action.base, b"", peer.store.weight, trained=not has_finished)
    await (hold_update_until_masking(peer, update) if peer.config.mask_group else publish_update(peer, update))


async def publish_update(peer: SimPeer, update: PublishedModelUpdate) -> None:
    """Store, journal and publish the peer's update, which the simulator represents only by its digest."""
    digest = fake_digest("update", peer.id, update.base, peer.trained)
    facts = peer.world.content_facts
    facts.origin[digest], facts.base[digest] = peer.id, update.base
    if not peer.honest and byzantine.corrupts_update(peer):
        facts.invalid[digest] = peer.rng.randrange(peer.config.chunks)
    peer.disk.add(whole_file_piece_id(digest))
    await SimulatedSleep(0.0)  # Crash point: the update is stored but not yet journaled.
    update = replace(update, digest=digest)
    peer.journal.set_update(update)
    peer.record_outcome(peer_action_outcomes.record_update_published, peer.store, update)


async def hold_update_until_masking(peer: SimPeer, update: PublishedModelUpdate) -> None:
    """Keep the trained weights in memory until they are masked for secure aggregation."""
    key = new_mask_key(peer)
    peer_action_outcomes.record_masking_partners(peer.store, peer.masking_partners)
    await SimulatedSleep(0.0)  # Crash point: the weights are trained but not yet kept as the draft.
    peer.world.content_facts.base[key] = update.base
    peer.draft_weights = make_unmasked_update(peer.address, peer.trained, key, update.weight, peer.config.chunks)
    peer.record_outcome(
        peer_action_outcomes.record_unmasked_trained_weights,
        peer.store,
        WeightsAwaitingMasking(update.base, key, update.weight, update.trained),
    )


def new_mask_key(peer: SimPeer) -> Digest:
    """Return a fresh public key from which the secure aggregation masks of the peer's next update are derived."""
    return fake_digest("key", peer.id, peer.trained)


def discard_unmasked_update(peer: SimPeer) -> None:
    """Discard the trained update that the peer holds for secure aggregation, because it may be masked only once."""
    peer.draft_weights = None
    peer.record_outcome(peer_action_outcomes.record_unmasked_trained_weights, peer.store, None)


async def mask_pending_update(peer: SimPeer, action: act.MaskDraft) -> None:
    """Mask the peer's trained update for secure aggregation among the round's fixed set of participants. Once masking
    starts, the unmasked update is discarded whatever happens.
    """
    draft_weights, view = peer.draft_weights, peer.view
    roster = masking_group_public_keys(view, peer.config, peer.address)
    await SimulatedSleep(peer.rng.uniform(0.01, 0.1))
    require_enough_owners_in_masking_group(roster, peer.world.by_address, peer.config)
    if peer.world.plan.has_masking_partners:
        if peer.masking_partners - roster.keys():
            raise SwarmError("The round has closed without one of this member's masking partners.")
        peer.masking_partners = frozenset(roster.keys() - {peer.address})
    if draft_weights is None or draft_weights is not peer.draft_weights or peer.view.round != action.round:
        return
    facts = peer.world.content_facts
    try:
        file = mask_update(draft_weights, roster, (view.salt, action.round, view.head))
        if not peer.honest:
            file = byzantine.corrupt_masked_update(peer, file)
        digest = fake_digest("masked", file.numbers)
        facts.masked[digest], facts.origin[digest], facts.base[digest] = file, peer.id, view.head
        peer.world.trace("mask", peer.id, action.round, len(roster))
        await SimulatedSleep(peer.rng.uniform(0.05, 0.5), shielded=True)
        peer.disk.add(whole_file_piece_id(digest))
        update = PublishedModelUpdate(view.head, digest, draft_weights.weight, round=action.round)
        peer.journal.set_update(update)
        peer.record_outcome(peer_action_outcomes.record_update_published, peer.store, update)
    except BaseException:
        peer.record_outcome(peer_action_outcomes.record_learner_weights_unusable, peer.store)
        raise
    finally:
        discard_unmasked_update(peer)


async def send_transaction(peer: SimPeer, action: ContractCall) -> None:
    """Record a transaction in the peer's crash recovery journal, send it, and resend it until it is mined, because it
    may be lost.
    """
    while isinstance(action, act.SendUpdate) and not peer.honest and byzantine.withholds_update(peer):
        await SimulatedSleep(1.0)
    if isinstance(action, act.SendUpdate | act.SendReport):
        action = replace(action, flags=scores.vote(peer, action.flags))
    if peer.chain_latency:
        await SimulatedSleep(2 * ROUND_TRIPS_PER_TRANSACTION * peer.chain_latency)
    transaction = Transaction(peer.address, action)
    peer.pending[transaction] = None
    await SimulatedSleep(0.0)  # Crash point: the transaction is journaled but not yet sent.
    while transaction in peer.pending:
        peer.submit_transaction(transaction)
        await SimulatedSleep(2 * peer.chain_latency + 3 * peer.world.plan.block_time + peer.rng.uniform(1.0, 2.0))
        if transaction in peer.pending and peer.settings.round_trip:
            await SimulatedSleep(
                peer.settings.round_trip
            )  # A real peer also lengthens all its timeouts by the round-trip time.
    peer.poll()
    if error := peer.mined.pop(transaction, ""):
        raise TransactionFailed(error)
    await peer.wait_for_block(peer.world.chain.model.block.number)


# Other members' updates


async def fetch_update_chunk_hashes(peer: SimPeer, action: act.FetchLeafList) -> None:
    """Fetch the chunk hashes of a member's model update. A failure is recorded, and can lead the peer to object to
    merging that update.
    """
    current = peer.store.sealed_round(action.round)
    await _fetch_update_piece(peer, current, current.member(action.index), chunk_hashes_piece_id(action.digest))
    peer.record_outcome(peer_action_outcomes.record_update_chunk_hashes, current, action.index)


async def verify_disputed_update_chunk(peer: SimPeer, action: act.Verify) -> None:
    """Check a chunk that another member reported as invalid, and record the verdict."""
    current, chunks = peer.store.sealed_round(action.round), peer.config.chunks
    if action.chunk < chunks:
        piece = update_slice_piece_id(action.digest, slice_of_chunk(action.chunk, current.k, chunks), current.k)
        await _fetch_update_piece(peer, current, current.member(action.index), piece)
    invalid = peer.world.content_facts.invalid.get(action.digest) == action.chunk
    peer.record_outcome(
        peer_action_outcomes.record_update_chunk_validity, current, action.index, action.chunk, invalid=invalid
    )


async def _fetch_update_piece(peer: SimPeer, current: RoundMergeState, member: Member, piece: ContentPieceId) -> None:
    """Fetch a piece of a member's update unless it is already stored, and record whether it was available."""
    if peer.holds(piece):
        return
    await SimulatedSleep(peer.rng.uniform(0.03, 0.2) * min(1.0, MAX_SEQUENTIAL_FETCHES / len(current.members)))
    await peer.fetch_distant_pieces(piece)
    if not peer.try_fetch(piece):
        peer.record_outcome(
            peer_action_outcomes.record_update_unavailable,
            current,
            member.index,
            peer.monotonic_time(),
            alone=not peer.online,
        )
        raise ContentUnavailable("No reachable peer has the requested part of the update.")
    if member.index in current.failing_since:
        peer.record_outcome(peer_action_outcomes.record_update_available, current, member.index)


# Merging


async def merge_model_slice(peer: SimPeer, action: act.Merge) -> None:
    """Simulate merging one slice (a range of chunks) of the model. The result's digest is derived from the round's
    inputs and the set of excluded updates.
    """
    current = peer.store.sealed_round(action.round)
    members = [member for member in current.members if not action.excluded >> member.index & 1]
    try:
        await SimulatedSleep(peer.rng.uniform(0.05, 0.3))
        for member in members:
            # Capacities can lead to a forwarder, for which a real peer does not wait before it retries.
            if peer.store.capacities and member.index in current.failing_since:
                piece = update_slice_piece_id(member.digest, action.slice, current.k)
                await _fetch_update_piece(peer, current, member, piece)
        await capacities.fetch_from_forwarder(peer, current, action, members)
        await peer.fetch_distant_pieces(
            *(update_slice_piece_id(member.digest, action.slice, current.k) for member in members)
        )
        for member in sorted(members, key=lambda member: member.address):
            await _fetch_update_piece(
                peer, current, member, update_slice_piece_id(member.digest, action.slice, current.k)
            )
    except BaseException:
        peer.record_outcome(
            peer_action_outcomes.record_merge_canceled,
            peer.store,
            current,
            action,
            peer.monotonic_time(),
            peer.config.q,
        )
        raise
    if _detect_invalid_chunk(peer, current, action, members) or _detect_invalid_masked_sum(
        peer, current, action, members
    ):
        return
    digest = honest_slice_digest(action.inputs, action.excluded, action.slice)
    peer.disk |= {chunk_hashes_piece_id(digest), merged_slice_piece_id(digest)}
    peer.slice_rounds[digest] = action.round
    peer.record_outcome(peer_action_outcomes.record_model_slice_merged, peer.store, current, action, digest, b"")
    await SimulatedSleep(
        peer.rng.uniform(0.01, 0.1), shielded=True
    )  # Crash point: the slice is merged but not yet flushed.
    peer.record_outcome(peer_action_outcomes.record_model_slice_stored, current, action.excluded, action.slice, digest)


def _detect_invalid_chunk(peer: SimPeer, current: RoundMergeState, action: act.Merge, members: list[Member]) -> bool:
    """Return whether a member's update has an invalid chunk in the part of the model that `action` merges, and record
    the first such chunk.
    """
    chunks = chunk_range_of_slice(action.slice, current.k, peer.config.chunks)
    for member in members:
        chunk = peer.world.content_facts.invalid.get(member.digest)
        if chunk is not None and chunk in chunks:
            peer.record_outcome(
                peer_action_outcomes.record_update_chunk_validity, current, member.index, chunk, invalid=True
            )
            return True
    return False


def _detect_invalid_masked_sum(
    peer: SimPeer, current: RoundMergeState, action: act.Merge, members: list[Member]
) -> bool:
    """Return whether the sum of a secure aggregation group's masked updates could not have come from honest members,
    and record the first such group.
    """
    chunks = chunk_range_of_slice(action.slice, current.k, peer.config.chunks)
    digests = {member.index: member.digest for member in members}
    included: Bitmap = bitmap_of(digests)
    for group_index, group in enumerate(groups_with_all_members_present(current.groups, included)):
        masked = [peer.world.content_facts.masked[digests[index]].numbers for index in group]
        if is_sum_too_large_for_honest_updates(modular_sum(masked)[chunks.start : chunks.stop], len(masked)):
            peer.world.faults["spoilt sum found"] += 1
            peer.record_outcome(
                peer_action_outcomes.record_invalid_secure_aggregation_sum, current, included, group_index
            )
            return True
    return False


async def fetch_merged_model_slice(peer: SimPeer, action: act.FetchSlice) -> None:
    """Fetch one slice (a range of chunks) of the merged model: first its chunk hashes, then its chunks."""
    current = peer.store.sealed_round(action.round)
    if action.digest not in current.slice_lists:
        await _fetch_merged_model_piece(peer, chunk_hashes_piece_id(action.digest))
        peer.record_outcome(peer_action_outcomes.record_model_slice_chunk_hashes, current, action.digest, b"")
    await _fetch_merged_model_piece(peer, merged_slice_piece_id(action.digest))
    peer.slice_rounds[action.digest] = action.round
    peer.record_outcome(
        peer_action_outcomes.record_model_slice_stored, current, action.excluded, action.slice, action.digest
    )


async def _fetch_merged_model_piece(peer: SimPeer, piece: ContentPieceId) -> None:
    await SimulatedSleep(peer.rng.uniform(0.03, 0.3))
    await peer.fetch_distant_pieces(piece)
    if not peer.try_fetch(piece):
        raise ContentUnavailable("No reachable peer has the requested part of the merged model.")


async def compute_merged_model_digest(peer: SimPeer, action: act.BuildRoot) -> None:
    """Compute and record the merged model's digest from the digests of its separately merged parts (slices)."""
    current = peer.store.sealed_round(action.round)
    await SimulatedSleep(0.01)
    merged = model_digest_from_slices(action.slices)
    peer.world.content_facts.slices[merged] = action.slices
    peer.record_outcome(
        peer_action_outcomes.record_merged_model_digest, current, action.excluded, action.slices, merged
    )


async def fetch_merged_model(peer: SimPeer, action: act.FetchFile) -> None:
    """Fetch a merged model, piece by piece if the peer's link is slow."""
    digest = action.digest
    await SimulatedSleep(peer.rng.uniform(0.05, 0.5))
    while SLOW_LINK_SECONDS_PER_MODEL_PIECE * peer.fetched[digest] < peer.plan.slow_link_time:
        if not peer.is_model_served(digest):
            raise ContentUnavailable("No reachable peer has the merged model.")
        await SimulatedSleep(SLOW_LINK_SECONDS_PER_MODEL_PIECE)
        peer.fetched[digest] += 1
    if peer.world.plan.distance and not peer.try_fetch_model(digest):
        await peer.fetch_distant_pieces(
            whole_file_piece_id(digest), *map(merged_slice_piece_id, peer.world.content_facts.slices.get(digest, ()))
        )
    if not peer.try_fetch_model(digest):
        raise ContentUnavailable("No reachable peer has the merged model.")
    peer.record_outcome(peer_action_outcomes.record_file_stored, peer.store, digest)


async def simulate_model_loading(peer: SimPeer, action: act.Apply) -> None:
    """Simulate loading a model into the learner, and validate it if it is the current global model. Every model has a
    different metric.
    """
    store, world = peer.store, peer.world
    if store.loaded != action.digest:
        peer.record_outcome(peer_action_outcomes.record_model_loading_started, peer.store)
        await (PAUSE_FOREVER if peer.is_hung else peer.learner.wait_until_idle())
        world.faults["model given up"] += store.applied == action.digest
        await SimulatedSleep(peer.rng.uniform(0.02, 0.2) + peer.plan.validation_time)
        world.faults["model taken over early"] += peer.view.head != action.digest
    if action.digest == peer.view.head and action.digest != store.applied:
        is_new = store.report is None or store.report.head != action.digest
        reports = action.round > 0 and is_new and not peer.plan.is_observer
        peer.record_outcome(
            peer_action_outcomes.record_global_model_applied,
            peer.store,
            action.digest,
            _validate_global_model(peer, action.digest) if reports else None,
        )
    peer.record_outcome(peer_action_outcomes.record_model_loaded, peer.store, action.digest)


def _validate_global_model(peer: SimPeer, head: Digest) -> ModelValidationReport:
    better = peer.world.is_better(head) if peer.world.plan.score_spread is None else scores.share_comparison(peer)
    if not peer.honest:
        better = byzantine.reports_model_as_improved(peer, better)
    flags = ValidationReportFlag.HAS_REPORT | (ValidationReportFlag.IMPROVED if better else ValidationReportFlag(0))
    report = ModelValidationReport(head, simulated_metric(head), flags)
    peer.journal.set_report(report)
    return report


# Messages


async def sign_message(peer: SimPeer, action: act.Sign) -> None:
    """Record a message in the peer's crash recovery journal and gossip it, with the signer's address standing in for a
    signature.

    The invariant checkers see each message that an honest peer is about to sign.
    """
    body = action.body if peer.honest else byzantine.falsify_message(peer, action.body)
    await (PAUSE_FOREVER if body is None else SimulatedSleep(0.01))
    assert body is not None
    if peer.honest:
        peer.world.on_signing(peer, body)
    peer.journal.record_signature(body, b"")
    await SimulatedSleep(0.0)  # Crash point: the message is journaled but not yet sent.
    peer.world.trace("sign", peer.id, body)
    message = Signed(body, peer.address, b"")
    if peer.store.round is not None:
        peer_action_outcomes.record_own_message(peer.store.round, message)
    peer.gossip(message)


async def regossip_round_messages(peer: SimPeer, action: act.Announce) -> None:
    """Gossip all of the peer's messages of the round again."""
    current = peer.store.round
    if current is not None and current.round == action.round:
        for message in current.signed.get(peer.address, {}).values():
            peer.gossip(message)


async def request_round_messages_from_peers(peer: SimPeer, action: act.Sync) -> None:
    """Ask a few random peers for their messages of the round."""
    await SimulatedSleep(peer.rng.uniform(0.02, 0.2))
    others = [other for other in peer.world.peers if other is not peer]
    for other in peer.rng.sample(others, min(PEERS_QUERIED_PER_MESSAGE_SYNC, len(others))):
        if other.live and peer.online and peer.rng.random() >= peer.world.plan.loss:
            if latency := peer.latency_to(
                other
            ):  # Opening the stream and sending the request take three one-way trips.
                await SimulatedSleep(3 * latency)
                peer.world.loop.call_later(latency, peer.receive, tuple(other.inbox.messages_for_round(action.round)))
            else:
                peer.receive(tuple(other.inbox.messages_for_round(action.round)))


# File retention and shutdown


async def collect_garbage(peer: SimPeer, action: act.Keep) -> None:
    """Delete all of the simulated peer's files that `action` does not list, except recently merged model parts (slices)
    that other peers may still need.
    """
    oldest = peer.view.round - 1
    peer.disk = {
        piece for piece in peer.disk if piece[1] in action.digests or peer.slice_rounds.get(piece[1], -1) >= oldest
    }
    peer.record_outcome(peer_action_outcomes.record_garbage_collected, peer.store, action.digests)


async def shut_down_peer(peer: SimPeer, action: act.Finish) -> None:
    """Shut the simulated peer down."""
    peer.world.loop.call_later(0.0, peer.finish)
    await PAUSE_FOREVER


ACTION_HANDLERS: Mapping[type, ActionHandler] = {
    act.Train: simulate_local_training,
    act.MaskDraft: mask_pending_update,
    act.SendReady: send_transaction,
    act.SendUpdate: send_transaction,
    act.FetchLeafList: fetch_update_chunk_hashes,
    act.Verify: verify_disputed_update_chunk,
    act.Merge: merge_model_slice,
    act.Sign: sign_message,
    act.Announce: regossip_round_messages,
    act.Sync: request_round_messages_from_peers,
    act.FetchSlice: fetch_merged_model_slice,
    act.BuildRoot: compute_merged_model_digest,
    act.FetchFile: fetch_merged_model,
    act.SendFinalize: send_transaction,
    act.SendAdvance: send_transaction,
    act.SendStop: send_transaction,
    act.Apply: simulate_model_loading,
    act.SendReport: send_transaction,
    act.Keep: collect_garbage,
    act.Finish: shut_down_peer,
}
"""The handler of each action type, in the order in which a round needs them. `TrainOn` is not simulated."""
