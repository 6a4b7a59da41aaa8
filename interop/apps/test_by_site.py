"""Cross-site evaluation and its report, with four hospitals and an observer as processes (examples/by_site)."""

import base64
import csv
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from interop.support.browser import needs_chromium, open_browser
from interop.support.cli_runner import run_in_process
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file, parse_cid
from swarmp2p.reporting.server import run_dashboard_process
from swarmp2p.testing.local_swarm import LocalSwarm

pytestmark = needs_chromium

MARKUP = "<script>document.title = 'run'</script><img src=x>"


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalSwarm]:
    from examples.by_site.__main__ import run_study

    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(Path(__file__).parents[2])
        with run_study(tmp_path_factory.mktemp("study"), f"Recognise heart disease. {MARKUP}") as done:
            yield done


def call(swarm: LocalSwarm, member: str, name: str, *more: Any) -> str:
    return run_in_process(swarm.folder, *name.split(), swarm.manifest, *more, "--home", swarm.home(member))


@pytest.fixture(scope="module")
def by_site(swarm: LocalSwarm) -> dict[str, Any]:
    return json.loads(call(swarm, "statistician", "rounds", "--json"))["by_site"]


def evaluate_centrally(swarm: LocalSwarm, model: dict[str, Any]) -> dict[str, Any]:
    """Evaluate a model directly on each hospital's patients, without the swarm."""
    from examples.by_site.__main__ import HOSPITALS
    from examples.by_site.hospital import learner

    if model["alone"]:
        file = swarm.home(model["name"].partition(",")[0]) / "alone.safetensors"
    else:
        files = (path for path in (swarm.home("Cleveland") / "content").rglob(f"*{parse_cid(model['model']).hex()}*"))
        file = next(path for path in files if path.is_file() and hash_file(path).digest == parse_cid(model["model"]))
    found = {}
    for name in HOSPITALS:
        one = learner(name)
        one.set_weights(load_file(file))
        found[name] = one.evaluate()
    return found


def reference_metrics(truth: Any, ill: Any) -> dict[str, tuple[float, ...]]:
    """Return the metrics according to scikit-learn, with confidence intervals where SciPy provides them."""
    from scipy.stats import binomtest
    from sklearn import metrics

    def share(hits: Any) -> tuple[float, ...]:
        return hits.mean(), *binomtest(int(hits.sum()), len(hits)).proportion_ci(method="wilson")

    right = (ill > 0.5) == truth
    return {
        "accuracy": share(right), "sensitivity": share(right[truth == 1]), "specificity": share(right[truth == 0]),
        "AUC": (metrics.roc_auc_score(truth, ill),), "Brier": (metrics.brier_score_loss(truth, ill),),
        "balanced accuracy": (metrics.balanced_accuracy_score(truth, ill > 0.5),),
    }  # fmt: skip


def check_row(row: dict[str, Any], expected: dict[str, tuple[float, ...]], truth: Any) -> None:
    assert row["classes"] == {"healthy": sum(truth == 0), "ill": sum(truth == 1)}
    for name, figures in expected.items():
        value, low, high = (row["metrics"][name][part] for part in ("value", "low", "high"))
        assert (value, low, high)[: len(figures)] == pytest.approx(figures, abs=1e-9), (row["name"], name)
        assert low <= value <= high
        assert high - low > 0.02


def test_cross_site_metrics_match_central_evaluation(swarm: LocalSwarm, by_site: dict[str, Any]) -> None:
    assert {8, 9, 10} <= {each["round"] for each in by_site["models"]}
    compared = [each for each in by_site["models"] if each["best"] or each["alone"] or each["round"] == 10]
    assert sum(each["alone"] for each in compared) == 4
    for model in compared:
        cases = evaluate_centrally(swarm, model)
        assert [row["name"] for row in model["sites"]] == [*cases]
        for row, own in zip(model["sites"], cases.values(), strict=True):
            check_row(row, reference_metrics(own.y_true, own.probabilities[:, 1]), own.y_true)
        truth, ill, site = np.concatenate(
            [
                [own.y_true, own.probabilities[:, 1], np.full(len(own.y_true), place)]
                for place, own in enumerate(cases.values())
            ],
            1,
        )
        pairs = (site[:, None] == site) & (truth[:, None] > truth)
        within = ((ill[:, None] > ill) + (ill[:, None] == ill) / 2)[pairs].mean()
        check_row(model["together"][0], reference_metrics(truth, ill) | {"AUC": (within,)}, truth)


def test_member_and_observer_hold_the_same_signed_statements(swarm: LocalSwarm, by_site: dict[str, Any]) -> None:
    assert json.loads(call(swarm, "Switzerland", "sites", "--json")) == by_site
    assert [each["final"] for each in by_site["statements"]] == [True] * 4
    for each in by_site["statements"]:
        hashed = hash_file(next(swarm.home("statistician").glob(f"sites/*/{each['cid']}.json")))
        assert cid_text(hashed.digest, hashed.size) == each["cid"]


def test_observer_receives_predictions_only_from_consenting_sites(swarm: LocalSwarm, by_site: dict[str, Any]) -> None:
    rows = [*csv.DictReader((swarm.folder / "predictions.csv").read_text().splitlines())]
    assert {row["site"] for row in rows} == {"Cleveland", "Hungary"}
    for model in (each for each in by_site["models"] if each["best"] or each["alone"]):
        for name, own in [*evaluate_centrally(swarm, model).items()][:2]:
            told = [row for row in rows if (row["site"], row["cid"]) == (name, model["model"])]
            assert [(int(row["row"]), row["truth"] == "ill") for row in told] == [
                *zip(own.rows, own.y_true, strict=True)
            ]
            assert [float(row["probability ill"]) for row in told] == pytest.approx(own.probabilities[:, 1], abs=1e-12)

    (request,) = json.loads(call(swarm, "Hungary", "cases list", "--json"))
    assert len(request["answered_by"]) == 1, "it has its own answer, and not Cleveland's"
    for words, said in ((["read"], "does not list you as a recipient"), (["give"], "Aborted.")):
        command = ["cases", *words, swarm.manifest, request["request"], "--home", swarm.home("Switzerland")]
        done = subprocess.run(
            [sys.executable, "-m", "swarmp2p", *command], input="n\n", capture_output=True, text=True, check=False
        )
        assert done.returncode != 0
        assert said in done.stderr
    assert not any(b'"answer"' in path.read_bytes() for path in swarm.home("Switzerland").glob("sites/*/*.json"))


def test_report_hides_sensitive_values_escapes_markup_and_matches_its_csv_files(
    swarm: LocalSwarm, by_site: dict[str, Any], tmp_path: Path
) -> None:
    names = tmp_path / "names.toml"
    names.write_text(swarm.manifest.with_suffix(".names.toml").read_text().replace("Hungary", MARKUP))
    (tmp_path / "report").mkdir()
    (tmp_path / "report/report.html").write_text('<a href="table-outdated.csv"> Made by swarmp2p.')
    (tmp_path / "report/table-outdated.csv").touch()
    call(swarm, "statistician", "report", "--out", tmp_path / "report", "--names", names)
    files = {path.name: path.read_text() for path in (tmp_path / "report").iterdir()}
    swiss = [row for row in csv.DictReader(files["sites.csv"].splitlines()) if row["site"] == "Switzerland"]
    assert {row["value"] for row in swiss if row["figure"].startswith("cases")} == {"41", "<10", "≥10"}
    assert {row["figure"] for row in swiss if not row["figure"].startswith("cases")} <= {"accuracy", "Brier"}
    assert "Switzerland" not in files["rounds.csv"]
    assert "Cleveland" in files["table-calibration.csv"]
    assert {"roc.csv", "calibration.csv", "table-predictors.csv"} <= files.keys()
    said = [
        row["probability ill"][:8]
        for row in csv.DictReader((swarm.folder / "predictions.csv").read_text().splitlines())
    ]
    assert not any(each in text for each in said for name, text in files.items() if name != "report.html")
    assert swarm.rpc not in "".join(files.values())

    with open_browser() as browser:
        browser.open((tmp_path / "report" / "report.html").as_uri())
        assert browser.run("return [document.title, document.querySelectorAll('script, img').length]") == [
            "Heart disease",
            0,
        ]
        assert MARKUP in browser.text(".purpose")
        assert MARKUP in browser.text(".grid")
        assert MARKUP in browser.run("return document.querySelector('svg').textContent")
        assert {*browser.run("return [...document.links].map((each) => each.getAttribute('href'))")} == files.keys() - {
            "report.html"
        }
        behind = {float(each) for each in re.findall(r"(?<=,)-?\d+(?:\.\d+)?(?=,)", files["sites.csv"])} | {10.0}
        cells = browser.run("return [...document.querySelectorAll('.grid td')].map((each) => each.innerText).join(' ')")
        shown = {float(each) for each in re.findall(r"-?\d+(?:\.\d+)?", cells.replace("−", "-"))}
        assert len(shown) > 50
        assert shown <= behind
        for width in (400, 1600):
            browser.look(width)
            assert browser.run("return document.documentElement.scrollWidth") == width
            browser.picture(tmp_path / f"{width}.png")
        (tmp_path / "report.pdf").write_bytes(pdf := base64.b64decode(browser.devtools("Page.printToPDF")["data"]))
        assert 2 <= len(re.findall(rb"/Type /Page\b", pdf)) <= 10
        assert browser.complaints() == []


def test_dashboard_shows_the_cross_site_table(swarm: LocalSwarm) -> None:
    with run_dashboard_process(swarm.manifest, swarm.home("Hungary")) as url, open_browser() as browser:
        browser.look(400)
        browser.open(url)
        browser.until(lambda: "Cross-site evaluation" in browser.text("#sites"))
        assert "healthy: 3, ill: 38" in browser.text("#sites")
        assert browser.run("return document.documentElement.scrollWidth") == 400
        assert browser.complaints() == []
