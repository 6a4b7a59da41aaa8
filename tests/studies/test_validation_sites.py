"""What a validation site approves and sends, and what a report publishes of it."""

import time
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import trio

from swarmp2p import ClassificationResults
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.reporting.external_validation import ExternalValidation, build_validation_tables
from swarmp2p.studies.commands import present_review
from swarmp2p.studies.documents import Evaluation, PlannedRun, parse_document
from swarmp2p.studies.results.run_results import _read_validation
from swarmp2p.studies.runs import collection
from swarmp2p.studies.store import DocumentStore
from tests.studies.site_folders import IDS, KEYS, MASKED, make_sites, proposal, receive, settings, signed

ARCHIVE = Path(__file__).parents[2] / "interop/released/validation_study/1"
BEST = "ab" * 32


def study_at(site, **changes):
    terms = {"3": settings(3, rule=MASKED)}
    return receive(DocumentStore(site), proposal(*KEYS, validation_sites=(IDS["west"],), terms=terms, **changes))


@pytest.fixture
def sites(tmp_path):
    return make_sites(tmp_path, KEYS)


@pytest.fixture
def evaluate(sites, monkeypatch):
    def evaluate_at_west(events=40, subgroups=None, metrics=None, **changes):
        (run,) = study_at(sites["west"], **changes).runs
        run.directory.mkdir(parents=True)
        (run.directory / "best_model.safetensors").write_bytes(b"model")
        cases = ClassificationResults(
            np.arange(200) >= 200 - events, np.linspace(0, 1, 200), calibration=True, groups=subgroups
        )
        monkeypatch.setattr(collection, "evaluate_model", lambda *_: metrics or cases)
        blank = Evaluation(study=run.study.id, run=0, model=BEST, metric=None)
        return run, run.study.store.publish(collection._measure(run, blank)).body.result

    return evaluate_at_west


def test_each_review_describes_its_own_sites_role(sites):
    west, north = (
        present_review(study_at(sites[name]), ApprovalPrompter(str, str))[0].text for name in ("west", "north")
    )
    for text in ("weights after local training", "only as part of a sum"):
        assert (text in north, text in west) == (True, False)
    assert "unless a count is below ten" in west
    assert "validation only" in north


def test_tell_numbers_sends_no_counts(evaluate):
    _, result = evaluate(tell="numbers")
    assert (result.numbers["accuracy"], result.scores, result.details) == (0.7, None, None)


def test_metrics_beyond_the_limit_are_left_out(evaluate):
    _, result = evaluate(metrics={"accuracy": 0.5} | {f"Dice {index}": 1.0 for index in range(104)})
    assert (len(result.numbers), result.numbers["accuracy"]) == (100, 0.5)


@pytest.mark.integration
def test_oversized_details_are_left_out_with_a_warning(evaluate, caplog):
    _, result = evaluate(subgroups={name * 40: np.arange(200) % 50 for name in "abcdefgh"}, tell="exact")
    assert (result.scores.cases, result.details) == ((160, 40), None)
    assert "details are not sent" in caplog.text


def test_a_result_for_another_model_is_not_reported(evaluate):
    run, result = evaluate()
    names = run.study.store.names()
    assert _read_validation(run, BEST, names) == (ExternalValidation({"west": result}), [])
    validation, (note,) = _read_validation(run, "cd" * 32, names)
    assert not validation.results
    assert "not the best one" in note


@pytest.mark.parametrize("tell", ["numbers", "table"])
def test_a_small_class_stays_at_a_validation_site(evaluate, tell):
    run, result = evaluate(events=7, tell=tell)
    assert (result.scores, result.details, result.numbers["accuracy"]) == (None, None, 0.54)
    assert [evaluation.metric for evaluation in run.evaluations.values()] == [0.54]
    assert "sensitivity" not in result.numbers


def test_the_public_report_withholds_a_small_count(evaluate):
    validation = ExternalValidation({"west": evaluate(events=7, tell="exact")[1]})
    (table,) = build_validation_tables(validation.as_json("accuracy", public=True))
    assert table.rows[0][1] == ("200", "0: ≥10, 1: <10")
    assert "sensitivity" not in table.head


def test_other_studies_keep_the_keys_that_earlier_releases_accept(sites):
    assert b"validation_sites" not in signed(sites["north"], proposal())
    assert b"result" not in signed(sites["north"], Evaluation(study=BEST, run=0, model=BEST, metric=1))


def test_archived_documents_stay_readable():
    consortium = parse_manifest((ARCHIVE / "swarm.toml").read_text()).digest.hex()
    roster, study, evaluation = (
        parse_document((ARCHIVE / f"{kind}.json").read_bytes(), consortium)
        for kind in ("roster", "study", "evaluation")
    )
    assert [roster.body.sites[site] for site in study.body.evaluating_sites(0)] == ["west"]
    assert evaluation.body.result.scores.cases == (24, 56)


@pytest.mark.parametrize(("days", "is_measured"), [(0, False), (2, True), (4, False)])
def test_a_model_is_evaluated_only_within_the_approved_dates(sites, days, is_measured, monkeypatch):
    now = int(time.time())
    (run,) = study_at(
        sites["west"], runs=[PlannedRun(label="main", not_before=now + 86400)], expires=now + 3 * 86400
    ).runs
    monkeypatch.setattr(time, "time", lambda: now + days * 86400)
    monkeypatch.setattr(collection, "objection_to_computing", lambda study: "")
    monkeypatch.setattr(collection, "_measure", lambda run, blank: blank.model_copy(update={"metric": 1.0}))
    sent = []
    context = SimpleNamespace(publish=sent.append, report=print)
    trio.run(collection._evaluate_best_model, context, run, SimpleNamespace(best=bytes(32)))
    assert [bool(evaluation.metric) for evaluation in sent] == [is_measured]
