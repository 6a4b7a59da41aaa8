"""Rules for thresholds, deadlines and interval lengths (docs/reference/protocol.md, section 4).

Peers use them to predict the contract's behavior, and the contract model (`core.contract_model`) follows them.
"""

from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.types import Bitmap, Digest, Phase


def min_updates_to_start_straggler_wait(config: Config, round_: int, waited_for: int) -> int:
    """Return the number of model updates (T) after which a new round starts its grace period for stragglers.

    Round 1 needs all initial members. Later rounds need a share of the `waited_for` members, and at least
    `min_updates`.
    """
    if round_ == 1:
        return config.initial_members
    return max(config.min_updates, -(-config.frac_bps * waited_for // 10_000))


def next_round_transition_time(view: View, config: Config) -> float | None:
    """Return the Unix time at which the contract's `advance` can next move the round on, or None if none is scheduled.

    The call then changes the round's phase or the number of updates that it requires.
    """
    if view.phase == Phase.MERGING:
        return view.sealed_at + config.merge_timeout
    if view.phase == Phase.COLLECTING and view.closed:
        return view.opened_at + config.grace
    if view.phase == Phase.COLLECTING and view.count >= view.threshold and view.seal_at:
        return view.seal_at
    if view.phase == Phase.COLLECTING and view.extend_at:
        return view.extend_at
    return None


def min_updates_in_merge(roster_size: int) -> int:
    """Return the number of updates that a merge must include.

    This is half of the members with an update in the round (`roster_size`), rounded up, so that the tolerated number of
    colluding members cannot exclude all the other members.
    """
    return max(1, -(-roster_size // 2))


MAX_RETRIES_WITHOUT_SUSPENSION = 3
"""The number of failed attempts at one masked merge after which even a needed member is suspended.

This limits how fast a faulty member can make the others spend gas and privacy budget, and mask new updates.
"""


def is_first_masked_attempt(view: View) -> bool:
    """Return whether a closed round is the first since the latest merge, in which a lost update suspends nobody."""
    return view.closed and view.round - view.head_round <= 2


def should_avoid_suspension(view: View, config: Config, absent: Bitmap, me: Member) -> bool:
    """Return whether a closed round should end without suspending `absent`, because the next one needs them.

    The contract would delay up to eight merges by `collect_timeout` each (docs/reference/protocol.md, section 11).
    """
    available = view.active if me.is_observer else view.active | 1 << me.index
    return (
        view.closed
        and (available & ~absent).bit_count() < config.min_updates
        and view.round - view.head_round <= 2 * MAX_RETRIES_WITHOUT_SUSPENSION
    )


def count_consecutive_missed_rounds(view: View, member: Member) -> int:
    """Return how many consecutive rounds began merging without a member's update, or 0 if it submitted to this one."""
    if view.submitted >> member.index & 1:
        return 0
    return max(0, view.sealed_rounds - member.seq)


def round_of_best_model(view: View, contracts: int) -> int:
    """Return the round that produced `best_model`, or 0 if that is the initial model."""
    return view.head_round if best_model(view, contracts) == view.head else view.best_round


def best_model(view: View, contracts: int) -> Digest:
    """Return the digest of the best model, or of the latest one if no model has had enough validation reports yet.

    `contracts` is the contract version. Version 1 itself names the initial model as the best model in that case.
    """
    unjudged = contracts == 1 and view.best_round == view.judged_round == 0
    return view.head if unjudged else view.best


def is_majority(votes: int, total: int) -> bool:
    """Return whether `votes` is a strict majority of `total`."""
    return 2 * votes > total


MAX_SYNC_INTERVAL_DOUBLINGS = 2
"""The maximum number of times that the adaptive sync interval is doubled or halved."""


def next_sync_interval_exponent(exponent: int, improved: bool) -> int:
    """Return the number of doublings of the adaptive sync interval (the local batches per round) for the next round.

    Negative values halve the interval. The number falls by one after a merged model that improves on the best one,
    and otherwise rises by one.
    """
    return (
        max(-MAX_SYNC_INTERVAL_DOUBLINGS, exponent - 1) if improved else min(MAX_SYNC_INTERVAL_DOUBLINGS, exponent + 1)
    )


def scale_sync_interval(interval: int, exponent: int) -> int:
    """Return `interval * 2 ** exponent`, rounded up, which lies between a quarter and four times the interval."""
    return -(-(interval << exponent + MAX_SYNC_INTERVAL_DOUBLINGS) >> MAX_SYNC_INTERVAL_DOUBLINGS)


def count_awaited_members(view: View, config: Config) -> int:
    """Return how many more members must join before the first round can end."""
    if view.round != 1 or view.phase is not Phase.COLLECTING:
        return 0
    return max(0, config.initial_members - view.active.bit_count())
