"""Who does what in the current round: its leaders, mergers, forwarders and hub."""

from collections.abc import Iterable

from swarmp2p.common.identity import keccak256
from swarmp2p.core.chain_view import Member
from swarmp2p.core.merge_plan import MergePlan, merge_backoff, plan_round
from swarmp2p.core.messages import Hint
from swarmp2p.core.model_slices import first_aggregator_of_each_slice, shuffle_members
from swarmp2p.core.types import Address, Bitmap, Digest, Phase, iter_bits
from swarmp2p.peer.state.peer_state import PeerState


class RoundPlan:
    """The current round's merge plan (`core.merge_plan`), with members' addresses in place of their indexes."""

    def __init__(self, peer: PeerState) -> None:
        self._peer = peer
        self.announcements: dict[Address, Hint] = {}
        """Each member's latest announcement of an update that it is about to submit."""

    def worker_order(self) -> list[int]:
        """Return the indices of the members whose updates the current round merges, in the shuffled order that assigns
        them slices of the model to merge (the worker order).
        """
        return list(shuffle_members(self._peer.view.roster, self._peer.view.seed, keccak256))

    def leaders(self) -> tuple[Address, ...]:
        """Return the leader that the contract has elected for each slice of the model in the current round."""
        return self.addresses(first_aggregator_of_each_slice(self.worker_order(), self._peer.view.k))

    def merge_plan(self, roster: Bitmap | None = None) -> MergePlan:
        """Return the duties in the sealed round, or in an open one if it is sealed with the updates of `roster`."""
        return plan_round(self._peer.view, self._peer.store, self._peer.config, keccak256, roster)

    def expected_roster(self) -> Bitmap:
        """Return the members whose updates the round merges, or will merge if every awaited member submits one."""
        view = self._peer.view
        return view.roster if view.phase is Phase.MERGING else view.wait_for | view.submitted

    def known_updates(self) -> list[tuple[Member, Digest]]:
        """Return the author and digest of the round's updates: submitted ones first, then those only announced."""
        view = self._peer.view
        submitted = filter(None, map(view.member_at, iter_bits(view.submitted)))
        awaited = filter(None, map(view.member_at, iter_bits(view.wait_for & ~view.submitted)))
        hints = [(member, self.announcements.get(member.address)) for member in awaited]
        announced = [(member, hint.digest) for member, hint in hints if hint is not None and hint.round == view.round]
        return [*((member, member.digest) for member in submitted), *announced]

    def expected_plan(self) -> MergePlan:
        return self.merge_plan(self.expected_roster())

    def forwarded_members(self) -> Bitmap:
        """Return the members whose updates the round's leaders forward. Without announced capacities, there are none."""
        return self.expected_plan().forwarded if self._peer.store.capacities or self._peer.store.advice else 0

    def hub(self) -> Address | None:
        """Return the member through which all of the round's content passes, if there is one."""
        index = self.expected_plan().hub if self._peer.store.capacities or self._peer.store.advice else None
        return None if index is None else next(iter(self.addresses([index])), None)

    def other_hub(self) -> Address | None:
        hub = self.hub()
        return None if hub == self._peer.store.me else hub

    def most_members_merge(self) -> bool:
        return 2 * len(self.expected_plan().all_mergers()) > len(self._peer.view.members)

    def workers(self, roster: Bitmap) -> tuple[Address, ...]:
        """Return the members that merge from the outset if the round merges the updates of the members in `roster`."""
        return self.addresses(self.merge_plan(roster).all_mergers())

    def forwarder(self, plan: MergePlan, author: int, slice_: int) -> Address | None:
        """Return the member from which this one gets a slice of an update, or None if it asks the update's author."""
        me = self._peer.view.member(self._peer.store.me)
        index = None if me is None else plan.forwarder(author, slice_, me.index)
        return None if index is None else next(iter(self.addresses([index])), None)

    def addresses(self, indexes: Iterable[int]) -> tuple[Address, ...]:
        """Return the addresses of the members at `indexes`, skipping members that have left."""
        members = [self._peer.view.member_at(index) for index in indexes]
        return tuple(member.address for member in members if member is not None)

    def assigned_slices(self, round_: int, plan: MergePlan) -> list[int]:
        """Return the slices of the model that this member merges from the start of a round."""
        me = self._peer.view.member(self._peer.store.me)
        if me is None or not self._peer.settings.merge or merge_backoff(self._peer.store, round_, plan):
            return []
        return plan.slices_of(me.index)

    def rank(self) -> int | None:
        """Return this member's position in the line of members that may merge the model's first slice, where 0 is
        first. It is None unless a round that includes this member's update is being merged.
        """
        me = self._peer.view.member(self._peer.store.me)
        if self._peer.view.phase is not Phase.MERGING or me is None or not self._peer.view.roster >> me.index & 1:
            return None
        return self.worker_order().index(me.index)  # For slice 0, the aggregator at rank r is `order[r]`.
