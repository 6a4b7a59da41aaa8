"""Additional invariants for secure aggregation (docs/reference/protocol.md, section 11), and mutants that they must detect.

With secure aggregation, members first join an open round by publishing a masking key. In the closed round that follows,
only those members may submit, and each masks its update for that roster.
"""

from collections import Counter
from collections.abc import Iterable
from itertools import chain
from typing import Any

from swarmp2p.core.actions import Action, SendUpdate
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.contract_model import ContractModel, MemberRecord, Reverted
from swarmp2p.core.decisions import updates
from swarmp2p.core.decisions.updates import LOST_UPDATE_DIGEST
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.mask_groups import (
    SecureAggregationGroup,
    groups_with_all_members_present,
    partition_into_masking_groups,
)
from swarmp2p.core.model_slices import round_seed
from swarmp2p.core.types import Address, Bitmap, Digest, Phase, bitmap_of, iter_bits
from swarmp2p.testing.protocol_sim import actions
from swarmp2p.testing.protocol_sim.content import whole_file_piece_id
from swarmp2p.testing.protocol_sim.invariants import NON_MEMBER_ADDRESS, InvariantChecker, ObservedRoundRecord
from swarmp2p.testing.protocol_sim.masking_model import members_exposed_to_colluders, modular_sum
from swarmp2p.testing.protocol_sim.mutants import Mutant
from swarmp2p.testing.protocol_sim.peer import SimPeer
from swarmp2p.testing.protocol_sim.scenario import compute_max_unblockable_update_quorum

MIN_ROUNDS_PER_TWO_MERGES = 4
"""The minimum number of rounds that two merges take with secure aggregation."""
MAX_SECONDS_WITHOUT_MERGE = 1000.0
"""Seconds without a merge after which some member is assumed to be blocking the others permanently."""


class MaskingInvariantChecker(InvariantChecker):
    """An invariant checker for a simulated swarm that uses secure aggregation."""

    _groups: tuple[SecureAggregationGroup, ...] = ()
    """The masking groups of the current round."""
    _joined: Bitmap = 0

    def _on_joined(self, round_: int, roster: Bitmap) -> None:
        self._joined = roster
        self._check_waiting(self._current_round, self._world.chain.model.block.timestamp)

    def _check_waiting(self, record: ObservedRoundRecord, now: float) -> None:
        """Check that a round leaves behind no member that could still submit in time (invariant 11), except that secure
        aggregation groups with all their updates need not wait for other groups beyond the grace period.
        """
        if not (len(self._groups) > 1 and self._world.chain.model.closed and now >= record.opened + self._config.grace):
            super()._check_waiting(record, now)

    def _check_base(self, account: Address, digest: Digest, metric: int, flags: int) -> None:
        if digest != LOST_UPDATE_DIGEST or flags:
            super()._check_base(account, digest, metric, flags)

    def _expected_wait_set(self) -> set[Address]:
        """Return the members whose updates the round that is starting should wait for.

        A closed round, in which a fixed set of participants submits masked updates, waits for the members that joined
        it. An open round, in which members sign up, omits those that disrupted an earlier round.
        """
        model = self._world.chain.model
        if model.closed:
            return {model.at[index] for index in iter_bits(self._joined)}
        return super()._expected_wait_set() - {model.at[index] for index in iter_bits(model.out)}

    def _should_be_awaited(self, peer: SimPeer, round_: int) -> bool:
        model = self._world.chain.model
        member = model.members.get(peer.address)
        if self._current_round.sealed is not None or member is None or model.out >> member.index & 1:
            return False
        return super()._should_be_awaited(peer, round_ + 2 - MIN_ROUNDS_PER_TWO_MERGES)

    def _on_opened(self, round_: int, *args: Any) -> None:
        super()._on_opened(round_, *args)
        model, (head, wait_for, *_) = self._world.chain.model, args
        self._groups = partition_into_masking_groups(
            wait_for, round_seed(model.salt, round_, head, model.keccak), self._config.mask_group
        )

    def _on_merged(self, round_: int, merged: Digest, included: Bitmap, excluded: Bitmap, parent: int) -> None:
        groups = groups_with_all_members_present(self._groups, included)
        if bitmap_of(chain(*groups)) != included or not all(
            self._masks_cancel(self._current_round, group) for group in groups
        ):
            self._world.record_violation(
                f"Secure aggregation: round {round_} merged an incomplete group, or updates whose masks do not cancel"
            )
        self._world.faults["groups left out"] += len(self._groups) - len(groups)
        super()._on_merged(round_, merged, included, excluded, parent)

    def _is_blameless(self, peer: SimPeer, record: ObservedRoundRecord) -> bool:
        """Return whether no member of a peer's secure aggregation group was at fault, because one faulty member gets
        its whole group excluded.
        """
        at, by_address = self._world.chain.model.at, self._world.by_address
        (group,) = [group for group in self._groups if any(by_address[at[index]] is peer for index in group)]
        return (
            record.updates.keys() >= {*group}
            and self._masks_cancel(record, group)
            and all(
                super(MaskingInvariantChecker, self)._is_blameless(by_address[at[index]], record) for index in group
            )
        )

    def _masks_cancel(self, record: ObservedRoundRecord, members: Iterable[int]) -> bool:
        digests = [record.updates[index] for index in members]
        if LOST_UPDATE_DIGEST in digests:
            return False
        files = [self._world.content_facts.masked[digest] for digest in digests]
        return modular_sum(file.numbers for file in files) == modular_sum(file.update.numbers for file in files)

    def _is_eligible(self, record: ObservedRoundRecord) -> bool:
        """Return whether the protocol required a round to end with a merged model. With secure aggregation, a single
        faulty member can get a round aborted.
        """
        if not super()._is_eligible(record):
            return False
        all_reachable = all(peer.honest and self._was_reachable(peer, record) for peer in self._roster_peers(record))
        return all_reachable and self._masks_cancel(record, record.updates)

    def _check_progress_possible(self, model: ContractModel) -> None:
        super()._check_progress_possible(model)
        if model.closed and model.phase is Phase.COLLECTING and self._world.is_first_time(("closed", model.round)):
            later = model.clone()
            later.block.timestamp = model.opened_at + self._config.grace
            try:
                later.advance(NON_MEMBER_ADDRESS, ())
            except Reverted:
                self._world.record_violation(
                    f"Invariant 4: no transaction can end secure aggregation round {model.round} after its grace period"
                )

    def _check_stuck(self, model: ContractModel) -> None:
        """Check that the swarm is not stuck, and that rounds are not aborted forever."""
        super()._check_stuck(model)
        if self._world.loop.now - model.quiet_since >= MAX_SECONDS_WITHOUT_MERGE and self._could_progress(
            model, MAX_SECONDS_WITHOUT_MERGE
        ):
            self._world.record_violation(
                f"Invariant 4: no round produced a merged model for {MAX_SECONDS_WITHOUT_MERGE:.0f} s"
            )
        live = [
            peer
            for peer in self._world.peers
            if peer.honest and self._world.loop.now - peer.live_since > MAX_SECONDS_WITHOUT_MERGE
        ]
        if len(live) >= self._config.min_updates and not any(
            peer.holds(whole_file_piece_id(model.head)) for peer in live
        ):
            self._world.record_violation("Invariant 4: no honest running member has the latest global model")

    def _could_progress(self, model: ContractModel, seconds: float) -> bool:
        """Return whether enough live members remain for a merge even when Byzantine members force some to sit out."""
        live, byzantine_count = (
            len(self._live_honest_peers(model, seconds)),
            sum(not peer.honest for peer in self._world.peers),
        )
        return self._config.min_updates <= (
            compute_max_unblockable_update_quorum(live + byzantine_count, byzantine_count) if byzantine_count else live
        )

    def _live_honest_peers(self, model: ContractModel, seconds: float) -> list[SimPeer]:
        """Return the live honest peers that all the others can dial, because a masked sum needs every member's update."""
        live, undialable = super()._live_honest_peers(model, seconds), self._world.plan.undialable
        return [peer for peer in live if not any((other.id, peer.id) in undialable for other in live)]

    def check_final_state(self) -> None:
        """Check the final state, and that even an observer of all masked files learns nothing about a single member."""
        super().check_final_state()
        world = self._world
        files = world.content_facts.masked.values()
        for label, used in (
            ("an update", Counter((file.update.owner, file.update.count) for file in files)),
            ("a key", Counter(file.update.key for file in files)),
        ):
            if any(times > 1 for times in used.values()):
                world.record_violation(f"Secure aggregation: {label} was used in more than one masked file")
        for address in sorted(members_exposed_to_colluders(files, world.by_address, self._config.f)):
            world.record_violation(
                "Secure aggregation: colluding members can recover information about a single member's update",
                world.by_address[address].id,
            )
        world.faults["masked file of an aborted round"] += len(files) - self._count_merged_files()

    def _count_merged_files(self) -> int:
        results = self._world.chain.model.results.values()
        return sum(result.included.bit_count() for result in results)


def _reuse_old_mask_key(peer: SimPeer) -> Digest:
    """Inject a bug: a member that has signed up for a secure aggregation round, but has lost its unmasked update,
    reuses the masking key with which it signed up.
    """
    view = peer.view
    me = view.member(peer.address)
    return (
        me.mask_key
        if me is not None and view.closed and view.wait_for >> me.index & 1
        else _original_new_mask_key(peer)
    )


def _train_instead_of_giving_up(view: View, store: LocalState, config: Config, me: Member) -> list[Action]:
    """Inject a bug: a member that has lost its unmasked update trains another one for the same closed round."""
    wanted = _original_closed_round_actions(view, store, config, me)
    gives_up = any(isinstance(action, SendUpdate) and action.digest == LOST_UPDATE_DIGEST for action in wanted)
    return updates.decide_training(view, store, config, me, view.head) if gives_up else wanted


def _get_mask_keys_ignoring_group_size(view: View, *_: object) -> dict[Address, Digest]:
    members = [member for index in iter_bits(view.wait_for) if (member := view.member_at(index)) is not None]
    return {member.address: member.mask_key for member in sorted(members, key=lambda member: member.address)}


def _do_nothing(*_: Any) -> None:
    pass


def _always_false(*_: Any) -> bool:
    return False


def _rotate_key_and_lift_suspension(model: ContractModel, member: MemberRecord, key: Address) -> None:
    out = model.out & ~(1 << member.index)
    _original_transfer_member_to_key(model, member, key)
    model.out = out


_original_new_mask_key, _original_transfer_member_to_key = actions.new_mask_key, ContractModel._transfer_to_key
_original_closed_round_actions = updates._decide_secure_aggregation_round

SECURE_AGGREGATION_MUTANTS = {
    "masked-again": Mutant(
        "an aborted round's update is submitted again with new masks",
        ((actions, "discard_unmasked_update", _do_nothing),),
    ),
    "old-key": Mutant(
        "a restarted member reuses the masking key of a lost update for a different update",
        (
            (actions, "new_mask_key", _reuse_old_mask_key),
            (updates, "_decide_secure_aggregation_round", _train_instead_of_giving_up),
        ),
    ),
    "few": Mutant(
        "members accept a secure aggregation group with fewer than minUpdates members",
        (
            (actions, "masking_group_public_keys", _get_mask_keys_ignoring_group_size),
            (actions, "require_enough_owners_in_masking_group", _do_nothing),
        ),
    ),
    "spoilt": Mutant(
        "masked sums that are too large to come from honest updates are merged",
        ((actions, "is_sum_too_large_for_honest_updates", _always_false),),
    ),
    "nobody-out": Mutant(
        "a member that disrupts a secure aggregation round is not suspended from the next one",
        ((ContractModel, "_sit_out", _do_nothing),),
    ),
    "renamed": Mutant(
        "a member that disrupts a secure aggregation round avoids suspension by changing its signing key",
        ((ContractModel, "_transfer_to_key", _rotate_key_and_lift_suspension),),
    ),
}
"""The mutants for swarms with secure aggregation, by their `--plant` name."""
