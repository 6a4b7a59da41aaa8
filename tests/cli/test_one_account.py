"""`status`, `export`, the dashboard and the report state the same facts as `Result`, also after a handover."""

import csv
import json
import os
import re
import shutil
from dataclasses import asdict

import numpy as np
import pytest

from swarmp2p import load_weights
from swarmp2p.cli.dashboard_state import load_dashboard_state
from swarmp2p.common.state_files import save_command_state
from swarmp2p.peer.hosting import experiments
from swarmp2p.reporting.view_model import build_models_page, build_swarm_overview
from tests.cli.in_process import swarmp2p
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes

pytestmark = [pytest.mark.integration, real_peers]

BEST_ROUND = 2


class Counter:
    """Each round adds 1 to the model. The loss is lowest after `BEST_ROUND` merges."""

    def __init__(self, weight):
        self.weight = weight
        self.rounds = np.zeros(4)

    def train(self, interval):
        self.rounds = self.rounds + 1

    def evaluate(self):
        return 10 + abs(BEST_ROUND - float(self.rounds[0]))

    def get_weights(self):
        return {"rounds": self.rounds}

    def set_weights(self, weights):
        self.rounds = np.array(weights["rounds"])


_trained = {}


@pytest.fixture
def continued(tmp_path, tmp_path_factory):
    """Return a copy of a member's home after 4 rounds and 2 more under a second contract, and that member's result."""
    if not _trained:
        homes = Homes(tmp_path_factory.mktemp("continued"))
        for rounds in (4, 6):
            with homes:
                founder = homes.create(Counter(30), members=2, rounds=rounds, metric="loss")
                south = homes.join("south", Counter(90), founder.ticket("south"))
                result = south.run()
                founder.run()
        _trained.update(home=homes.folder / "south", result=result)
    return shutil.copytree(_trained["home"], tmp_path / "south"), _trained["result"]


@pytest.fixture
def run(tmp_path, capsys):
    def run(*arguments):
        capsys.readouterr()
        assert swarmp2p(tmp_path, *arguments, "--home", "south") == 0, capsys.readouterr().err
        output = capsys.readouterr().out
        return json.loads(output) if "--json" in arguments else output

    return run


def count_exported_rounds(tmp_path):
    return round(load_weights(tmp_path / "model.safetensors")["rounds"][0])


def test_the_commands_agree_with_the_result(continued, run, tmp_path):
    home, result = continued
    assert (home / "experiments/default.1").is_dir()
    assert (result.total_rounds, result.head_round, result.best_round) == (6, 6, BEST_ROUND)
    contributions = [asdict(each) for each in result.contributions]
    assert [each["merges"] for each in contributions] == [6, 6]

    status = run("status", "--json")
    assert (status["total_rounds"], status["head_round"], status["best_round"]) == (6, 6, BEST_ROUND)
    assert (status["head"], status["best"], status["is_best_judged"]) == (str(result.head), str(result.best), True)
    assert status["contributions"] == contributions
    assert status["merged_rounds"] == 2, "a released key stays the contract's"
    assert f"round 6, stopped; 6 rounds merged\nlatest model {result.head} (round 6)" in run("status")

    latest = run("export", "--latest", "--json")
    assert (latest["cid"], latest["training_round"], latest["round"]) == (str(result.head), 6, 2)
    assert latest["contributions"] == contributions
    best = run("export", "--json")
    assert (best["cid"], best["training_round"], best["round"]) == (str(result.best), BEST_ROUND, 0)
    assert (best["final"], best["missing"], best["is_best_judged"]) == (True, None, True)
    assert [each["merges"] for each in best["contributions"]] == [BEST_ROUND] * 2
    assert count_exported_rounds(tmp_path) == BEST_ROUND

    table = run("rounds")
    assert re.findall(r"^ +(\d+) +(\d+) ", table, re.MULTILINE) == [("5", "1"), ("6", "2")]
    assert f"round {BEST_ROUND}, CID {result.best}" in table


def test_the_dashboard_and_the_report_agree_with_the_result(continued, run, tmp_path):
    home, result = continued
    state = load_dashboard_state(home / "swarm.toml", home, offline=True)
    page = build_swarm_overview(state)
    assert (page["total_rounds"], page["max_total_rounds"], page["head_round"], page["best_round"]) == (
        6,
        6,
        6,
        BEST_ROUND,
    )
    assert (page["head"]["cid"], page["best"]["cid"], page["is_best_judged"]) == (
        str(result.head),
        str(result.best),
        True,
    )
    assert {each["id"]: (each["merged"], each["shares"]) for each in page["members"]} == {
        each.address: (each.merges, each.describe_shares()) for each in result.contributions
    }
    models = [(row["training_round"], row["round"], row["best"]) for row in build_models_page(state, None, 9)["rows"]]
    assert models == [(6, 2, False), (5, 1, False), (4, 0, False)]

    run("report", "--offline", "--out", "report")
    report = (tmp_path / "report/report.html").read_text()
    assert "6 completed rounds" in report
    assert f"<dt>Best model</dt><dd>round {BEST_ROUND}</dd>" in report
    assert f"<dt>Best model</dt><dd><code>{result.best}</code>" in report
    assert "was not trained on" not in report
    rows = csv.DictReader((tmp_path / "report/members.csv").read_text(encoding="utf-8-sig").splitlines())
    columns = ("merged updates", "updates in the best model", "joined in training round")
    assert [[int(row[name]) for name in columns] for row in rows] == [[6, BEST_ROUND, 1]] * 2


def test_an_inherited_model_is_the_latest_one_until_the_first_merge(continued, run, tmp_path):
    home, _ = continued
    (initial,) = sorted((home / "experiments/default.1/models").glob("latest-*"))[-1:]
    for path in [*home.glob("models/latest-*"), *home.glob("record/*"), home / "status.json"]:
        path.unlink()
    shutil.copy(initial, home / "models")
    exported = run("export", "--latest", "--json")
    assert (exported["training_round"], exported["round"], exported["final"]) == (4, 0, False)
    assert [each["merges"] for each in exported["contributions"]] == [4, 4]
    assert count_exported_rounds(tmp_path) == 4


def test_export_works_after_a_crash_at_any_step_of_a_handover(continued, run, tmp_path, monkeypatch):
    """The second contract is handed over in turn, and the command runs before each rename."""
    home, result = continued
    seen = []

    def export():
        for flags, model, round_ in (((), result.best, BEST_ROUND), (("--latest",), result.head, 6)):
            exported = run("export", "--json", *flags)
            assert (exported["cid"], exported["training_round"]) == (str(model), round_)
            assert [each["merges"] for each in exported["contributions"]] == [round_] * 2
        seen.append(exported["final"])

    class ObservedOs:
        path = os.path

        def replace(self, source, destination):
            export()
            os.replace(source, destination)

    terms = (home / "swarm.toml").read_text()
    successor = terms.replace(re.search(r'^contract *= *"(0x\w+)"', terms, re.MULTILINE)[1], "0x" + "11" * 20)
    (experiments.prepare_staging(home, "next") / "swarm.toml").write_text(successor)
    state = {"current": "default", "previous": "default", "next": "next", "earlier_models": ["default"]}
    save_command_state(home / "experiment.json", state)
    monkeypatch.setattr(experiments, "os", ObservedOs())
    experiments.select_experiment(home, home / "swarm.toml", None)
    export()
    assert len(seen) > 3
    assert not any(seen)
