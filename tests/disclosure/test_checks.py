"""Arrays must name their patients, and the search for isolated patients finds planted ones and no others."""

import numpy as np
import pytest

from swarmp2p.ml.calibration import coarsen_risks
from swarmp2p.ml.disclosure.leverage import find_isolated_sets
from swarmp2p.ml.disclosure.sums import UncheckedArrayError, declare_counts, release, stack, whole_site


def test_an_array_is_released_only_with_all_its_groups():
    site = whole_site(6, np.array([0, 0, 0, 1, 2, 3]))
    values = np.arange(6.0)
    first = site.where(values < 3)
    sums = {"both": stack([site.sum(values), first.sum(values[:3])]), "rows": declare_counts(6)}
    assert release(sums, lambda group: True)["both"].tolist() == [15, 3]
    with pytest.raises(UncheckedArrayError, match="'both'"):
        release(sums, lambda group: group.size > 1)
    with pytest.raises(UncheckedArrayError, match="'plain'"):
        release({"plain": values}, lambda group: True)
    with pytest.raises(UncheckedArrayError, match="other rows"):
        site.sum(values[:3])
    with pytest.raises(UncheckedArrayError, match="fractions"):
        declare_counts(values / 2)


def simulate_design(rows, seed):
    rng = np.random.default_rng(seed)
    return np.c_[np.ones(rows), rng.integers(2, size=(rows, 5)), rng.lognormal(size=(rows, 3))]


@pytest.mark.integration
@pytest.mark.parametrize("rows", [80, 3000])
@pytest.mark.parametrize("size", [1, 2, 9, 10])
def test_a_sum_of_columns_with_a_few_mistakes_isolates_those_rows(rows, size):
    for seed in range(5):
        design = simulate_design(rows, seed)
        assert find_isolated_sets(design, 10) == []
        total = design[:, 1] + design[:, 6] - design[:, 7] + (np.arange(rows) < size)
        found = find_isolated_sets(np.c_[design, total], 10)
        assert [each.tolist() for each in found] == [[*range(size)]] * (size < 10)


def test_the_rows_of_one_patient_count_as_one():
    design = np.c_[simulate_design(200, 0), np.maximum(30 - np.arange(200), 0)]
    assert find_isolated_sets(design, 10) == []
    assert find_isolated_sets(design, 10, np.arange(-29, 171).clip(0))[0].tolist() == [*range(30)]


def test_a_patient_who_dominates_a_combination_is_isolated():
    design = simulate_design(300, 0)
    dose = 100 * design[:, 1] + np.random.default_rng(1).normal(0, 0.1, 300)
    assert find_isolated_sets(np.c_[design, dose], 10) == []
    dose[7] -= 50
    assert [each.tolist() for each in find_isolated_sets(np.c_[design, dose], 10)] == [[7]]


def test_coarse_risks_keep_their_bins_and_their_total_but_not_their_values():
    risks = np.array([0.011, 0.04, 0.13, 0.97])
    coarse = coarsen_risks(risks, [0.02], keeps_total=True)
    assert coarse.sum() == pytest.approx(risks.sum())
    assert np.digitize(coarse, [0.02, 0.1, 0.2, 0.9, 1]).tolist() == [0, 1, 2, 4]
    assert coarsen_risks(np.add(risks, [0, 0, 0.02, -0.02]), [0.02], keeps_total=True) == pytest.approx(coarse)
    assert coarsen_risks(risks, [0.02], keeps_total=False) == pytest.approx([0.01, 0.06, 0.15, 0.95])
