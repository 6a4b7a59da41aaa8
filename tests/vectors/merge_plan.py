"""Merge plans (docs/reference/protocol.md, section 5)."""

from collections.abc import Mapping, Sequence
from statistics import median_low
from typing import Any, NamedTuple


class Announced(NamedTuple):
    """The fields of a capacity in a `capacity` message. `rate` is the rate class plus 1, or 0 without a measurement."""

    rate: int = 0
    paths: int = 0
    relay: int = 0
    merges: int = 1


def _load(m: int, n: int, q: int) -> float:
    """Return L(m), the number of models that each of `m` leaders uploads. The order of the operations decides ties."""
    own = q - min(q, m) / m
    merged = (n - q) / m
    forwarded = ((n - m) * (q - 1)) / m - max(0, q - m) / m
    return (own + merged) + forwarded


def _behind_a_busy_relay(announced: Mapping[int, Announced], q: int) -> set[int]:
    n = len(announced)
    paths = {
        relay: sum(min(other.paths, n - 2) for index, other in announced.items() if index != relay == other.relay)
        for relay in sorted(announced)
        if announced[relay].merges
    }
    if not paths:
        return set()
    busiest = max(paths, key=paths.__getitem__)
    is_overloaded = (_load(n, n, q) / (n - 1)) * (n - 1 + paths[busiest]) > _load(1, n, q)
    return set(announced) - {busiest} if is_overloaded else set()


def _slow(announced: Mapping[int, Announced], q: int) -> set[int]:
    measured = sorted(capacity.rate - 1 for capacity in announced.values() if capacity.rate)
    if not measured or measured[0] >= 24:
        return set()
    classes = {index: item.rate - 1 if item.rate else median_low(measured) for index, item in announced.items()}
    for d in measured:
        m = sum(1 for index in announced if announced[index].merges and classes[index] >= d)
        if m > 0 and 2 ** (d - measured[0]) >= max(4, _load(m, len(announced), q)):
            return {index for index in announced if classes[index] < d}
    return set()


def _mostly_relayed(announced: Mapping[int, Announced]) -> set[int]:
    half = len(announced) / 2
    relayed = {index for index, capacity in announced.items() if capacity.paths >= half}
    return relayed if len(relayed) < half else set()


def _assign(members: Sequence[int], j: int, k: int) -> list[int]:
    n = len(members)
    return [members[(j * n // k + rank) % n] for rank in range(n)]


def plan(order: Sequence[int], k: int, q: int, announced: Mapping[int, Announced]) -> tuple[list[list[int]], list[int]]:
    """Return each slice's members by rank, and the poorly connected members for which the plan allows."""
    poor: set[int] = set()
    if len(order) > q and len(announced) == len(order):
        poor = _behind_a_busy_relay(announced, q) or _slow(announced, q) | _mostly_relayed(announced)
    merging = [index for index in order if announced.get(index, Announced()).merges]
    first = [index for index in merging if index not in poor]
    if poor and first:
        last = [index for index in merging if index in poor]
        return [_assign(first, j, k) + _assign(last, j, k) for j in range(k)], sorted(poor)
    slices = []
    for j in range(k):
        ranks = _assign(order, j, k)
        if len(merging) < len(order):
            silent = [index for index in ranks[q:] if index not in announced]
            ranks = [index for index in ranks if index in merging and index not in silent] + silent
        slices.append(ranks)
    return slices, []


def _case(name: str, capacities: Sequence[Announced | None], q: int = 2, k: int | None = None) -> dict[str, Any]:
    """Return the case in which the member with index i has announced `capacities[i]`."""
    order = [index for index in (3, 0, 6, 5, 2, 7, 1, 4) if index < len(capacities)]
    k = k or len(order)
    announced = {index: capacity for index, capacity in enumerate(capacities) if capacity is not None}
    ranks, poor = plan(order, k, q, announced)
    return {
        "name": name,
        "order": order,
        "k": k,
        "q": q,
        "capacities": [None if capacity is None else list(capacity) for capacity in capacities],
        "poorly_connected": poor,
        "ranks": ranks,
    }


def vectors() -> dict[str, Any]:
    usual = Announced(rate=23)
    slow = Announced(rate=19)
    fast = Announced(rate=28)
    only_trains = Announced(merges=0)
    through_0 = Announced(paths=4, relay=0)
    return {
        "about": "Merge plans: from the members' capacities to each slice's ranks (docs/reference/protocol.md, section 5).",
        "cases": [
            _case("no announcements", [None] * 6),
            _case("no announcements, and fewer slices than members", [None] * 6, k=4),
            _case("equal links", [usual] * 6),
            _case("no more members than the quorum", [usual, slow]),
            _case("one member relays all the others", [Announced(), *[through_0] * 5]),
            _case("one member relays all the others, with q = 1", [Announced(), *[through_0] * 5], q=1),
            _case("the relay does not merge", [only_trains, *[through_0] * 5]),
            _case("the relay's load equals L(1)", [usual, *[Announced(23, 1, 0)] * 3], q=1),
            _case("float64 rounds the relay's load above L(1)", [usual, *[Announced(23, 2, 0)] * 5], q=1),
            _case(
                "a tie between relays", [*[Announced(paths=6, relay=7)] * 4, *[Announced(paths=6, relay=2)] * 4], q=1
            ),
            _case("one member is mostly relayed", [*[usual] * 5, Announced(23, 3, 0)]),
            _case("one member has too few relayed connections", [*[usual] * 5, Announced(23, 2, 0)]),
            _case("half of the members are mostly relayed", [*[usual] * 3, *(Announced(23, 3, i) for i in range(3))]),
            _case("one slow member", [*[usual] * 5, slow]),
            _case("one slow member, with q = 3 and fewer slices", [*[usual] * 7, slow], q=3, k=3),
            _case("one member is only twice as slow", [*[usual] * 5, Announced(rate=22)]),
            _case("the slowest member has class 24", [*[fast] * 5, Announced(rate=25)]),
            _case("one fast member", [fast, *[slow] * 5]),
            _case("one member is faster, but by less than L(1)", [Announced(rate=22), *[slow] * 5]),
            _case("a member without a class counts with the lower median", [fast, fast, slow, slow, Announced()]),
            _case("one slow and one mostly relayed member", [*[usual] * 4, slow, Announced(23, 3, 0)]),
            _case("a slow member and a silent one", [*[usual] * 4, slow, None]),
            _case("one member only trains", [*[Announced()] * 5, only_trains]),
            _case("one member only trains, and two are silent", [None, None, *[Announced()] * 3, only_trains]),
            _case("one member only trains, and one is slow", [*[usual] * 4, slow, only_trains]),
            _case("no member merges", [only_trains] * 3),
        ],
    }
