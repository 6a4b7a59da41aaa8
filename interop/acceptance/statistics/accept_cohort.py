"""The cohort table of four sites equals pandas on the pooled rows of public data sets."""

import numpy as np
import pytest
from sklearn.datasets import load_breast_cancer, load_wine
from statsmodels.datasets import anes96, randhie

from tests.statistics.cohort_support import assert_all_groups_equal_pandas
from tests.statistics.report_cases import read_heart

DATA_SETS = {
    "heart": (read_heart, "ill"),
    "breast cancer": (lambda: load_breast_cancer(as_frame=True).frame, "target"),
    "wine": (lambda: load_wine(as_frame=True).frame, "target"),
    "election study": (lambda: anes96.load_pandas().data, "vote"),
    "health insurance": (lambda: randhie.load_pandas().data, "idp"),
}


@pytest.mark.parametrize("name", DATA_SETS)
def test_the_cohort_table_equals_pandas(name):
    load, outcome = DATA_SETS[name]
    table = load()
    table[outcome] = table[outcome].astype(str).astype("category")
    if "site" not in table:
        table["site"] = np.random.default_rng(0).choice(4, len(table), p=[0.4, 0.3, 0.15, 0.15])
    warned = {warning.column for warning in assert_all_groups_equal_pandas(table, outcome).warnings}
    # Two logarithms of payments are coded as 0 where there is no payment, which looks like a code for a missing value.
    assert warned == ({"lpi", "fmde"} if name == "health insurance" else set())
