"""No small count follows from a report and its exports."""

from dataclasses import replace

import numpy as np
import pytest

from swarmp2p.adapters.statistics import cohort
from swarmp2p.apps.statistics import suppression
from swarmp2p.apps.statistics.report import render_report
from swarmp2p.apps.statistics.text import format_results
from tests.statistics.reconstruction import Reconstruction, assert_page_and_text_add_nothing
from tests.statistics.report_cases import (
    HEART_MODEL,
    analyze,
    analyze_rare_categories,
    describe,
    read_heart,
    simulate_rare_categories,
)


def recover(table, results):
    files = render_report(results)
    assert_page_and_text_add_nothing(files, format_results(results))
    reconstruction = Reconstruction(table, results, files)
    assert len(reconstruction.targets) > 10
    return [*reconstruction.find_recovered()]


@pytest.fixture(scope="module")
def rare():
    table = simulate_rare_categories(0)
    return table, analyze_rare_categories(table)


def test_no_small_count_of_the_heart_data_can_be_recovered():
    table = read_heart()
    assert recover(table, analyze(table, outcome="ill", regression=HEART_MODEL)) == []


def test_no_small_count_of_rare_categories_can_be_recovered(rare):
    assert recover(*rare) == []


def test_counts_are_recovered_without_complementary_suppression(rare, monkeypatch):
    def hide_small_cells_only(cells, row_totals, column_totals, min_count):
        return np.isnan(cells) | ((cells > 0) & (cells < min_count))

    monkeypatch.setattr(suppression, "choose_hidden_cells", hide_small_cells_only)
    monkeypatch.setattr(
        cohort, "_encode_large_counts", lambda counts, limit: (counts + 1) * ((counts == 0) | (counts >= limit))
    )
    table, results = rare
    results = replace(results, cohort=describe(table, outcome="ill"))
    recovered = Reconstruction(table, results, render_report(results)).find_recovered()
    assert any("site" in where and "used" not in where for where, _ in recovered)


def test_every_hidden_cell_of_a_random_table_could_be_large():
    rng, checked = np.random.default_rng(0), 0
    for _ in range(500):
        cells = rng.choice([0, 1, 4, 9, 10, 15, 60], rng.integers(2, 6, 2)).astype(float)
        if suppression.has_small([*cells.sum(0), *cells.sum(1)], 10):
            continue
        hidden = suppression.choose_hidden_cells(cells, cells.sum(1), cells.sum(0), 10)
        assert not suppression.has_small(cells[~hidden], 10)
        rows, columns = (cells * hidden).sum(1, keepdims=True), (cells * hidden).sum(0, keepdims=True)
        upper, lower = np.minimum(rows, columns), np.maximum(rows + columns - rows.sum(), 0)
        assert ((upper >= 10) & (lower < upper))[hidden].all()
        checked += hidden.any()
    assert checked > 100
