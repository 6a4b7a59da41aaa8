"""The misbehavior of Byzantine members in the simulator.

In all other respects they follow the protocol, which makes them harder to detect.
"""

from dataclasses import replace

from swarmp2p.core.actions import SendFinalize
from swarmp2p.core.local_state import RoundMergeState
from swarmp2p.core.messages import Attestation, Claim, Objection, RoundMessage, Signed
from swarmp2p.core.types import NO_DIGEST, Digest, Phase, UpdateObjectionReason, iter_bits
from swarmp2p.testing.protocol_sim.chain import RegisterNodeKeyCall, Transaction
from swarmp2p.testing.protocol_sim.content import (
    ContentPieceId,
    chunk_hashes_piece_id,
    merged_slice_piece_id,
    model_digest_from_slices,
)
from swarmp2p.testing.protocol_sim.masking_model import MASK_ARITHMETIC_MODULUS, MaskedUpdateFile
from swarmp2p.testing.protocol_sim.peer import SimPeer
from swarmp2p.testing.protocol_sim.scenario import ByzantineBehavior, fake_digest


class ByzantinePeer(SimPeer):
    """A simulated peer that may withhold its update, and that sends the false messages that its scenario prescribes."""

    def serves(self, requester: SimPeer, piece: ContentPieceId) -> bool:
        """Return whether this peer answers a request for a piece of content."""
        behaviors, kind = self.plan.misbehaviors, piece[0]
        if self.world.content_facts.origin.get(piece[1]) != self.id:
            return True
        if ByzantineBehavior.UNAVAILABLE in behaviors:
            return False
        if ByzantineBehavior.LISTS_ONLY in behaviors and kind == "part":
            return False
        return not (ByzantineBehavior.SELECTIVE in behaviors and (requester.id + self.id) % 2)

    def misbehave(self) -> None:
        """Perform, once per round, each attack that this peer starts by itself rather than in response to a request."""
        view, current = self.view, self.store.round
        if ByzantineBehavior.RENAME in self.plan.misbehaviors and view.closed:
            _rotate_node_key(self)
        if current is None or view.phase is not Phase.MERGING or current.round != view.round:
            return
        behaviors = self.plan.misbehaviors
        for behavior, attack in _ATTACKS:
            if behavior in behaviors and self.world.is_first_time((self.id, behavior, current.round, current.inputs)):
                attack(self, current)


def _rotate_node_key(attacker: SimPeer) -> None:
    """Make the attacker register a new signing key (node key) during a secure aggregation round whose participants are
    already fixed, either while the round collects updates or while it merges.
    """
    view = attacker.view
    phase = Phase.MERGING if (view.round // 2 + attacker.id) % 2 else Phase.COLLECTING
    if view.phase is phase and attacker.world.is_first_time((attacker.id, ByzantineBehavior.RENAME, view.round)):
        key = fake_digest("node key", attacker.id, view.round)[:20]
        attacker.world.by_address[key] = attacker
        attacker.submit_transaction(Transaction(attacker.plan.address, RegisterNodeKeyCall(key)))


def reports_model_as_improved(attacker: SimPeer, better: bool) -> bool:
    """Return whether a Byzantine peer reports a merged model as an improvement, given the true answer `better`."""
    return better is not (ByzantineBehavior.REPORTS in attacker.plan.misbehaviors)


def corrupts_update(attacker: SimPeer) -> bool:
    """Return whether a Byzantine peer makes its new update invalid, and count the fault if so."""
    attacker.world.faults["invalid update"] += ByzantineBehavior.INVALID in attacker.plan.misbehaviors
    return ByzantineBehavior.INVALID in attacker.plan.misbehaviors


def withholds_update(attacker: SimPeer) -> bool:
    """Return whether a Byzantine peer refuses to submit its update in the current round."""
    return ByzantineBehavior.WITHHOLD in attacker.plan.misbehaviors and attacker.view.closed


def corrupt_masked_update(attacker: SimPeer, file: MaskedUpdateFile) -> MaskedUpdateFile:
    """Return a masked update with one value corrupted if the peer has that behavior, or else unchanged."""
    if ByzantineBehavior.GARBAGE not in attacker.plan.misbehaviors:
        return file
    attacker.world.faults["garbage masked"] += 1
    numbers, chunk = list(file.numbers), attacker.rng.randrange(len(file.numbers))
    numbers[chunk] = (numbers[chunk] + MASK_ARITHMETIC_MODULUS // 2) % MASK_ARITHMETIC_MODULUS
    return replace(file, numbers=tuple(numbers))


def forged_slice_digest(inputs: Digest, excluded: int, slice_: int, forger: int) -> Digest:
    """Return a wrong digest for a slice (a range of chunks) of the merged model. Colluders pass the same `forger` to
    get the same digest.
    """
    return fake_digest("evil", inputs, excluded, slice_, forger)


def falsify_message(attacker: SimPeer, body: RoundMessage) -> RoundMessage | None:
    """Return the message that a Byzantine peer signs instead of the honest `body`, or None if it stays silent."""
    behaviors = attacker.plan.misbehaviors
    if ByzantineBehavior.SILENT in behaviors:
        return None
    if isinstance(body, Claim) and behaviors & {ByzantineBehavior.WRONG_CLAIM, ByzantineBehavior.COLLUDE}:
        attacker.world.faults["wrong claim"] += 1
        forger = -1 if ByzantineBehavior.COLLUDE in behaviors else attacker.id
        wrong = forged_slice_digest(body.inputs, body.excluded, body.slice, forger)
        return Claim(body.round, body.inputs, body.excluded, body.slice, wrong)
    return body


def _collude_on_wrong_model(attacker: SimPeer, current: RoundMergeState) -> None:
    k = attacker.view.k
    slices = tuple(forged_slice_digest(current.inputs, 0, j, -1) for j in range(k))
    for digest in slices:
        attacker.disk |= {chunk_hashes_piece_id(digest), merged_slice_piece_id(digest)}
        attacker.slice_rounds[digest] = current.round
    for j in range(k):
        _broadcast_false_message(attacker, Claim(current.round, current.inputs, 0, j, slices[j]))
    _broadcast_false_message(
        attacker, Attestation(current.round, current.inputs, 0, model_digest_from_slices(slices), slices, (1 << k) - 1)
    )


def _send_contradictory_messages(attacker: SimPeer, current: RoundMergeState) -> None:
    for j in range(attacker.view.k):
        for other in attacker.world.peers:
            wrong = forged_slice_digest(current.inputs, 0, j, 100 * attacker.id + other.id)
            body = Claim(current.round, current.inputs, 0, j, wrong)
            other.receive((Signed(body, attacker.address, b""),))
    attacker.world.faults["equivocation"] += 1


def _falsely_report_updates_as_faulty(
    attacker: SimPeer, current: RoundMergeState, reason: UpdateObjectionReason
) -> None:
    for index in iter_bits(attacker.view.roster):
        chunk = (
            attacker.rng.randrange(attacker.world.plan.config.chunks) if reason is UpdateObjectionReason.INVALID else 0
        )
        _broadcast_false_message(attacker, Objection(current.round, current.inputs, index, reason, chunk))
    attacker.world.faults["false objections"] += 1


def _falsely_attest_round_abort(attacker: SimPeer, current: RoundMergeState) -> None:
    _broadcast_false_message(attacker, Attestation(current.round, current.inputs, 0, NO_DIGEST, (), 0))


def _try_finalizing_forged_model(attacker: SimPeer, current: RoundMergeState) -> None:
    """Try to make the contract accept a wrong merged model with the colluders' signatures: alone, duplicated, and with
    signatures for another model.

    Also try with only one member's signature on the model (a single attestation).
    """
    k = attacker.view.k
    slices = tuple(forged_slice_digest(current.inputs, 0, j, -1) for j in range(k))
    wrong = Attestation(current.round, current.inputs, 0, model_digest_from_slices(slices), slices, (1 << k) - 1)
    colluders = [peer for peer in attacker.world.peers if not peer.honest]
    signed = [Signed(wrong, peer.address, b"") for peer in colluders]
    stolen = [
        m for m in current.messages() if isinstance(m.body, Attestation) and m.signer not in _addresses_of(colluders)
    ]
    for signatures in (signed, [*signed, *signed], [*signed, *stolen]):
        call = SendFinalize(current.round, 0, model_digest_from_slices(slices), slices, tuple(signatures))
        attacker.submit_transaction(Transaction(attacker.address, call))
    honest_early = [m for m in current.messages() if isinstance(m.body, Attestation) and m.body.merged != NO_DIGEST]
    if honest_early and isinstance(body := honest_early[0].body, Attestation):
        call = SendFinalize(current.round, body.excluded, body.merged, body.slices, (honest_early[0],))
        attacker.submit_transaction(Transaction(attacker.address, call))
    attacker.world.faults["forged finalize"] += 1


def _addresses_of(peers: list[SimPeer]) -> set[bytes]:
    return {peer.address for peer in peers}


def _broadcast_false_message(attacker: SimPeer, body: RoundMessage) -> None:
    signed = Signed(body, attacker.address, b"")
    attacker.step(signed)
    attacker.world.broadcast(attacker, (signed,))
    attacker.world.faults["lie told"] += 1


_ATTACKS = (
    (ByzantineBehavior.COLLUDE, _collude_on_wrong_model),
    (ByzantineBehavior.EQUIVOCATE, _send_contradictory_messages),
    (
        ByzantineBehavior.FALSE_UNAVAILABLE,
        lambda liar, current: _falsely_report_updates_as_faulty(liar, current, UpdateObjectionReason.UNAVAILABLE),
    ),
    (
        ByzantineBehavior.FALSE_INVALID,
        lambda liar, current: _falsely_report_updates_as_faulty(liar, current, UpdateObjectionReason.INVALID),
    ),
    (ByzantineBehavior.EARLY_ABORT, _falsely_attest_round_abort),
    (ByzantineBehavior.FORGE, _try_finalizing_forged_model),
)
