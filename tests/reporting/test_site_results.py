"""Per-site results from signed statements and the chain, and small-count suppression in their public version."""

import json
from dataclasses import replace
from itertools import product
from typing import Any

import pytest

from swarmp2p import ClassificationResults
from swarmp2p.control.audit.report import AuditDiscrepancy
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.metrics import pooled_site_metrics
from swarmp2p.peer.evaluation.signed_results import EvaluationResult, ResultsTable, Statement, format_address_as_hex
from swarmp2p.reporting.site_results import results_by_site
from swarmp2p.reporting.site_tables import build_site_tables
from swarmp2p.reporting.state import DashboardState
from tests.peer.evaluation.made_up import CID, cases
from tests.reporting.told_swarm import SWARM, ToldSwarm, report_of


def board_with(*sites: ClassificationResults, swarm: ToldSwarm = SWARM, **changed: Any) -> DashboardState:
    """Return a dashboard state in which each site has evaluated the best model, unless `changed` overrides that."""
    board = swarm.board()
    best = board.summarize().best.contract_round
    about = {"model": cid_text(swarm.model(best), swarm.manifest.size), "round": best} | changed
    results = [
        EvaluationResult(**about, numbers={"ill": each.scores.cases[1], "loss": 0.3}, scores=each.scores)
        for each in sites
    ]
    board.names = {swarm.address(place): f"site {place}" for place in range(swarm.members)}
    board.statements = [
        Statement(CID, b"", swarm.address(place), 1, ResultsTable(tells="table", results=(each,)))
        for place, each in enumerate(results)
    ]
    return board


def public_rows(board: DashboardState) -> list[dict[str, Any]]:
    (model,) = results_by_site(board, public=True)["models"]
    return [*model["sites"], *model["together"]]


def test_members_see_unsuppressed_results() -> None:
    sites = cases(3, 38), cases(50, 60)
    (model,) = results_by_site(board_with(*sites))["models"]
    assert [row["classes"] for row in (*model["sites"], *model["together"])] == [
        {"0": 3, "1": 38}, {"0": 50, "1": 60}, {"0": 53, "1": 98},
    ]  # fmt: skip
    assert model["sites"][0]["metrics"]["AUC"] == sites[0].scores.estimates()["AUC"]._asdict()
    assert model["sites"][0]["metrics"]["loss"] == {"value": 0.3, "low": None, "high": None}
    (grid,) = build_site_tables(results_by_site(board_with(*sites)), "accuracy")
    assert "41 (0: 3, 1: 38)" in [*grid.lines()][2]


@pytest.mark.parametrize("public", [False, True])
def test_a_pooled_row_names_the_sites_that_have_shared_no_result(public: bool) -> None:
    def name_pooled_row(sites: int) -> str:
        (model,) = results_by_site(board_with(*[cases(50, 60)] * sites), public=public)["models"]
        return model["together"][0]["name"]

    assert [*map(name_pooled_row, (2, 4))] == ["together, without site 2, site 3", "together"]


def test_results_that_do_not_match_the_chain_are_hidden() -> None:
    assert [each["sites"] for each in results_by_site(board_with(cases(20, 20), model=CID))["models"]] == [[]]
    assert results_by_site(board_with(cases(20, 20), round=77))["models"] == []
    assert (
        results_by_site(board_with(cases(20, 20), trained_by=format_address_as_hex(SWARM.address(1))))["models"] == []
    )
    board = board_with(*[cases(20, 20)] * 4, swarm=ToldSwarm(4, 5, stops=True, expels=3))
    board.statements.append(replace(board.statements[0], member=bytes(20)))
    assert [each["name"] for each in results_by_site(board)["statements"]] == ["site 0", "site 1", "site 2"]


def two_errors(small: int, total: int) -> ClassificationResults:
    """Return cases with exactly two errors, whatever the size of the small class."""
    truth = [0] * small + [1] * (total - small)
    return ClassificationResults(truth, [*truth[:-2], 0, 0])


def test_public_rows_are_identical_for_every_small_class_count() -> None:
    seen = {
        json.dumps(public_rows(board_with(two_errors(small, 41), cases(50, 60), cases(12, 70))))
        for small in range(1, 10)
    }
    assert len(seen) == 1
    site, _, _, everybody, others = json.loads(seen.pop())
    assert (site["cases"], site["classes"], [*site["metrics"]]) == (41, {"0": "<10", "1": "≥10"}, ["accuracy", "Brier"])
    assert (everybody["cases"], everybody["classes"], [*everybody["metrics"]]) == (233, {}, ["accuracy", "Brier"])
    assert (others["name"], others["classes"]) == ("together, without site 0, site 3", {"0": 62, "1": 130})


@pytest.mark.integration
def test_no_total_narrows_a_small_count_down() -> None:
    counts_by_total: dict[int, set[int]] = {}
    for small, other in product(range(10), range(1, 31)):
        row, _ = public_rows(board_with(cases(small, other), cases(50, 60)))[:2]
        assert row["classes"] == {"0": "<10", "1": "<10" if other < 10 else "≥10"}
        if isinstance(row["cases"], int):
            counts_by_total.setdefault(row["cases"], set()).add(small)
        else:
            assert (row["cases"], row["metrics"]) == ("<10" if small + other < 10 else "withheld", {})
    assert min(counts_by_total) == 19
    assert all(counts_by_total[total] == {*range(10)} for total in range(19, 31))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("counts", "total"),
    [
        ([(40, 7), (35, 5), (30, 4)], 121),
        ([(40, 7), (35, 8), (2, 1)], "≥90"),  # The exact total would give that of the last site.
        ([(50, 60), (40, 7), (35, 5)], 197),
        ([(40, 9), (35, 9)], None),  # Both sites would have nine events.
        ([(50, 60), (40, 4), (35, 5)], None),  # Subtracting the first site would leave nine events.
    ],
)
def test_small_sites_have_a_pooled_result_if_it_reveals_no_small_count(counts, total) -> None:
    sites = [cases(*each) for each in counts]
    board = board_with(*sites, swarm=ToldSwarm(len(sites), 5, stops=True))
    rows = [row for row in public_rows(board) if row["name"] == "together" and "AUC" in row["metrics"]]
    assert [row["cases"] for row in rows] == [total] * (total is not None)
    for row in rows:
        expected = pooled_site_metrics([site.scores for site in sites])["AUC"].value
        assert (row["metrics"]["AUC"]["value"], {*row["classes"].values()}) == (round(expected, 2), {"≥10"})
        assert f"AUC {expected:.2f}" in report_of(board)["report.html"].partition("</header>")[0]


def test_accuracy_of_a_constant_classifier_is_not_public() -> None:
    always = ClassificationResults([0] * 3 + [1] * 38, [0.9] * 41)
    assert [row["metrics"] for row in public_rows(board_with(always))] == [{}]
    own = board_with(two_errors(3, 41), trained_by=format_address_as_hex(SWARM.address(0)))
    assert [(row["metrics"], row["gain"]) for row in public_rows(own)] == [({}, {})]


def test_metrics_without_counts_are_not_public_if_the_site_has_a_small_class() -> None:
    board = board_with(cases(3, 38))
    (table,) = board.statements
    earlier = EvaluationResult(
        model=cid_text(SWARM.model(3), SWARM.manifest.size), round=3, numbers={"accuracy": 38 / 41}
    )
    board.statements = [replace(table, says=ResultsTable(tells="table", results=(*table.says.results, earlier)))]
    assert [
        each["sites"][0]["metrics"] for each in results_by_site(board, public=True)["models"] if each["round"] == 3
    ] == [{}]


def test_multiclass_results_get_a_per_class_table() -> None:
    found = build_site_tables(results_by_site(board_with(cases(20, 2, 0, 30), cases(5, 5, 5, 5))), "accuracy")
    assert [row[1][0] for row in found[1].rows] == ["20", "2", "0", "30"]


@pytest.mark.integration
def test_a_site_with_a_small_class_has_no_curve() -> None:
    board = board_with(cases(3, 38), cases(50, 60))
    before = report_of(board)
    assert "No learning curve is shown for site 0, which is also excluded from the mean." in before["report.html"]
    for reports in board.past.reports.values():
        reports[SWARM.address(0)].metric = 0.0
    assert report_of(board) == before


def test_small_aggregation_weight_is_suppressed_in_the_members_csv() -> None:
    board = board_with()
    board.past.tally(board.past.head_round).members[SWARM.address(2).hex()].weight = 7
    assert f"{format_address_as_hex(SWARM.address(2))},site,<10," in report_of(board)["members.csv"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("swarm", "said"),
    [
        (ToldSwarm(3, 0), "The swarm is still running"),
        (ToldSwarm(3, 4, stops=True, only_votes=True), "members only voted"),
        (ToldSwarm(20, 40, goes_back=20, expels=10, stops=True), "site, expelled"),
    ],
)
def test_report_renders_for_running_vote_only_and_rolled_back_swarms(swarm: ToldSwarm, said: str) -> None:
    page = report_of(swarm.board(), AuditDiscrepancy(2, "signers", "2", "1"))["report.html"]
    assert said in page
    assert "found a discrepancy in round 2: signers" in page
    assert "No site has shared its test results" in page


@pytest.mark.parametrize("has_counts", [False, True])
def test_a_note_mentions_confidence_intervals_only_if_its_table_has_some(has_counts: bool) -> None:
    by_site = results_by_site(board_with(cases(50, 60)))
    (model,) = by_site["models"]
    (row,) = model["sites"]
    if not has_counts:
        row["metrics"] = {"loss": row["metrics"]["loss"]}
    gain = {"accuracy": row["metrics"]["accuracy"]} if has_counts else {}
    own_model = model | {"trained_by": row["member"], "alone": True, "best": False, "sites": [row | {"gain": gain}]}
    performance, comparison = build_site_tables({"models": [model, own_model]}, "loss")
    assert ("95%" in performance.note) == has_counts
    assert ("interval of the gain" in comparison.note) == has_counts
