"""swarmp2p derives the plans of merge_plan.json, and agrees with the specification on random capacities."""

from collections.abc import Sequence
from random import Random
from typing import Any

from swarmp2p.core.merge_plan import plan_merge
from swarmp2p.core.types import iter_bits
from swarmp2p.dataplane.network.messages import read_capacity
from tests.vectors import each_case, read_vectors
from tests.vectors.merge_plan import Announced, plan


def _plan_of_swarmp2p(
    order: Sequence[int], k: int, q: int, capacities: Sequence[Sequence[int] | None]
) -> tuple[list[list[int]], list[int]]:
    decoded = [fields and read_capacity(fields) for fields in capacities]
    result = plan_merge(tuple(order), k, q, tuple(decoded[index] for index in order))
    return [list(line) for line in result.lines], list(iter_bits(result.forwarded))


@each_case(read_vectors("merge_plan")["cases"])
def test_plan(case: dict[str, Any]) -> None:
    result = _plan_of_swarmp2p(case["order"], case["k"], case["q"], case["capacities"])
    assert result == (case["ranks"], case["poorly_connected"])


def test_random_capacities_give_the_plan_of_the_specification() -> None:
    rng = Random(0)
    for _ in range(500):
        n = rng.randint(1, 17)
        order = rng.sample(range(n), n)
        k = rng.randint(1, min(n, 16))
        q = rng.randint(1, min(n, 4))
        max_paths = rng.choice([0, n // 2, n])
        announced = {
            index: Announced(
                rate=rng.choice([0, 19, 21, 23, 23, 26, 29]),
                paths=rng.randint(0, max_paths),
                relay=rng.choice([0, 0, rng.randint(0, n)]),
                merges=int(rng.random() < 0.9),
            )
            for index in order
            if rng.random() < 0.98
        }
        capacities = [announced.get(index) for index in range(n)]
        assert _plan_of_swarmp2p(order, k, q, capacities) == plan(order, k, q, announced), (order, k, q, announced)
