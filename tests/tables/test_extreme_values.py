"""Winsorizing and naming a site's mistyped values."""

import numpy as np
import pytest

from swarmp2p import swarm_scaler
from swarmp2p.ml.tabular.extreme_values import find_extreme_values, winsorize

RNG = np.random.default_rng(0)
ORDINARY = {
    "ph": RNG.normal(7.4, 0.07, 500),
    "age": RNG.uniform(20, 90, 500).round(),
    "crp": RNG.lognormal(1, 1.3, 500),
    "base excess": RNG.normal(0, 3, 500),
    "dose": RNG.uniform(50, 150, 500) * (RNG.random(500) < 0.05),
    "rare flag": np.arange(500) % 250 == 1,
    "visits": RNG.poisson(0.3, 500),
    "constant": np.ones(500),
}


@pytest.mark.parametrize("name", ORDINARY)
def test_ordinary_columns_have_no_extreme_value(name):
    assert not find_extreme_values(ORDINARY[name].astype(float)).any()


@pytest.mark.parametrize(("name", "value"), [("ph", 735), ("ph", -7.4), ("age", 630), ("age", -63), ("dose", 9000)])
def test_a_mistyped_value_is_found(name, value):
    assert np.flatnonzero(find_extreme_values(np.r_[np.nan, value, ORDINARY[name]])).tolist() == [1]


@pytest.mark.parametrize("rows", [5, 30, 500])
@pytest.mark.parametrize("name", ORDINARY)
def test_the_size_of_one_wrong_cell_has_no_influence(name, rows):
    values = ORDINARY[name][1:rows]
    large, huge = (winsorize(np.r_[wrong, values][:, None]) for wrong in (1e6, 1e30))
    np.testing.assert_array_equal(large, huge)
    assert large.max() <= values.max() + np.ptp(values * 1.0)


def test_a_patients_rows_count_once():
    patients = np.repeat(np.arange(30), 10)
    heights = np.r_[1720, np.linspace(150, 190, 29)][patients]
    table = np.column_stack([heights, np.where(patients < 4, RNG.random(300), np.nan)])
    clipped = winsorize(table, patients)
    assert clipped[:, 0].max() < 250
    assert np.isnan(clipped[:, 1]).all()


def test_a_robust_scaler_keeps_the_column_and_bounds_the_cell():
    x = np.r_[735, np.nan, ORDINARY["ph"]][:, None]
    scaled = swarm_scaler(x, robust=True, fill_missing=True).transform(x)[:, 0]
    assert [*scaled[:2]] == [8, 0]
    assert scaled[2:].std() == pytest.approx(1, abs=0.06)


@pytest.mark.parametrize(("rows", "wrong"), [(150, 3), (150, 7), (1000, 40)])
def test_mistyped_values_do_not_hide_each_other(rows, wrong):
    column = np.random.default_rng(0).normal(20, 4, rows)
    column[:wrong] *= 100
    assert np.flatnonzero(find_extreme_values(column)).tolist() == list(range(wrong))
