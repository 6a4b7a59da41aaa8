"""Who merges each slice of a round's model, and whose updates are forwarded (docs/reference/protocol.md, section 5).

The plan starts from the contract's election, and departs from it only where the members' announced capacities promise a
large gain. The contract accepts attestations from any `q` members, so a wrong or disputed plan only costs time.

Loads are counted in uploaded models per round.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import median_low

from swarmp2p.core.capacity import ROUNDS_ANNOUNCED_AHEAD, Capacity, PlanAdvice
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.model_slices import first_slice_aggregator_position, shuffle_members, slice_count
from swarmp2p.core.pacing import longest_wait_for_planned_transfers, slow_member_aggregation_delay
from swarmp2p.core.types import Address, Bitmap, Keccak, bitmap_of, iter_bits

MIN_RATE_GAP = 4
"""The factor by which the slowest upload rate must be below that of all remaining mergers."""
FAST_RATE_CLASS = 24
"""The class of 134 Mbit/s. From there on, a measurement says as much about a member's processor as about its link."""
MIN_RELAYED_SHARE_FOR_HELPER = 2 / 3
"""The share of the members' paths through a member without an update from which it helps.

As a helper, it uploads as much as it would relay if all paths crossed it, and it is spared the tunnels.
"""


@dataclass(frozen=True, slots=True)
class MergePlan:
    """The duties in one round. Members are named by their indices."""

    lines: tuple[tuple[int, ...], ...]
    """For each slice, the members in the order in which they take it up. Those that only train are in no line."""
    q: int
    """The number of members at the head of each line that merge the slice from the start."""
    forwarded: Bitmap = 0
    """The poorly connected members. Each slice's leader fetches their updates and forwards them to the other mergers."""
    hub: int | None = None
    """The member that leads every slice and forwards every update, so that the others exchange content only with it."""

    @property
    def helper(self) -> int | None:
        """The hub, if it merges in addition to the `q` mergers of a slice. Its result only spares them the upload."""
        return None if all(line[:1] == (self.hub,) for line in self.lines) else self.hub

    def mergers(self, slice_: int) -> tuple[int, ...]:
        """Return the members that merge a slice from the start."""
        return self.lines[slice_][: self.q]

    def leader(self, slice_: int) -> int | None:
        """Return the member that streams a slice's result, or None if no member merges."""
        return next(iter(self.lines[slice_]), None) if self.hub is None else self.hub

    def all_mergers(self) -> list[int]:
        """Return the members that merge at least one slice from the start."""
        return [*dict.fromkeys(m for line in self.lines for m in (self.hub, *line[: self.q]) if m is not None)]

    def slices_of(self, member: int) -> list[int]:
        """Return the slices that a member merges from the start."""
        return [slice_ for slice_, line in enumerate(self.lines) if member in (self.hub, *line[: self.q])]

    def rank(self, member: int, slice_: int, skipped: Bitmap = 0) -> int | None:
        """Return a member's place in a slice's line without the `skipped` members, or None if it only trains."""
        line = self.lines[slice_]
        if member not in line:
            return None
        return (bitmap_of(line[: line.index(member)]) & ~skipped).bit_count()

    def forwarder(self, author: int, slice_: int, receiver: int) -> int | None:
        """Return the member from which `receiver` gets one slice of an update, or None if it asks the update's author."""
        leader = self.leader(slice_)
        return leader if self.forwarded >> author & 1 and leader not in (author, receiver) else None

    @property
    def merger_count(self) -> int:
        """The number of members that are willing to merge. With fewer than `q`, the round cannot finish."""
        return len(self.lines[0]) if self.lines else 0


def plan_round(
    view: View, store: LocalState, config: Config, keccak: Keccak, roster: Bitmap | None = None
) -> MergePlan:
    """Return the plan for the current round, or for an open one if it is sealed with the updates of `roster`."""
    order = shuffle_members(view.roster if roster is None else roster, view.seed, keccak)
    k = view.k if roster is None else slice_count(config.k_max, len(order), config.chunks)
    capacities = {
        member.index: announcement.capacity_in(view.round)
        for member in (view.members if store.capacities else ())
        if (announcement := store.capacities.get(member.address)) is not None
    }
    return plan_merge(order, k, config.q, tuple(map(capacities.get, order)), current_advice(view, store))


def current_advice(view: View, store: LocalState) -> PlanAdvice | None:
    """Return the coordinator's advice unless it is too old, and without a hub that has gone."""
    advice = store.advice
    if advice is None or view.round > advice.round + ROUNDS_ANNOUNCED_AHEAD:
        return None
    hub = None if advice.hub is None else view.member_at(advice.hub)
    return replace(advice, hub=None) if hub is None or hub.address in store.offline else advice


def seconds_left_for_hub(view: View, store: LocalState, config: Config, author: Member | None, now: float) -> float:
    """Return for how much longer a sparse swarm gets an update of `author`, or else the merged model, only from its hub.

    A connection to any other source is set up through the hub too. If members turned elsewhere whenever the hub is slow,
    those connections would overload it for good. A hub that withholds content gains no more time than one that trickles.
    """
    advice = current_advice(view, store)
    if advice is None or advice.hub is None or (author is not None and author.address in store.offline):
        return 0.0
    longest_wait = longest_wait_for_planned_transfers(config)
    current = store.round
    if author is not None and (current is None or not current.matches_view(view)):
        return longest_wait  # The time starts at the seal.
    return 0.0 if current is None else max(0.0, current.seal_seen_at + longest_wait - now)


def coordinators(view: View, store: LocalState, config: Config) -> list[Address]:
    """Return the members whose advice counts. The last one is the coordinator, and those before it seem to be offline."""
    found = []
    for member in sorted(view.members, key=lambda member: (member.owner not in config.founders, member.index)):
        if member.status.enrolled and (member.owner in config.founders or not member.is_observer):
            found.append(member.address)
            if member.address not in store.offline:
                break
    return found


def advise(
    capacities: Mapping[int, Capacity], roster: Bitmap, q: int, volunteer: int | None
) -> tuple[Bitmap, int | None]:
    """Return the poorly connected members of `roster`, and `volunteer` if it should be their hub."""
    known = {member: capacity for member, capacity in capacities.items() if roster >> member & 1}
    poor = _find_poorly_connected(known, q)
    if volunteer is None or len(known) <= q:
        return bitmap_of(poor), None
    if volunteer in known:
        return bitmap_of(poor), volunteer if known.keys() - poor == {volunteer} else None
    if _is_help_useful(known, volunteer, capacities.get(volunteer, Capacity())):
        return 0, volunteer
    return bitmap_of(poor), None


def _is_help_useful(capacities: Mapping[int, Capacity], helper: int, own: Capacity) -> bool:
    """Return whether a member without an update relays most paths anyway, or uploads faster than all others together."""
    count = len(capacities)
    paths = sum(min(item.relayed_paths, count - 1) for item in capacities.values() if item.relay == helper)
    if paths >= MIN_RELAYED_SHARE_FOR_HELPER * count * (count - 1):
        return True
    measured = [item.rate_class for item in capacities.values() if item.rate_class is not None]
    if own.rate_class is None or not measured or (usual := median_low(measured)) >= FAST_RATE_CLASS:
        return False
    return 1 << own.rate_class >= max(MIN_RATE_GAP, count) << usual


def merge_backoff(store: LocalState, round_: int, plan: MergePlan) -> float:
    """Return for how many seconds this member leaves its slices to the others, because they have outpaced it before.

    A plan that allows for slow links needs no backoff, and other members wait for its leaders to forward updates.
    """
    return 0.0 if plan.forwarded else slow_member_aggregation_delay(store, round_, plan.merger_count, plan.q)


@lru_cache(maxsize=64)
def plan_merge(
    order: tuple[int, ...], k: int, q: int, capacities: tuple[Capacity | None, ...], advice: PlanAdvice | None = None
) -> MergePlan:
    """Divide the merging of `k` slices among the members of a round.

    Args:
        order: The members, as the contract has shuffled them.
        k: The number of slices.
        q: The number of members that must merge each slice.
        capacities: What each member in `order` has announced. A member without an announcement may run a release that
            knows no plans, so it keeps its elected duty and gets another only as a last resort.
        advice: The coordinator's advice. A hub that does not head the lines leaves them as they are, so a member that
            knows nothing of it still does its duty.
    """
    known = {member: capacity for member, capacity in zip(order, capacities, strict=True) if capacity is not None}
    if advice is not None and not bitmap_of(order) & ~advice.followers:
        known = dict.fromkeys(order, Capacity()) | known
        poor = set(iter_bits(advice.poor)).intersection(order)
    else:
        poor = _find_poorly_connected(known, q) if len(known) == len(order) else set()
    plan = _form_lines(order, k, q, known, poor)
    if advice is None or advice.hub is None:
        return plan
    return replace(plan, forwarded=bitmap_of(order) & ~(1 << advice.hub), hub=advice.hub)


def _form_lines(order: Sequence[int], k: int, q: int, known: Mapping[int, Capacity], poor: set[int]) -> MergePlan:
    willing = [member for member in order if member not in known or known[member].merges]
    leaders = [member for member in willing if member not in poor]
    if poor and leaders:
        reserves = [member for member in willing if member in poor]
        lines = [(*_rotate(leaders, slice_, k), *_rotate(reserves, slice_, k)) for slice_ in range(k)]
        return MergePlan(tuple(lines), q, bitmap_of(poor), leaders[0] if len(poor) == len(order) - 1 else None)
    unwilling = set(order).difference(willing)
    lines = [_rotate(order, slice_, k) for slice_ in range(k)]
    if unwilling:
        lines = [(*line[:q], *sorted(line[q:], key=lambda member: member not in known)) for line in lines]
        lines = [tuple(member for member in line if member not in unwilling) for line in lines]
    return MergePlan(tuple(lines), q)


def _rotate(members: Sequence[int], slice_: int, k: int) -> tuple[int, ...]:
    """Return the line that the contract's election forms from `members` for a slice."""
    first = first_slice_aggregator_position(slice_, k, len(members))
    return (*members[first:], *members[:first])


def _find_poorly_connected(capacities: Mapping[int, Capacity], q: int) -> set[int]:
    """Return the members that should pass their duty on."""
    count = len(capacities)
    if count <= q:
        return set()
    if (relay := _find_overloaded_relay(capacities, q)) is not None:
        return set(capacities) - {relay}
    slow = _find_slow(capacities, q)
    relayed = {member for member, capacity in capacities.items() if 2 * capacity.relayed_paths >= count}
    return slow | relayed if 2 * len(relayed) < count else slow


def _find_overloaded_relay(capacities: Mapping[int, Capacity], q: int) -> int | None:
    """Return a member that would upload less by leading every slice than by relaying the others' transfers."""
    count = len(capacities)
    paths: Counter[int] = Counter()
    for member, capacity in capacities.items():
        if capacity.relay != member and capacity.relay in capacities and capacities[capacity.relay].merges:
            paths[capacity.relay] += min(capacity.relayed_paths, count - 2)
    if not paths:
        return None
    relay = min(paths, key=lambda member: (-paths[member], member))
    load_per_path = _leader_load(count, count, q) / (count - 1)
    return relay if load_per_path * (count - 1 + paths[relay]) > _leader_load(1, count, q) else None


def _find_slow(capacities: Mapping[int, Capacity], q: int) -> set[int]:
    """Return the fewest slow members without whom the others finish while the slowest uploads its update.

    The leaders' links must have room to spare. Otherwise they would limit what the others measure, and a plan would
    confirm itself.
    """
    measured = [capacity.rate_class for capacity in capacities.values() if capacity.rate_class is not None]
    if not measured or min(measured) >= FAST_RATE_CLASS:
        return set()
    usual = median_low(measured)
    classes = {member: usual if item.rate_class is None else item.rate_class for member, item in capacities.items()}
    for floor in sorted(set(measured)):
        leaders = sum(capacities[member].merges for member, rate_class in classes.items() if rate_class >= floor)
        gap = 2 ** (floor - min(measured))
        if leaders and gap >= max(MIN_RATE_GAP, _leader_load(leaders, len(capacities), q)):
            return {member for member, rate_class in classes.items() if rate_class < floor}
    return set()


def _leader_load(leaders: int, count: int, q: int) -> float:
    """Return the load of each of `leaders` members that share the lead, in a round of `count` members."""
    own_update = q - min(q, leaders) / leaders
    merged_model = (count - q) / leaders
    forwarded_updates = (count - leaders) * (q - 1) / leaders
    if leaders < q:  # The poorly connected members then merge too, and each has its own update already.
        forwarded_updates -= (q - leaders) / leaders
    return own_update + merged_model + forwarded_updates
