"""The cohort analysis equals pandas, keeps the sites' small counts at home, and points out other units and codings."""

import numpy as np
import pandas as pd
import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.statistics.analyses.analysis import run_in_process
from swarmp2p.statistics.analyses.cohort import CohortAnalysis
from tests.statistics.cohort_support import assert_all_groups_equal_pandas
from tests.statistics.report_cases import describe, prepare_sites, read_heart


@pytest.mark.integration
def test_the_heart_data_equal_pandas_and_cause_no_warning():
    assert assert_all_groups_equal_pandas(read_heart(), "ill").warnings == ()


@pytest.mark.integration
def test_quartiles_survive_outliers_skew_and_extreme_scales():
    rng, rows = np.random.default_rng(0), 600
    columns = {
        "outlier": np.r_[rng.normal(5, 1, rows - 1), 1e15],
        "skewed": rng.lognormal(0, 5, rows),
        "tiny": rng.normal(0, 1e-9, rows),
        "year": rng.integers(2010, 2020, rows).astype(float),
        "far": rng.normal(1e9, 1e3, rows),
        "negative": -rng.exponential(3, rows),
        "constant": np.full(rows, 7.5),
        "empty": np.full(rows, np.nan),
        "kind": pd.Categorical.from_codes(rng.integers(-1, 3, rows), ["a", "b", "c"]),
    }
    assert_all_groups_equal_pandas(pd.DataFrame({"site": np.arange(rows) % 3} | columns), "kind")


def test_a_site_withholds_a_small_count_and_its_complement():
    result = describe(read_heart(), outcome="ill")
    assert result.by_site[2].columns["ill"].counts == (None, None)
    summaries = [summary for site in result.by_site.values() for summary in site.columns.values()]
    assert not any(0 < (count or 0) < 10 for summary in summaries for count in (*summary.counts, summary.missing))


@pytest.mark.integration
@pytest.mark.parametrize(("declining", "described"), [((1,), []), ((1, 2), []), ((1, 2, 3), [0])])
def test_no_site_is_described_if_subtraction_would_reveal_a_declining_one(declining, described):
    assert [*describe(read_heart(), declining).by_site] == described


@pytest.mark.integration
@pytest.mark.parametrize(
    ("column", "change", "phrase"),
    [
        ("chol", lambda values: values / 38.67, "times smaller"),
        ("age", lambda values: values * 12, "times larger"),
        ("trestbps", lambda values: values + 1000, "scale"),
        ("chol", lambda values: values.fillna(0), "0 may stand for a missing value"),
        ("sex", lambda values: values.map({"Male": "Female", "Female": "Male"}), "swapped"),
        ("code", lambda values: values + 1, "shifted"),
    ],
)
def test_only_the_site_with_another_unit_or_coding_is_pointed_out(column, change, phrase):
    table = read_heart().assign(code=np.arange(920) % 2.0)[["site", column]]
    table.loc[table.site == 3, column] = np.asarray(change(table.loc[table.site == 3, column]))
    (warning,) = describe(table).warnings
    assert (warning.site, warning.column) == (3, column)
    assert phrase in warning.message

    plan, sites = prepare_sites(table, declining=(3,))
    result = run_in_process(CohortAnalysis(plan), sites)
    assert result.warnings == ()
    assert [CohortAnalysis(plan).compare_site(site, result) for site in sites] == [(), (), (), (warning,)]


def test_a_small_site_refuses_and_unusable_columns_are_named():
    table = read_heart()
    with pytest.raises(ConfigError, match="fewer than 10 complete rows"):
        describe(table[:309])
    with pytest.raises(ConfigError, match="'age' has a value"):
        describe(table.assign(age=np.inf))
    with pytest.raises(ConfigError, match="'note', because it holds free text"):
        describe(table.assign(note=pd.Series(["x"] * 920, dtype=object)), cohort={"columns": ["note"]})
