"""The role with which a member tells the others why it does not train normally, and the file that keeps all members'.

A role only labels its own author, and never affects a count. Members that train normally state none, except to state a
weight of 1 before the first merge (see `swarmp2p.peer.round.few_rows`).
"""

from collections.abc import Callable

import trio

from swarmp2p.core import peer_action_outcomes
from swarmp2p.core.contributions import RoleNotice, TrainingRole
from swarmp2p.core.member_status import MAX_ROUNDS_APART
from swarmp2p.core.types import Address, Phase
from swarmp2p.ml.unchanged_training import UnchangedTrainingDetector
from swarmp2p.peer.files.role_file import KnownRoles
from swarmp2p.peer.state.peer_state import PeerState
from swarmp2p.peer.state.site import Site

MIN_SAVE_INTERVAL = 1.0
"""Seconds between two writes of the file, however many roles the members state."""


class RoleKeeper:
    """The source of `MemberStatus.role`, which also keeps `LocalState.roles` across restarts.

    `is_limited` returns whether most of this member's recent updates were scaled down.
    """

    def __init__(
        self,
        peer: PeerState,
        site: Site,
        contract: Address,
        detector: UnchangedTrainingDetector,
        is_limited: Callable[[], bool],
    ) -> None:
        self._peer = peer
        self._site = site
        self._contract = contract
        self._detector = detector
        self._is_limited = is_limited
        self._saved = KnownRoles.read(site.home.path, contract)
        peer_action_outcomes.record_restored_roles(peer.store, self._saved.notices)
        me = peer.view.member(peer.store.me)
        own = None if me is None else self._saved.notices.get(me.owner)
        unchanged_since = own.since if own is not None and own.role == "unchanged" else None
        detector.resume(unchanged_since, may_have_converged=self._saved.may_have_converged)

    def describe(self) -> RoleNotice | None:
        """Return this member's role, or its last one if that has ended in the last few rounds."""
        view = self._peer.view
        store = self._peer.store
        me = view.member(store.me)
        if me is None or me.is_observer:
            return None
        old = store.roles.get(me.owner)
        role, since = (None, None) if view.phase is Phase.STOPPED else self._find_role()
        states_weight = store.has_unit_weight and not view.merged_rounds
        if role is None or (role == "trains" and (old is None or old.role == role) and not states_weight):
            return old if old is not None and view.round <= old.until + MAX_ROUNDS_APART else None
        since = min(since or view.round, view.round)
        if old is not None and old.role == role:
            since = min(since, old.since)
        weight = 0 if old is None else old.weight
        if role == "limited":
            weight = min(store.weight, me.max_weight)
        return RoleNotice(role, since, view.round, weight)

    def _find_role(self) -> tuple[TrainingRole | None, int | None]:
        """Return the role in the current round if it is known by now, and its first round if that is an earlier one."""
        view = self._peer.view
        store = self._peer.store
        if not self._site.trains:
            return "observes", None
        capabilities = self._site.learner.capabilities
        if capabilities.combines_updates:  # If it is lost, its devices take their data to another gateway.
            return "gateway", None
        if capabilities.only_evaluates:
            # A table's fit counts a site's patients before it asks whether the site takes part. That is no training.
            return "evaluates", 1 if capabilities.manages_rounds else None
        if store.sit_out_reason:
            return "few_rows", None
        if store.sits_out_until is not None:
            # With a pace, this is normal, and would cost each device a message per round.
            return None if store.pace else "no_data", None
        if self._detector.unchanged_since is not None:
            # With secure aggregation, whoever knows this member's update could subtract it from the sum.
            return None if self._peer.config.mask_group else "unchanged", self._detector.unchanged_since
        update = store.draft or store.update
        if update is not None and update.base == view.head:
            if not update.trained:
                return "finished", None
            return "limited" if self._is_limited() else "trains", None
        return "trains" if store.has_unit_weight and not view.merged_rounds else None, None

    @property
    def has_unsaved(self) -> bool:
        return self._snapshot() != self._saved

    async def save(self) -> None:
        """Write the file in a thread if the roles have changed, and then pause."""
        if self.has_unsaved:
            await trio.to_thread.run_sync(self._write, self._snapshot())
            await trio.sleep(MIN_SAVE_INTERVAL)

    def close(self) -> None:
        if self.has_unsaved:
            self._write(self._snapshot())

    def _snapshot(self) -> KnownRoles:
        return KnownRoles(dict(self._peer.store.roles), self._detector.may_have_converged)

    def _write(self, roles: KnownRoles) -> None:
        roles.save(self._site.home.path, self._contract)
        self._saved = roles
