"""The formulas that benchmarks print their figures beside."""

import pytest

from benchmarks.speed.compare.__main__ import check_int4_ratio
from benchmarks.speed.primitives import Primitives, bound
from benchmarks.support.peers import Setting


@pytest.mark.parametrize(
    ("peers", "f", "models"), [(4, 0, 1.5), (4, 1, 2.0), (4, 2, 2.5), (4, 3, 3.0), (8, 0, 1.75), (8, 1, 2.5), (1, 0, 0)]
)
def test_received_models_grow_with_peers_and_tolerated_colluders(peers: int, f: int, models: float) -> None:
    assert Setting(peers=peers, f=f).models_in == pytest.approx(models)


def test_the_bound_counts_each_primitive_once() -> None:
    setting = Setting(peers=4, mib=1e6 / 2**20, f=1)  # a model of a megabyte
    free = 1e12
    assert bound(setting, Primitives(1, free, free, free), 1) == pytest.approx(4 * (2.0 + 1 + 0.5))
    assert bound(setting, Primitives(free, 1, free, free), 1) == pytest.approx(4 * 2.0)
    assert bound(setting, Primitives(free, free, 1, free), 1) == pytest.approx(4 * (2.0 + 1 + 0.5))
    assert bound(setting, Primitives(free, free, free, 1), 2) == pytest.approx(4 * 2.0 / 2)


@pytest.mark.parametrize(
    ("f", "ratio", "passes"),
    [(0, 0.55, True), (0, 0.61, False), (1, 0.65, True), (1, 0.71, False), (1, float("nan"), False)],
)
def test_int4_check_fails_above_its_bound_but_not_for_a_missed_goal(f, ratio, passes):
    assert check_int4_ratio(f, ratio) == passes
