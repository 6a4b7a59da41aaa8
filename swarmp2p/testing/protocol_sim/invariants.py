"""The invariants that must hold in every simulated swarm, numbered as in docs/reference/protocol.md, section 10.

A violation of a rule from another section of that document names the section instead of an invariant.

The checker keeps its own records, based on events and on its knowledge of the peers. It does not rely on the contract's
rules to verify the contract's behavior.

Here, f is the number of Byzantine members that the swarm tolerates, and q = f + 1 is the quorum.
"""

from dataclasses import dataclass, field

from swarmp2p.core.contract_model import ContractModel, Event, Reverted
from swarmp2p.core.errors import Contradiction
from swarmp2p.core.messages import Attestation, Claim, RoundMessage, Signed, find_contradicting_message
from swarmp2p.core.types import NO_DIGEST, Address, Bitmap, Digest, Phase, ValidationReportFlag, iter_bits
from swarmp2p.testing.protocol_sim.chain import Transaction
from swarmp2p.testing.protocol_sim.content import (
    honest_slice_digest,
    model_digest_from_slices,
    simulated_metric,
    whole_file_piece_id,
)
from swarmp2p.testing.protocol_sim.peer import SimEnvironment, SimPeer
from swarmp2p.testing.protocol_sim.scenario import UPDATE_COLLECTION_TIMEOUT, Outcome

NON_MEMBER_ADDRESS: Address = b"\xff" * 20
STALL_DETECTION_MARGIN_SECONDS = 160.0
"""The margin, in seconds, that is added to two collect timeouts and a merge timeout before a swarm counts as stuck."""


@dataclass(slots=True)
class ObservedRoundRecord:
    """The invariant checker's own record of one round."""

    number: int
    opened: float
    waited_for: set[Address]
    threshold: int
    threshold_reached_at: float | None = None
    """The block time at which the update threshold was reached."""
    count: int = 0
    roster: Bitmap = 0
    inputs: Digest = NO_DIGEST
    k: int = 0
    sealed: float | None = None
    updates: dict[int, Digest] = field(default_factory=dict)


class InvariantChecker:
    """An observer that checks the protocol's invariants during one simulated swarm."""

    def __init__(self, world: SimEnvironment) -> None:
        self._world = world
        self.outcome = Outcome(world.plan.seed)
        self._config = world.plan.config
        self._active: set[Address] = set()
        self._enrolled: dict[Address, float] = {}
        self._last_idled_round: dict[Address, int] = {}
        """The round in which each member was last made IDLE."""
        self._stopped_at = float("inf")
        self._heads: dict[int, Digest] = {0: self._config.genesis}
        first = ObservedRoundRecord(1, world.loop.now, set(), self._config.initial_members)
        self._rounds = {1: first}
        self._current_round = first

    # Contract events

    def check_transaction(self, transaction: Transaction, error: str, events: list[Event]) -> None:
        """Check the contract's state and process its events after a transaction has been mined."""
        model = self._world.chain.model
        if model.submitted.bit_count() != model.count:
            self._world.record_violation(
                "Invariant 6: the contract's update count differs from the number of members that submitted"
            )
        if error and events:
            self._world.record_violation("A reverted contract call emitted events")
        for event in events:
            self._world.trace("event", -1, event.name, *event.args[:2])
            handler = getattr(self, f"_on_{event.name.lower()}", None)
            if handler is not None:
                handler(*event.args)
        if not error:
            self._check_progress_possible(model)

    def _on_enrolled(self, account: Address, *_: object) -> None:
        self._enrolled[account] = self._world.loop.now
        if self._world.by_address[account].plan.is_observer:
            return
        self._active.add(account)
        if self._current_round.number == 1 and self._current_round.sealed is None:
            self._current_round.waited_for.add(account)

    def _on_keynamed(self, _: Address, key: Address, former: Address) -> None:
        updates, at = self._current_round.updates, self._world.chain.model.at
        submitted = former in map(at.get, updates)
        for addresses in (
            self._active,
            set() if submitted or self._world.chain.model.closed else self._current_round.waited_for,
        ):
            if former in addresses:
                addresses.remove(former)
                addresses.add(key)

    def _on_activated(self, account: Address, _: int) -> None:
        self._active.add(account)

    def _on_idled(self, account: Address, round_: int) -> None:
        self._active.discard(account)
        self._last_idled_round[account] = round_

    def _on_updated(
        self, round_: int, account: Address, index: int, digest: Digest, _: int, metric: int, flags: int
    ) -> None:
        self._check_base(account, digest, metric, flags)
        self._current_round.count += 1
        self._current_round.updates[index] = digest
        self._record_threshold_reached()

    def _check_base(self, account: Address, digest: Digest, metric: int, flags: int) -> None:
        """Check that a submitted update was trained from its round's global model, and the validation result
        that is submitted with it refers to that model.
        """
        head, peer = self._world.chain.model.head, self._world.by_address[account]
        if self._world.content_facts.base[digest] != head:
            self._world.record_violation("A submitted update was not trained from the latest global model", peer.id)
        if flags & ValidationReportFlag.HAS_REPORT and metric != simulated_metric(head):
            self._world.record_violation("A reported metric was not computed on the latest global model", peer.id)

    def _record_threshold_reached(self) -> None:
        if (
            self._current_round.threshold_reached_at is None
            and self._current_round.count >= self._current_round.threshold
        ):
            self._current_round.threshold_reached_at = float(self._world.chain.model.block.timestamp)

    def _on_extended(self, round_: int, _: int) -> None:
        record, now = self._current_round, self._world.chain.model.block.timestamp
        if now < record.opened + self._config.collect_timeout or record.count < self._config.min_updates:
            self._world.record_violation(
                "Protocol section 4: a round was extended before its timeout or with too few updates"
            )
        record.threshold = record.count
        self._record_threshold_reached()

    def _on_sealed(self, round_: int, inputs: Digest, roster: Bitmap, k: int) -> None:
        record, now = self._current_round, self._world.chain.model.block.timestamp
        record.sealed, record.inputs, record.roster, record.k = self._world.loop.now, inputs, roster, k
        self._check_waiting(record, now)

    def _check_waiting(self, record: ObservedRoundRecord, now: float) -> None:
        """Check invariant 11: a round does not stop collecting updates while a member that it waits for could still
        submit in time.
        """
        submitted = {self._world.chain.model.at[index] for index in record.updates}
        grace_over = record.threshold_reached_at is not None and now >= record.threshold_reached_at + self._config.grace
        if grace_over:
            return
        if record.waited_for - submitted:
            self._world.record_violation(
                f"Invariant 11: round {record.number} stopped collecting updates before all awaited members had submitted"
            )
        for peer in self._world.peers:
            if peer.address not in submitted and self._should_be_awaited(peer, record.number):
                self._world.record_violation(
                    f"Invariant 11: round {record.number} did not wait for an available member's update", peer.id
                )

    def _should_be_awaited(self, peer: SimPeer, round_: int) -> bool:
        """Return whether a peer is honest, has a fast link, and could train during the two rounds before this one.

        Such a peer has had time to fetch the round's model.
        """
        earlier = self._rounds.get(round_ - 2)
        return (
            peer.honest
            and not peer.plan.slow_link_time
            and earlier is not None
            and peer.is_able_to_train
            and not earlier.opened < peer.data_returns_at <= self._world.loop.now
            and max(peer.live_since, self._enrolled.get(peer.address, float("inf"))) <= earlier.opened
            and self._last_idled_round.get(peer.address, 0) < round_ - 2
        )

    def _on_merged(self, round_: int, merged: Digest, included: Bitmap, excluded: Bitmap, parent: int) -> None:
        world, record = self._world, self._current_round
        if round_ in self._heads:
            world.record_violation("Invariant 1: one round produced two merged models")
        if parent not in self._heads or parent != max(self._heads):
            world.record_violation(
                "Invariant 1: a merged model does not descend from the initial model through the previous global model"
            )
        self._heads[round_] = merged
        slices = tuple(honest_slice_digest(record.inputs, excluded, j) for j in range(record.k))
        if merged != model_digest_from_slices(slices):
            world.record_violation("Invariant 2: the contract accepted a wrong hash for the merged model")
        for index in iter_bits(included):
            if world.content_facts.invalid.get(record.updates[index]) is not None:
                world.record_violation("Invariant 2: a merged model includes an invalid update")
        for index in iter_bits(excluded):
            address = world.chain.model.at[index]
            peer = world.by_address[address]
            self._active.discard(address)
            self._last_idled_round[peer.address] = round_
            if self._is_blameless(peer, record):
                world.record_violation("Invariant 2: the update of an honest, reachable member was excluded", peer.id)
        self.outcome.finalized += 1
        self.outcome.merges.append((world.loop.now - world.start, included.bit_count()))
        self._record_merge_end(finalized=True)

    def _is_blameless(self, peer: SimPeer, record: ObservedRoundRecord) -> bool:
        return peer.honest and self._was_reachable(peer, record) and not self._quorum_was_cut_off(record)

    def _on_aborted(self, _: int) -> None:
        self.outcome.aborted += 1
        self._record_merge_end(finalized=False)

    def _record_merge_end(self, *, finalized: bool) -> None:
        """Record how a merge ended, for invariant 3: a round is finalized if it has a quorum (`q`) of honest, running
        members and enough reachable updates.
        """
        if self._is_eligible(self._current_round):
            self.outcome.eligible += 1
            if not finalized:
                self.outcome.stalled.append(self._current_round.number)

    def _is_eligible(self, record: ObservedRoundRecord) -> bool:
        """Return whether a round that finished collecting updates had enough honest, running and mutually reachable
        members to complete its merge.
        """
        if record.sealed is None:
            return False
        world = self._world
        # A member that came back only near the end had no time to do its part.
        since = max(record.sealed, world.loop.now - self._config.merge_timeout / 2)
        live = [p for p in self._roster_peers(record) if p.honest and p.live_since <= since]
        if any((a.id, b.id) in world.plan.undialable for a in live for b in live):
            # The members that cannot reach an update may be too few to exclude it, and those that can too few to merge
            # it.
            return False
        return sum(p.plan.merges for p in live) >= self._config.q and len(live) >= -(-record.count // 2)

    def _was_reachable(self, peer: SimPeer, record: ObservedRoundRecord) -> bool:
        return peer.live_since <= (record.sealed or 0.0) and self._is_dialable(peer, record)

    def _quorum_was_cut_off(self, record: ObservedRoundRecord) -> bool:
        """Return whether enough honest members were temporarily disconnected for them to wrongly exclude another
        member's update as unavailable.

        If the swarm tolerates no colluders (f = 0), one such member is enough, and so is one whose requests fail twice
        in a row.
        """
        if self._config.q == 1 and self._world.plan.fetch_loss:
            return True
        cut_off = [p for p in self._roster_peers(record) if p.honest and p.live_since > (record.sealed or 0.0)]
        return len(cut_off) >= self._config.q

    def _roster_peers(self, record: ObservedRoundRecord) -> list[SimPeer]:
        world = self._world
        return [world.by_address[world.chain.model.at[index]] for index in iter_bits(record.roster)]

    def _is_dialable(self, peer: SimPeer, record: ObservedRoundRecord) -> bool:
        """Return whether every member with an update in the round can dial a peer.

        Other peers pass on the content that they hold, but only those that merge a part of the model hold that part of
        an update.
        """
        undialable = self._world.plan.undialable
        return not any((other.id, peer.id) in undialable for other in self._roster_peers(record))

    def _on_stopped(self, *_: object) -> None:
        self._stopped_at = self._world.loop.now

    def _on_opened(self, round_: int, *_: object) -> None:
        waited_for = self._expected_wait_set()
        threshold = max(self._config.min_updates, -(-self._config.frac_bps * len(waited_for) // 10_000))
        now = float(self._world.chain.model.block.timestamp)
        self._current_round = self._rounds[round_] = ObservedRoundRecord(round_, now, waited_for, threshold)

    def _expected_wait_set(self) -> set[Address]:
        """Return the members that the round that is opening should wait for."""
        return set(self._active)

    # Checks on a copy of the contract

    def _check_progress_possible(self, model: ContractModel) -> None:
        """Check invariant 4: any account can end a stalled merge, and, in a round that has enough updates, can close
        the round to further updates (seal it) or extend its deadline.
        """
        if model.phase is Phase.STOPPED or not self._world.is_first_time(
            ("enabled", model.round, model.phase, model.count)
        ):
            return
        later = model.clone()
        if model.phase is Phase.MERGING:
            later.block.timestamp = max(model.block.timestamp, model.sealed_at + self._config.merge_timeout)
            steps = 1
        elif model.count >= self._config.min_updates:
            later.block.timestamp += self._config.collect_timeout + self._config.grace
            steps = 2
        else:
            return
        for _ in range(steps):
            try:
                later.advance(NON_MEMBER_ADDRESS, ())
            except Reverted:
                self._world.record_violation(
                    f"Invariant 4: no transaction can advance round {model.round} in phase {model.phase.name}"
                )
                return
            if later.phase is not model.phase or later.round != model.round:
                return
            later.block.timestamp += self._config.grace
        self._world.record_violation(
            f"Invariant 4: round {model.round} cannot leave phase {model.phase.name}, even after its timeouts"
        )

    # Peers

    def check_signing(self, peer: SimPeer, body: RoundMessage) -> None:
        """Check that an honest member signs only results that it computed, and never contradicts itself
        (docs/reference/protocol.md, section 7).
        """
        current = peer.store.round
        if not isinstance(body, Claim | Attestation) or current is None:
            return
        earlier_messages = [
            Signed(earlier, peer.address, b"") for earlier, _ in peer.journal.messages(body.round, body.inputs)
        ]
        try:
            peer.journal.check_consistent(body)
            contradicts = find_contradicting_message(earlier_messages, Signed(body, peer.address, b"")) is not None
        except Contradiction:
            contradicts = True
        if contradicts:
            self._world.record_violation(
                "Protocol section 7: an honest member was about to sign a message that contradicts its earlier one",
                peer.id,
            )
        if isinstance(body, Claim) and not peer.plan.merges:
            self._world.record_violation("Protocol section 5: a member that only trains claimed a slice", peer.id)
        if isinstance(body, Claim) and current.computed.get((body.excluded, body.slice)) != body.digest:
            self._world.record_violation(
                "Protocol section 7: an honest member announced a merged model slice that it did not compute", peer.id
            )
        if isinstance(body, Attestation) and body.merged != NO_DIGEST:
            signed_before = 0
            for message in earlier_messages:
                if isinstance(message.body, Attestation) and message.body.excluded == body.excluded:
                    signed_before |= message.body.mask
            for slice_ in iter_bits(body.mask & ~signed_before):
                if current.computed.get((body.excluded, slice_)) != body.slices[slice_]:
                    self._world.record_violation(
                        "Protocol section 7: an honest member signed for a merged model slice that it did not compute",
                        peer.id,
                    )
            if model_digest_from_slices(body.slices) != body.merged:
                self._world.record_violation(
                    "Protocol section 7: an honest member signed a model hash that does not match the hashes of "
                    "the model's slices",
                    peer.id,
                )

    def check_final_state(self) -> None:
        """Check at the end of a simulation that the chain records the correct latest merged model, and that all honest
        members that are running and online hold it.
        """
        world, model = self._world, self._world.chain.model
        if self._heads[model.head_round] != model.head:
            world.record_violation(
                "Invariant 1: the contract's global model is not the result of the latest merged round"
            )
        if self._is_head_lost(model):
            world.faults["head lost with its only holder (f = 0)"] += 1
            return
        if model.phase is not Phase.STOPPED:
            self._check_stuck(model)
            return
        ended = [peer for peer in world.peers if peer.finished]
        for peer in world.peers:
            # A member that returns after the others have finished serving and exited finds no source for the head.
            was_present = peer.finished or (
                peer.live_since <= self._stopped_at and self._can_fetch_head(peer, ended, model.head)
            )
            if (
                peer.address in self._enrolled
                and peer.honest
                and was_present
                and not peer.holds(whole_file_piece_id(model.head))
            ):
                world.record_violation(
                    "Protocol section 9: a running member does not have the final global model", peer.id
                )

    def _can_fetch_head(self, peer: SimPeer, sources: list[SimPeer], head: Digest) -> bool:
        dialable = [p for p in sources if p is peer or (peer.id, p.id) not in self._world.plan.undialable]
        return any(p.holds(whole_file_piece_id(head)) for p in dialable)

    def _is_head_lost(self, model: ContractModel) -> bool:
        """Return whether the swarm tolerates no colluders (f = 0) and no running or finished peer holds the latest
        merged model.

        With f = 0, one member's signature is enough to finalize a model, and that member may have died with the only
        copy.
        """
        holders = [p for p in self._world.peers if (p.up or p.finished) and p.holds(whole_file_piece_id(model.head))]
        return self._config.f == 0 and not holders

    def _check_stuck(self, model: ContractModel) -> None:
        """Check invariants 3 and 4: a swarm with enough live members does not stay stuck in one phase."""
        record = self._current_round
        since = max(record.opened, record.sealed or 0.0)
        stall_limit = (
            2 * max(UPDATE_COLLECTION_TIMEOUT, self._config.collect_timeout)
            + self._config.merge_timeout
            + self._world.plan.wait_limit
            + STALL_DETECTION_MARGIN_SECONDS
        )
        stall_limit += max(peer.plan.slow_link_time for peer in self._world.peers)
        if self._world.loop.now - since >= stall_limit and self._could_progress(model, stall_limit):
            self._world.record_violation(
                f"Invariant 4: round {model.round} was stuck in phase {model.phase.name} for {stall_limit:.0f} s"
            )

    def _could_progress(self, model: ContractModel, seconds: float) -> bool:
        """Return whether enough honest members have been live for longer than `seconds`."""
        return len(self._live_honest_peers(model, seconds)) >= self._config.min_updates

    def _live_honest_peers(self, model: ContractModel, seconds: float) -> list[SimPeer]:
        world = self._world
        live = [p for p in world.peers if world.loop.now - p.live_since > seconds]
        return [p for p in live if p.honest and p.is_able_to_train and self._can_fetch_head(p, live, model.head)]
