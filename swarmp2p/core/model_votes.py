"""A peer's vote on the head, from the score comparisons in its local state (docs/reference/protocol.md, section 9)."""

from dataclasses import replace

from swarmp2p.core.best_model import ScoreComparison, needs_more_gains, select_score_senders
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.gain_sums import add_summands
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.round_rules import is_majority
from swarmp2p.core.types import Address, Bitmap, Phase


def is_current_comparison(view: View, comparison: ScoreComparison) -> bool:
    """Return whether a comparison refers to the head or to a model that this peer may soon see as the head."""
    return view.head_round <= comparison.round <= view.round + 1


def score_senders(view: View) -> set[Address]:
    """Return the members that always send their comparisons to the others. Those that are not ACTIVE come last."""
    voters = [member for member in view.members if member.status.enrolled and not member.is_observer]
    weights = {member.index: member.weight if view.active >> member.index & 1 else -1 for member in voters}
    senders = select_score_senders(weights)
    return {member.address for member in voters if member.index in senders}


def should_send_comparison(view: View, store: LocalState, config: Config, last_sent: ScoreComparison | None) -> bool:
    """Return whether the others need this member's comparison of the head, given the last one that it has sent."""
    senders = score_senders(view)
    if store.me in senders or (last_sent is not None and _promises_another(view, last_sent)):
        return True
    known = usable_comparisons(view, store)
    if store.me not in known or not known[store.me].gain or senders.intersection(awaited_comparisons(view, store)):
        return False
    gains = [known[address].gain or 0.0 for address in senders & known.keys()]
    return is_majority(len(gains), len(senders - store.offline)) and needs_more_gains(gains, colluders=config.f)


def _promises_another(view: View, comparison: ScoreComparison) -> bool:
    """A member that has sent a change against the present best model keeps sending, so the others can wait for it."""
    return bool(comparison.gain) and comparison.best_round == view.best_round


def awaited_comparisons(view: View, store: LocalState) -> list[Address]:
    """Return the members whose comparison of the head is worth waiting for.

    Such a member has sent one before, and the round waits for its vote anyway. Once the grace period runs, waiting
    could cost this member its place in the round.
    """
    if not _may_wait(view, store):
        return []
    pending = pending_voters(view)
    senders = score_senders(view)

    def is_awaited(member: Member) -> bool:
        last = store.comparisons.get(member.address)
        if last is None:  # A peer that has just started cannot know who sends comparisons, and has missed any so far.
            may_vote = (pending | view.reported) >> member.index & 1
            return store.is_new_to_vote and member.address in senders and bool(may_vote)
        will_send = member.address in senders or _promises_another(view, last)
        return bool(pending >> member.index & 1) and last.round < view.head_round and will_send

    return [member.address for member in view.members if member.address not in store.offline and is_awaited(member)]


def awaited_summands(view: View, store: LocalState) -> list[Address]:
    """Return the members whose masked gains are all that a sum still lacks, unless it can no longer be completed."""
    if not _may_wait(view, store):
        return []
    for parts in _begun_sums(view, store):
        missing = [address for address, each in parts.items() if each.masked is None]
        if all(parts[address].mask_key and address not in store.offline for address in missing):
            return missing
    return []


def _begun_sums(view: View, store: LocalState) -> list[dict[Address, ScoreComparison]]:
    """Return the members' comparisons for each sum that one of them has contributed to, and none has contradicted."""
    known = usable_comparisons(view, store)
    sums = []
    for members in sorted({each.masked.members for each in known.values() if each.masked}):
        addresses = [member.address for member in view.members if members >> member.index & 1]
        parts = {address: known[address] for address in addresses if address in known}
        is_agreed = all(each.masked is None or each.masked.members == members for each in parts.values())
        if is_agreed and len(parts) == members.bit_count() > 1:
            sums.append(parts)
    return sums


def find_sum_of_gains(view: View, store: LocalState) -> int | None:
    """Return the sum of the weighted gains of the head in fixed point, if all its parts have arrived and are valid."""
    for parts in _begun_sums(view, store):
        values = [each.masked.value for each in parts.values() if each.masked]
        if len(values) == len(parts):
            return add_summands(values)
    return None


def pending_voters(view: View) -> Bitmap:
    """Return the members whose vote on the head the swarm still expects."""
    return view.active & ~view.reported if view.phase is Phase.STOPPED else view.wait_for & ~view.submitted


def _may_wait(view: View, store: LocalState) -> bool:
    return is_vote_open(view, store) and (view.phase is Phase.STOPPED or not view.seal_at)


def is_vote_open(view: View, store: LocalState) -> bool:
    """Return whether this member has compared the head with the best model, and the swarm has yet to decide."""
    is_unjudged = view.judged_round != view.head_round or (store.votes_on_initial_model and not view.merged_rounds)
    return is_unjudged and _find_usable(view, store, view.member(store.me), view.head_round) is not None


def usable_comparisons(view: View, store: LocalState, round_: int | None = None) -> dict[Address, ScoreComparison]:
    """Return the voters' comparisons of a round's model, by default the head, with the present best model.

    Each has a gain, and at most the weight that its author was invited with.
    """
    if round_ is None:
        round_ = view.head_round
    return {
        member.address: replace(comparison, weight=min(comparison.weight, member.max_weight))
        for member in view.members
        if (comparison := _find_usable(view, store, member, round_)) is not None
    }


def _find_usable(view: View, store: LocalState, member: Member | None, round_: int) -> ScoreComparison | None:
    if member is None or not member.status.enrolled or member.is_observer:
        return None
    comparison = store.comparisons.get(member.address)
    if comparison is None or comparison.gain is None:
        return None
    return comparison if (comparison.round, comparison.best_round) == (round_, view.best_round) else None
