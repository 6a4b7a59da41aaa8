"""A publishable report prints no count of a few patients, and accounts for every row."""

import re

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmp2p.statistics.report.content import Plot, Table
from swarmp2p.statistics.report.disclosure import Disclosure
from swarmp2p.statistics.report.publication import prepare_publication
from swarmp2p.statistics.report.report import render_report
from swarmp2p.statistics.report.text import format_results
from tests.statistics.model_sites import simulate_patients
from tests.statistics.report_cases import HEART_MODEL, analyze, read_heart, simulate_rare_categories
from tests.statistics.report_outputs import assert_page_and_text_add_nothing, list_numbers_in_prose

SEEDED = settings(database=None)
NOT_COUNTS = re.compile("degrees of freedom|df|coefficient|standard error|item|median of .*")


def list_counts(publication):
    """Yield every integer that a table or figure holds, unless it is known to be something else than a count."""
    for block in (block for blocks in publication.results.values() for block in blocks):
        if isinstance(block, Table):
            labels = block.label_columns + (block.name == "histograms")
            cells = (cell for row in block.rows for cell in [*zip(block.head, row, strict=True)][labels:])
            found = (re.fullmatch(r"(\d+)( \(\d+%\))?", text) for head, text in cells if not NOT_COUNTS.fullmatch(head))
            yield from (int(match[1]) for match in found if match)
            values = (value for record in block.tidy for key, value in record.items() if not NOT_COUNTS.fullmatch(key))
            yield from (value for value in values if isinstance(value, int | np.integer))
        elif isinstance(block, Plot):
            yield from (count for own in block.at_risk.values() for count in own.values() if count)
            yield from (bar[1] for bars in block.series.values() for bar in bars if block.kind == "histogram")


@pytest.mark.integration
@settings(SEEDED, max_examples=12)
@given(
    seed=st.integers(0, 2**16),
    patients=st.integers(150, 400),
    min_count=st.sampled_from([3, 7, 10, 11, 16]),
    gaps=st.fixed_dictionaries(dict.fromkeys(["age", "stage", "ill", "time"], st.integers(0, 14))),
    repeats=st.sampled_from(["refuse", "first", "cluster"]),
    by=st.sampled_from(["stage", "ill"]),
)
def test_no_count_is_below_the_minimum_and_every_row_is_accounted_for(seed, patients, min_count, gaps, repeats, by):
    rng = np.random.default_rng(seed)
    table = simulate_rare_categories(seed, patients, 0).assign(patient=range(patients), site=np.arange(patients) % 3)
    table = table.loc[table.index.repeat(1 if repeats == "refuse" else rng.integers(1, 4, patients))].reset_index(
        drop=True
    )
    for column, count in gaps.items():
        table.loc[rng.choice(len(table), count), column] = np.nan
    results = analyze(
        table,
        outcome="ill",
        min_count=min_count,
        repeated_patients=repeats,
        cohort={"by": by},
        regression={
            "family": "logistic",
            "formula": "age + smoker",
            "subgroups": ["stage"],
            "leave_one_site_out": True,
        },
        survival={"time": "time", "event": "event", "interval": 1, "horizon": 12, "groups": by, "formula": "age"},
    )
    counts = [*list_counts(prepare_publication(results))]
    assert len(counts) > 100
    assert [count for count in counts if count % 5 or 0 < count < min_count] == []
    assert any(0 < count < 10 for count in list_counts(prepare_publication(results, exact=True)))

    first = table.drop_duplicates("patient")
    modeled = table if repeats == "cluster" else first
    for result, rows in (
        (results.cohort, first),
        (results.survival, first.dropna(subset=["time", by])),
        (results.regression, modeled.dropna(subset=["ill", "age"])),
        (results.survival.cox, modeled.dropna(subset=["time", "age"])),
    ):
        read, excluded, analyzed = result.flow
        assert (read, analyzed) == ((len(table), patients), (len(rows), rows.patient.nunique()))
        assert read.rows == analyzed.rows + sum(count.rows for count in excluded.values())


@pytest.mark.integration
def test_the_page_the_text_and_the_prose_add_no_number_to_the_tables_of_the_heart_data():
    results = analyze(read_heart(), outcome="ill", regression=HEART_MODEL)
    files, text = render_report(results), format_results(results)
    assert_page_and_text_add_nothing(files, text)
    assert list_numbers_in_prose(files, text) <= {"0", "0.5", "1", "4", "5", "9", "10", "95"}
    assert [count for count in list_counts(prepare_publication(results)) if count % 5 or 0 < count < 10] == []


@SEEDED
@given(st.lists(st.integers(0, 12), max_size=60), st.integers(3, 15))
def test_merged_bins_reach_the_minimum_and_cannot_be_split(counts, minimum):
    runs = [counts[run] for run in Disclosure(minimum).merge_bins(counts)]
    assert sum(map(sum, runs)) == (sum(counts) if sum(counts) >= minimum else 0)
    for run in runs:
        assert sum(run) >= minimum
        assert all(min(sum(run[:cut]), sum(run[cut:])) < minimum for cut in range(len(run)))


def test_many_rows_of_a_few_patients_are_redacted():
    table = simulate_patients().assign(patient=range(600), implant=np.arange(600) < 8)
    table.loc[8, "age"] = np.nan
    table = table.loc[table.index.repeat(np.where(table.index < 9, 20, 1))]
    model = {"family": "logistic", "formula": "age + implant"}
    text = " ".join(
        format_results(
            analyze(table, outcome="ill", cohort=None, repeated_patients="cluster", regression=model)
        ).split()
    )
    assert "excluded: missing age * * " in text
    assert "patients 750 * " in text
    assert "implant: yes vs no * * * * " in text


def test_a_coefficient_is_redacted_if_it_compares_a_cell_of_an_interaction_with_few_events():
    table = simulate_patients()
    cell = table.index[(table.stage == "III") & ~table.smoker]
    table.loc[cell, "ill"] = np.arange(len(cell)) < 4
    model = analyze(
        table, outcome="ill", cohort=None, regression={"family": "logistic", "formula": "stage * smoker"}
    ).regression
    redacted = {str(each.term): each.support for each in model.coefficients if each.support < 10}
    assert redacted == {"stage=III vs I": 4, "stage=III vs I × smoker=yes vs no": 4}


@pytest.mark.integration
@pytest.mark.parametrize("ridge", [0.0, 5.0])
@pytest.mark.parametrize(("family", "outcome"), [("logistic", "ill"), ("linear", "pressure"), ("poisson", "visits")])
def test_only_the_rare_numeric_indicator_is_redacted_without_a_cohort_table(family, outcome, ridge):
    table = simulate_patients().astype({"smoker": float}).assign(implant=(np.arange(600) % 70 == 1) * 1.0)
    shared = {"predictors": ["age", "smoker", "implant"], "ridge": ridge}
    survival = {"time": "time", "event": "event", "interval": 1, "horizon": 12, **shared}
    results = analyze(table, outcome=outcome, cohort=None, regression={"family": family, **shared}, survival=survival)
    events = (table.event & (table.time <= 12)).groupby(table.smoker).sum()
    assert 10 <= results.survival.cox.two_valued["smoker"] <= events.min()
    assert results.regression.two_valued["smoker"] <= (
        pd.crosstab(table.smoker, table.ill if family == "logistic" else 0).min(axis=None)
    )
    lines = [line.split() for line in format_results(results).splitlines() if ", per unit" in line]
    assert [line[0] for line in lines if "*" in line] == ["implant,"] * 2


def test_a_linear_model_does_not_give_the_count_of_a_rare_binary_outcome():
    table = simulate_patients().assign(ill=(np.arange(600) < 5) * 1.0)
    assert "regression_coefficients.csv" not in render_report(
        analyze(table, outcome="ill", cohort=None, regression={"family": "linear", "predictors": ["age"]})
    )
