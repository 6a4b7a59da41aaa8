"""Detailed results in `sites` and the report, and attempts to recover small counts from the report."""

import csv
import json
import re
from dataclasses import replace
from itertools import combinations

import numpy as np
import pytest

from swarmp2p import ClassificationResults, SampleScores
from swarmp2p.control.terms.program_bundle import compute_data_dictionary_bundle_cid
from swarmp2p.dataplane.content.unixfs import cid_text
from swarmp2p.ml.merge.tensors import WeightsWithMetadata, write_weights
from swarmp2p.peer.evaluation import masked_sums
from swarmp2p.peer.evaluation.signed_results import EvaluationResult, ResultsTable, SecureSumContribution, Statement
from swarmp2p.reporting.model_description import ModelDescription
from swarmp2p.reporting.site_results import results_by_site
from swarmp2p.reporting.site_tables import build_site_tables
from tests.peer.evaluation.made_up import CID, KEYS, stated
from tests.reporting.told_swarm import SWARM, report_of


def board_with(*sites):
    board = SWARM.board()
    best = board.summarize().best.contract_round
    about = {"model": cid_text(SWARM.model(best), SWARM.manifest.size), "round": best}
    board.names = {SWARM.address(index): f"site {index}" for index in range(SWARM.members)}
    results = [
        EvaluationResult(**about, numbers=dict(site), scores=getattr(site, "scores", None), details=site.details)
        for site in sites
    ]
    board.statements = [
        Statement(CID, b"", SWARM.address(index), 1, ResultsTable(tells="table", results=(result,)))
        for index, result in enumerate(results)
    ]
    return board


def site(count, seed, scale=1.0):
    rng = np.random.default_rng(seed)
    risks = rng.beta(1.2, 1.8, count)
    groups = {"origin": rng.choice([*"abcd"], count, p=[0.55, 0.3, 0.135, 0.015])}
    return ClassificationResults(rng.random(count) < risks, scale * risks, threshold=0.25, groups=groups)


def details_of(board, **options):
    return results_by_site(board, **options)["models"][0]["details"]


def test_members_see_every_site_and_the_warning():
    by_site = results_by_site(board_with(site(400, 0), site(400, 1, scale=0.5), site(15, 2)))
    tables = {table.title: table for table in build_site_tables(by_site, "accuracy")}
    assert [row[0][0] for row in tables["Decision threshold"].rows] == [
        "site 0",
        "site 1",
        "site 2",
        "together, without site 3",
    ]
    assert re.search(r"too low \(observed/expected [12]\.\d\d\). Test data: site 1\.", tables["Calibration"].note)
    assert "site 0" not in tables["Calibration"].note
    assert [row[1][0] for row in tables["Subgroups: origin"].rows[-4:]] == [*"abcd"]


@pytest.mark.integration
def test_the_report_has_plots_a_checklist_and_a_file_for_each_table():
    files = report_of(board_with(site(400, 0), site(400, 1, scale=0.5)))
    page = files.pop("report.html")
    assert {*re.findall('href="([^#"]+)"', page)} == files.keys()
    assert {"roc.csv", "calibration.csv", "table-calibration.csv", "table-subgroups-origin.csv"} <= files.keys()
    assert '<p class="wrong">The model is badly calibrated' in page
    sections = {row["item"]: row["section"] for row in csv.DictReader(files["tripod.csv"].splitlines())}
    assert (len(sections), sections["15"], sections["9b"]) == (52, "Performance by site", "left to the authors")


def counts_that_follow_from(details, rows):
    """Derive counts by differencing, as a reader could who knows the published figures without any rounding."""
    classes = {row["name"]: row["classes"] for row in rows}
    cuts = {row["name"]: {(0, 0), (row["classes"]["1"], row["classes"]["0"])} for row in rows}

    def to_cut(name, sensitivity, specificity):
        return round((1 - sensitivity) * classes[name]["1"]), round(specificity * classes[name]["0"])

    def metric_cut(row):
        return to_cut(row["name"], *(row["metrics"][key]["value"] for key in ("sensitivity", "specificity")))

    for row in details["calibration"]:
        cuts[row["name"]] |= {to_cut(row["name"], **point) for point in row["roc"]}
        steps = [(point["events"], point["cases"] - point["events"]) for point in row["curve"]]
        cuts[row["name"]] |= {*map(tuple, np.cumsum(steps, axis=0).tolist())} if steps else set()
    at_threshold, at_half = (
        {row["name"]: metric_cut(row) for row in details["threshold"]},
        {row["name"]: metric_cut(row) for row in rows},
    )
    together = rows[-1]["name"]
    for name, known in cuts.items():
        ends, known = {min(known), max(known)}, known | {at_threshold.get(name, (0, 0))}
        for first, second in [
            *combinations(known, 2),
            *((cut, at_half[name]) for cut in known - ends - {at_half[name]}),
        ]:
            yield from np.abs(np.subtract(first, second))
    if together in at_threshold and (hidden := [name for name in classes if name not in at_threshold]):
        rest = 2 * np.array(at_threshold[together]) - np.sum([*at_threshold.values()], axis=0)
        yield from rest
        yield from np.sum([max(cuts[name]) for name in hidden], axis=0) - rest
        yield from np.abs(np.sum([at_half[name] for name in hidden], axis=0) - rest)
    groups = [(row["classes"]["1"], row["classes"]["0"]) for row in details["subgroups"]]
    yield from (count for group in groups for count in group)
    if groups and any(rest := max(cuts[together]) - np.sum(groups, axis=0)):
        yield from rest
    cells = []
    for row in details["subgroups"]:
        if "sensitivity at 0.25" in row["metrics"]:
            right = [
                round(row["metrics"][f"{key} at 0.25"]["value"] * row["classes"][label])
                for key, label in (("sensitivity", "1"), ("specificity", "0"))
            ]
            cells.append([right[0], row["classes"]["1"] - right[0], right[1], row["classes"]["0"] - right[1]])
            yield from cells[-1]
    if cells:
        missed, rejected = at_threshold[together]
        total = [classes[together]["1"] - missed, missed, rejected, classes[together]["0"] - rejected]
        yield from rest if any(rest := total - np.sum(cells, axis=0)) else ()


@pytest.mark.integration
def test_no_small_count_can_be_recovered_by_differencing(monkeypatch):
    for module in ("swarmp2p.ml.detail_summary", "swarmp2p.reporting.site_results"):
        monkeypatch.setattr(f"{module}.PUBLISHED_METRIC_DECIMALS", 12)
    recovered, published = {True: [], False: []}, []
    for seed in range(25):
        board = board_with(*(site(count, 4 * seed + index) for index, count in enumerate((500, 350, 220, 70))))
        for public in recovered:
            model = results_by_site(board, public=public)["models"][0]
            details = dict(model["details"])
            details["subgroups"] = [row for row in details["subgroups"] if row["name"] == "together"]
            recovered[public].append(min(counts_that_follow_from(details, [*model["sites"], *model["together"]])))
        published.append(details_of(board, public=True))
    assert max(recovered[False]) < 10, "The same attempt succeeds on the members' version."
    assert min(recovered[True]) >= 10
    assert all(
        len(item["calibration"][-1]["curve"]) > 4 and len(item["subgroups"]) > 1 and item["threshold"]
        for item in published
    )


@pytest.mark.integration
def test_no_file_of_the_report_depends_on_a_small_count():
    def report(positives, in_rare_group):
        truth = [1] * positives + [0] * (41 - positives)
        small = ClassificationResults(truth, [*truth[:-2], 1, 1], threshold=0.25, groups={"origin": ["a"] * 41})
        large = site(600, 0)
        origin = np.array([*"abcc"])[large.groups["origin"][1]]
        origin[np.flatnonzero(origin == "c")[:in_rare_group]] = "rare"
        return report_of(
            board_with(
                small,
                ClassificationResults(large.y_true, large.probabilities, threshold=0.25, groups={"origin": origin}),
                site(300, 1),
            )
        )

    first = report(2, 1)
    assert first == report(8, 3)
    assert [row["group"] for row in csv.DictReader(first["table-subgroups-origin.csv"].splitlines())] == ["a", "b"]


def test_per_case_scores_of_few_cases_are_left_out_of_every_public_row():
    sites = [
        SampleScores({"Dice": np.linspace(0.5, 0.9, count), "failed": np.arange(count) < 3}) for count in (6, 30, 50)
    ]
    rows = details_of(board_with(*sites), public=True)["case_scores"]
    assert [(row["name"], row["score"], row["cases"]) for row in rows] == [
        ("site 1", "Dice", 30), ("site 2", "Dice", 50), ("together, without site 0, site 3", "Dice", 80),
    ]  # fmt: skip
    assert details_of(board_with(*sites))["case_scores"][3]["cases"] == 86


def board_with_sum(sites, tmp_path):
    board = board_with(site(50, 0))
    (result,) = board.statements[0].says.results
    shares = [
        SecureSumContribution(model=result.model, round=result.round, classes=("0", "1"), nonce=f"{index:032x}")
        for index in range(3)
    ]
    keys = KEYS[:3]
    announced = [
        stated(tmp_path, key, ResultsTable(tells="sums", share=share)) for key, share in zip(keys, shares, strict=True)
    ]
    board.statements = []
    for index, table in enumerate(announced):
        share = masked_sums.mask_site_metric_counts(
            shares[index], sites[index], keys[index], announced[:index] + announced[index + 1 :]
        )
        board.statements.append(replace(table, says=ResultsTable(tells="sums", share=share)))
        board.past.people[table.member] = board.past.people[SWARM.address(index)]
    return board


def test_members_do_not_see_the_small_class_of_a_secure_sum(tmp_path):
    cases = ClassificationResults(np.arange(40) < 3, np.linspace(0.9, 0.1, 40))
    (model,) = results_by_site(board_with_sum([cases] * 3, tmp_path))["models"]
    (row,) = model["together"]
    assert (row["classes"], [*row["metrics"]]) == ({"0": "≥10", "1": "<10"}, ["accuracy", "Brier"])
    assert model["details"]["calibration"] == []


def test_a_secure_sum_gives_calibration_and_an_roc_curve(tmp_path):
    sites = [site(300, seed, scale=0.6) for seed in range(3)]
    board = board_with_sum(sites, tmp_path)
    assert details_of(board) == details_of(board, public=True)
    (row,) = details_of(board, public=True)["calibration"]
    assert row["events"] == sum(cases.y_true.sum() for cases in sites)
    assert row["expected"] == pytest.approx(sum(cases.probabilities[:, 1].sum() for cases in sites), rel=0.005)
    assert (row["name"], "too low" in row["warning"], len(row["roc"]) > 10) == ("sum of 3 sites", True, True)


def test_results_parse_without_details_and_with_keys_of_a_later_release():
    result = board_with(site(60, 0)).statements[0].says.results[0]
    written = json.loads(result.model_dump_json())
    written["details"]["later"] = written["details"]["decision"]["later"] = 1
    assert EvaluationResult.model_validate_json(json.dumps(written)) == result
    written["details"]["decision"]["true_positives"] = -1
    with pytest.raises(ValueError, match="invalid counts"):
        EvaluationResult.model_validate_json(json.dumps(written))
    del written["details"]
    assert EvaluationResult.model_validate_json(json.dumps(written)) == result.model_copy(update={"details": None})


def test_predictors_come_from_the_model_and_only_from_the_agreed_dictionary(tmp_path):
    text = b'label = "ill"\n[[fields]]\nname = "age"\nunit = "years"\n[[fields]]\nname = "ill"\ntype = "boolean"\n'
    (tmp_path / "data.toml").write_bytes(text)
    (model := tmp_path / "content/objects" / bytes(32).hex()).parent.mkdir(parents=True)
    schema = write_weights(WeightsWithMetadata({"w": np.zeros((2, 3), np.float32)}, columns=["age", "dose"]), model)
    manifest = replace(SWARM.manifest, program=compute_data_dictionary_bundle_cid(text), size=schema.size)
    description = ModelDescription.read(manifest, tmp_path, tmp_path, [bytes(32)])
    assert [[text for text, _ in row] for row in description.predictor_table().rows] == [
        ["age", "number", "years", "–"],
        ["dose", "–", "–", "–"],
    ]
    assert "6 values" in description.describe_tensors()
    (tmp_path / "data.toml").write_bytes(text.replace(b"years", b"months"))
    assert ModelDescription.read(manifest, tmp_path, tmp_path, []) == ModelDescription()


@pytest.mark.parametrize("public", [False, True])
def test_the_tables_name_the_class_that_counts_as_the_event(public):
    died = np.arange(200) < 50
    results = ClassificationResults(
        np.where(died, "died", "survived"), np.linspace(0.9, 0.1, 200), classes=["survived", "died"], calibration=True
    )
    performance, *_ = build_site_tables(results_by_site(board_with(results), public=public), "accuracy")
    assert "The second class, 'died', counts as the event" in performance.note
