"""The timeouts of a new swarm that its founder has left open, derived from the other terms and the model's size."""

import math
from collections.abc import Collection
from dataclasses import replace
from typing import Any

from swarmp2p.control.terms.manifest import WORK_WAIT_LIMIT, Manifest
from swarmp2p.core.config import MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS, UNLIMITED_ROUNDS
from swarmp2p.core.pacing import MERGE_TIMEOUT_SHARE_FOR_TRANSFERS
from swarmp2p.core.swarm_size import is_large_size

DERIVED_TIMEOUTS = ("collect_timeout", "grace", "offline_grace", "stated_wait_limit", "merge_timeout", "abandon_after")
ASSUMED_LINK_BITS_PER_SECOND = 10e6
"""The bandwidth that every member's network link is assumed to have."""
ASSUMED_MASK_BYTES_PER_SECOND = 50e6
"""The rate at which a slow machine adds one other member's mask to its update."""
QUICK_SUBMISSION_SECONDS = 8
SLOW_SUBMISSION_SECONDS = 50
"""The time for all members' submissions on an outside chain, or in a large swarm."""
ADVISED_GRACE_TO_TRAINING_TIME_RATIO = 0.5
_MAX_TIMEOUT = 2**32 - 1


def leave_timeouts_open(draft: Manifest, names: Collection[str]) -> Manifest:
    """Derive the named timeouts of a draft, and let `derive_timeouts` revise them once more is known."""
    open_timeouts = {name: (getattr(draft, name), getattr(draft, name)) for name in names}
    return derive_timeouts(replace(draft, open_timeouts=open_timeouts))


def derive_timeouts(draft: Manifest) -> Manifest:
    """Give a draft's open timeouts the values that it needs. One that has been replaced since is no longer open."""
    names = _still_open(draft)
    needed = {
        name: math.ceil(trips * draft.settings.round_trip) for name, trips in MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS.items()
    }
    values: dict[str, Any] = _derive_grace_periods(draft, names, needed["grace"])
    values["collect_timeout"] = max(
        draft.collect_timeout, needed["collect_timeout"], math.ceil(3 * draft.interval_seconds)
    )
    values["merge_timeout"] = max(draft.merge_timeout, needed["merge_timeout"], needed_merge_timeout(draft))
    longest_wait = max(values["grace"], values["stated_wait_limit"] or 0)
    longest_round = longest_wait + values["collect_timeout"] + values["merge_timeout"]
    values["abandon_after"] = max(draft.abandon_after, needed["abandon_after"], 2 * longest_round)
    derived: dict[str, Any] = {name: values[name] and min(values[name], _MAX_TIMEOUT) for name in names}
    open_timeouts = {name: (draft.open_timeouts[name][0], value) for name, value in derived.items()}
    return replace(draft, **derived, open_timeouts=open_timeouts)


def needed_merge_timeout(terms: Manifest) -> int:
    """Return the `merge_timeout` in which a member can send its update to every member that merges a slice of it."""
    bits = 8 * (terms.update_size or terms.size) * terms.q
    return math.ceil(bits / ASSUMED_LINK_BITS_PER_SECOND / MERGE_TIMEOUT_SHARE_FOR_TRANSFERS)


def _still_open(draft: Manifest) -> list[str]:
    return [name for name, (_, value) in draft.open_timeouts.items() if getattr(draft, name) == value]


def _derive_grace_periods(draft: Manifest, names: Collection[str], shortest: int) -> dict[str, int | None]:
    shortest = max(shortest, _masking_seconds(draft))
    if _waits_for_work(draft, names):
        return _derive_waits(draft, names, shortest)
    return _derive_deadline(draft, names, shortest)


def _masking_seconds(draft: Manifest) -> int:
    """Return the shortest grace period for the contract, after which any member can get a slow masker suspended."""
    masks = (draft.update_size or draft.size) * draft.initial_members if draft.masked else 0
    return math.ceil(masks / ASSUMED_MASK_BYTES_PER_SECOND)


def _waits_for_work(draft: Manifest, names: Collection[str]) -> bool:
    if "stated_wait_limit" not in names:
        return bool(draft.stated_wait_limit)
    return "grace" in names and not draft.every and draft.max_rounds != UNLIMITED_ROUNDS


def _derive_waits(draft: Manifest, names: Collection[str], shortest: int) -> dict[str, int | None]:
    """Return the values of a swarm without a deadline, whose `grace` only has to cover the members' submissions."""
    # A hosted chain gets its URL only after the first derivation, and is no outside chain.
    has_own_chain = not draft.rpc or (draft.wait_limit and draft.contract_grace < SLOW_SUBMISSION_SECONDS)
    is_large = is_large_size(draft.initial_members)
    is_quick = has_own_chain and not is_large
    grace = max(shortest, QUICK_SUBMISSION_SECONDS if is_quick else SLOW_SUBMISSION_SECONDS)
    if "offline_grace" not in names and draft.offline_grace:
        grace = max(grace, draft.offline_grace) if is_large else draft.offline_grace
    limit = draft.stated_wait_limit
    if "stated_wait_limit" in names:
        limit = max(WORK_WAIT_LIMIT, 2 * grace, math.ceil(3 * draft.interval_seconds))
    return {"grace": grace, "offline_grace": None, "stated_wait_limit": limit}


def _derive_deadline(draft: Manifest, names: Collection[str], shortest: int) -> dict[str, int | None]:
    """Return the values of a swarm that has a pace, no round limit, or a stated `grace`."""
    defaults: dict[str, Any] = {name: draft.open_timeouts[name][0] for name in names}
    plain = replace(draft, **defaults)
    download = 8 * draft.size / ASSUMED_LINK_BITS_PER_SECOND
    share = 1 if draft.max_rounds == UNLIMITED_ROUNDS else ADVISED_GRACE_TO_TRAINING_TIME_RATIO
    lag = math.ceil(max(download, share * draft.interval_seconds))
    # A long `grace` implies a limit only in terms that can shorten it, which a masked draft can once it has the key.
    implied_limit = plain.implied_wait_limit or replace(plain, stated_wait_limit=0).implied_wait_limit
    return {
        "grace": max(plain.grace, shortest, lag),
        "offline_grace": plain.offline_grace and max(plain.offline_grace, _masking_seconds(draft)),
        "stated_wait_limit": 0 if "grace" in names else implied_limit,
    }
