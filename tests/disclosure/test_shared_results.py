"""What another member can derive from the test results that a site signs, and what remains for the report."""

import json
from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest
from sklearn.linear_model import LogisticRegression

from swarmp2p import ClassificationResults, SampleScores
from swarmp2p.peer.evaluation.redaction import redact_result
from swarmp2p.peer.evaluation.signed_results import EvaluationResult, ResultsTable
from swarmp2p.reporting.site_results import results_by_site, sites_with_rare_test_class
from swarmp2p.reporting.site_tables import build_site_tables
from tests.peer.evaluation.made_up import CID
from tests.reporting.test_detailed_report import board_with, details_of, site

FINE_EDGES = [0.001, 0.002, 0.005, 0.01, 0.02, 0.03, *np.arange(1, 20) / 20, 0.97, 0.98, 0.99, 0.995, 0.998, 0.999]


def exact(cases, **about):
    scores = getattr(cases, "scores", None)
    return EvaluationResult(model=CID, numbers=dict(cases), scores=scores, details=cases.details, **about)


def shared(cases, metric="AUC", **about):
    return redact_result(exact(cases, **about), metric, cases.details.case_scores)


def share(board, indices=None):
    """Let the sites with these indices, or all, share what they would by default."""
    for index in range(len(board.statements)) if indices is None else indices:
        (result,) = board.statements[index].says.results
        text = ResultsTable(tells="table", results=(redact_result(result, "AUC", ()),)).model_dump_json()
        board.statements[index] = replace(board.statements[index], says=ResultsTable.model_validate_json(text))
    return board


def derive_counts(result):
    """Yield the counts by class, bin, decision and subgroup that follow from a result's JSON, also by subtraction."""
    sent = json.loads(result.model_dump_json())
    if sent["scores"] is None:
        return
    cases, details = np.array(sent["scores"]["cases"]), sent["details"]
    yield from cases
    calibration = details["risks"]["calibration"]
    histograms = [
        [details["risks"]["non_events"], details["risks"]["events"]],
        [np.subtract(calibration["cases"], calibration["events"]), calibration["events"]],
    ]
    cuts = {(0, 0)} | {tuple(cut) for each in histograms for cut in np.cumsum(each, axis=1).T}
    cuts |= {cut_of(details["decision"])} if details["decision"] else set()
    at_half = (sent["scores"]["right"][0], cases[1] - sent["scores"]["right"][1])
    for first, second in [*combinations(cuts, 2), *((cut, at_half) for cut in cuts - {(0, 0), tuple(cases), at_half})]:
        yield from np.abs(np.subtract(first, second))
    groups = details["subgroups"]
    yield from (count for group in groups for count in group["scores"]["cases"])
    if groups and (rest := cases - np.sum([group["scores"]["cases"] for group in groups], axis=0)).any():
        yield from rest
    if cells := [cells_of(group["decision"]) for group in groups if group["decision"]]:
        yield from np.ravel(cells)
        rest = cells_of(details["decision"]) - np.sum(cells, axis=0)
        yield from rest if rest.any() else ()


def cut_of(decision):
    return decision["true_negatives"], decision["false_negatives"]


def cells_of(decision):
    return np.array([count for name, count in decision.items() if name != "threshold"])


@pytest.mark.integration
@pytest.mark.parametrize("count", [30, 80, 250, 1500])
def test_no_count_below_ten_follows_from_a_shared_result(count):
    for seed in range(12):
        cases = site(count, seed)
        assert min(derive_counts(exact(cases))) < 10
        assert min(derive_counts(shared(cases)), default=10) >= 10


def test_a_large_site_still_shares_every_kind_of_result():
    result = shared(cases := site(1000, 0))
    assert (result.scores, result.numbers, result.details.decision) == (
        cases.scores,
        dict(cases),
        cases.details.decision,
    )
    assert [(item.group, item.decision is not None) for item in result.details.subgroups] == [("a", True), ("b", True)]
    assert np.count_nonzero(result.details.risks.events) > 10


def with_events(events, total=120):
    """Return cases in which the model ranks all events first, and makes two errors, however many events there are."""
    truth = np.arange(total) < events
    return ClassificationResults(truth, np.where(truth, 0.95, np.where(np.arange(total) >= total - 2, 0.9, 0.05)))


def test_a_result_does_not_depend_on_the_size_of_a_small_class():
    (text,) = {shared(with_events(events)).model_dump_json() for events in range(1, 10)}
    assert json.loads(text)["numbers"] == {"accuracy": 0.98, "Brier": 0.02, "loss": 0.09, "AUC": 1.0}
    assert shared(with_events(10)).scores.cases == (110, 10)


@pytest.mark.parametrize(("total", "auc"), [(20, None), (21, 0.9), (100, 0.95), (101, 0.97)])
def test_the_auc_of_a_small_class_has_fewer_steps_than_there_are_pairs(total, auc):
    risks = np.linspace(0, 0.4, total)
    cases = ClassificationResults(np.isin(np.arange(total), [total - 2, total - 6 + (total < 50)]), risks)
    # The model never predicts the event, so its accuracy would be the share of the other class.
    assert shared(cases).numbers == ({"AUC": auc} if auc else {})


def test_a_local_model_gives_only_the_auc_of_a_small_class():
    assert shared(with_events(3), trained_by="0x" + "ab" * 20).numbers == {"AUC": 1.0}


def test_a_score_of_few_cases_or_few_hits_gives_no_count():
    result = shared(
        SampleScores({"Dice": [0.5, 0.7, 0.9], "failed": np.arange(40) < 9, "seen": np.arange(40) < 10}), "Dice"
    )
    assert result.numbers == pytest.approx({"Dice": 0.7, "seen": 0.25})
    assert ([score.name for score in result.details.case_scores], result.is_redacted) == (["seen"], True)


def test_members_and_the_report_see_that_a_site_withholds_its_counts():
    board = share(board_with(with_events(4), site(300, 0), site(300, 1)))
    table = build_site_tables(results_by_site(board), "accuracy")[0]
    assert [(row[0][0], row[1][0]) for row in table.rows] == [
        ("site 0", "withheld"), ("site 1", "300"), ("site 2", "300"), ("together, without site 0, site 3", "600"),
    ]  # fmt: skip
    assert sites_with_rare_test_class(board) == {board.statements[0].member}
    assert [*results_by_site(board, public=True)["models"][0]["sites"][0]["metrics"]] == ["accuracy", "Brier"]


@pytest.mark.parametrize("indices", [(0, 1, 2), (1,)], ids=["default", "two sites share exact counts"])
def test_merged_bins_give_the_calibration_and_true_points_of_the_roc_curve(indices):
    sites = [site(count, seed, scale=0.8) for seed, count in enumerate((900, 600, 400))]
    truth = np.concatenate([cases.y_true for cases in sites]) == 1
    risks = np.concatenate([cases.probabilities[:, 1] for cases in sites])
    board = share(board_with(*sites), indices)
    row = details_of(board)["calibration"][-1]
    assert (row["cases"], row["events"], row["expected"]) == (1900, truth.sum(), pytest.approx(risks.sum(), abs=0.1))
    pooled = LogisticRegression(alpha=1e-9).fit(np.log(risks / (1 - risks))[:, None], truth)
    assert row["metrics"]["calibration slope"]["value"] == pytest.approx(pooled.coef_[0, 0], abs=0.03)
    true_points = [((risks[truth] >= edge).mean(), (risks[~truth] < edge).mean()) for edge in (0, *FINE_EDGES, 1)]
    assert len(row["roc"]) > 5
    for point in row["roc"]:
        assert np.abs(np.subtract(true_points, [*point.values()])).sum(axis=1).min() < 1e-9
    curve = details_of(board, public=True)["calibration"][-1]["curve"]
    assert len(curve) > 4
    assert min(min(point["events"], point["cases"] - point["events"]) for point in curve) >= 10


def test_a_subgroup_names_the_site_that_has_left_it_out():
    rows = details_of(share(board_with(site(6000, 0), site(6000, 1), site(1000, 0))), public=True)["subgroups"]
    assert [row["name"] for row in rows] == [
        *["together, without site 3"] * 2,
        *["together, without site 2, site 3"] * 2,
    ]


@pytest.mark.parametrize("merged", [{"edges": [3], "slope": None}, {"edges": [0, 32], "slope": [1.0, 0.0]}])
def test_invalid_merged_bins_are_refused(merged):
    sent = json.loads(shared(site(300, 0)).model_dump_json())
    sent["details"]["risks"]["merged"] = merged
    with pytest.raises(ValueError, match="the risk distribution has"):
        EvaluationResult.model_validate_json(json.dumps(sent))
