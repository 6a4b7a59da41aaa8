"""Assertions that compare a cohort analysis with pandas."""

import numpy as np
import pandas as pd
import pytest

from tests.statistics.report_cases import describe


def assert_equals_pandas(result, group, rows):
    assert group.rows == len(rows)
    for column in result.columns:
        summary, values = group.columns[column.definition.name], rows[column.definition.name].dropna()
        assert summary.missing in (len(rows) - len(values), *[None] * (group in result.by_site.values()))
        if column.categories:
            expected = values.value_counts(sort=False).sort_index()
        else:
            expected = pd.cut(values, [-np.inf, *column.edges, np.inf], right=False).value_counts(sort=False)
        if group in result.by_site.values():
            assert all(count in (None, true) for count, true in zip(summary.counts, expected, strict=False))
            if summary.mean is None:
                continue
        else:
            assert summary.counts == tuple(expected)
        if not column.categories and len(values) > 1:
            assert (summary.mean, summary.sd) == pytest.approx((values.mean(), values.std()), rel=1e-9)
            quartiles = np.quantile(values, [0.25, 0.5, 0.75], method="inverted_cdf")
            assert summary.quartiles == pytest.approx(quartiles, rel=5e-4, abs=0)


def assert_all_groups_equal_pandas(table, outcome):
    result = describe(table, outcome=outcome)
    assert_equals_pandas(result, result.overall, table)
    for group, category in zip(result.by_outcome[:-1], table[outcome].cat.categories, strict=True):
        assert_equals_pandas(result, group, table[table[outcome] == category])
    for site, rows in table.groupby("site"):
        assert_equals_pandas(result, result.by_site[site], rows)
    return result
