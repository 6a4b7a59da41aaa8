"""Flower apps give the same models in a swarm as in Flower's own simulator, or are refused."""

import json
import re
import shutil
from functools import cache
from pathlib import Path

import numpy as np
import pytest

from interop.acceptance.migration.support import APPS, ROOT, assert_same_model, offline_host, train_with_a_killed_member
from interop.support.cli_runner import edit

APIS = ("message_api", "numpy_client")
CLIENTS_AND_OPTIONS = {
    "FedAvg": (3, {}),
    "FedAvgM": (3, {"server_momentum": 0.6, "server_learning_rate": 0.9}),
    "FedAdam": (3, {"tau": 0.001}),
    "FedYogi": (3, {"eta": 0.1}),
    "FedMedian": (3, {}),
    "FedTrimmedAvg": (4, {"beta": 0.25}),
    "Krum": (4, {}),
}


@pytest.fixture(scope="module")
def flower_result(tmp_path_factory):
    """A function that returns the directory with the models of a run in Flower's simulator."""

    @cache
    def simulate(api, strategy):
        clients, options = CLIENTS_AND_OPTIONS[strategy]
        directory = tmp_path_factory.mktemp("flower")
        run_config = {"rounds": 4, "strategy": strategy, "options": json.dumps(options)}
        with offline_host() as terminal:
            site = terminal(directory)
            # Without this file in its home directory, Ray asks cloud metadata servers where it runs, even if its usage
            # statistics are off.
            (directory / "ray_bootstrap_config.yaml").write_text("{}\n")
            site.variables |= {
                "RAY_USAGE_STATS_ENABLED": "0",
                "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0",
            }  # Loopback only.
            cases = json.dumps([[str(directory / "models"), api, clients, run_config]])
            output = site("python", Path(__file__).with_name("flower_simulator.py"), copy_app(directory, api), cases)
        assert output.lower().count(f"received {clients} results and 0 failures") == 8, output
        return directory / "models"

    return simulate


def copy_app(directory, api="message_api"):
    others = shutil.ignore_patterns(*(f"{name}.py" for name in APIS if name != api))
    app = shutil.copytree(APPS / "flower", directory / "app", ignore=others)
    edit(app / "pyproject.toml", "message_api", api)
    return app


def create_project(site, api="message_api", strategy="FedAvg", options=None, *, code=0):
    options = CLIENTS_AND_OPTIONS[strategy][1] if options is None else options
    app = site.folder / "app" if (site.folder / "app").exists() else copy_app(site.folder, api)
    run_config = f"strategy='{strategy}' options='{json.dumps(options)}'"
    output = site("new", "project", "--from-flower", app, "--run-config", run_config, code=code)
    if code:
        assert not (site.folder / "project").exists()
    else:
        site.cd("project")
    return output


def assert_same_rounds(actual, expected, rounds=(1, 2, 3, 4, "final")):
    for name in (f"round-{round_}.npz" for round_ in rounds):
        assert_same_model(dict(np.load(actual / name)), dict(np.load(expected / name)))


@pytest.mark.parametrize("strategy", CLIENTS_AND_OPTIONS)
@pytest.mark.parametrize("api", APIS)
def test_a_simulation_matches_flower(terminal, tmp_path, flower_result, api, strategy):
    site = terminal(tmp_path)
    create_project(site, api, strategy)
    assert "loss" in site("simulate", "--members", CLIENTS_AND_OPTIONS[strategy][0])
    assert_same_rounds(site.folder / "simulated/1", flower_result(api, strategy))


@pytest.mark.parametrize("strategy", ["FedAvg", "FedAvgM", "FedAdam", "FedYogi", "FedMedian"])
@pytest.mark.parametrize("api", APIS)
def test_a_swarm_with_a_killed_member_matches_flower(terminal, tmp_path, flower_result, api, strategy):
    expected = flower_result(api, strategy)
    founder, *partners = (terminal(tmp_path / name) for name in "abc")
    create_project(founder, api, strategy)
    train_with_a_killed_member(founder, partners, [f"partition-id = {i}\nnum-partitions = 3" for i in range(3)])
    assert_same_rounds(founder.folder / "results", expected)
    assert_same_rounds(partners[-1].folder / "results", expected, [4, "final"])
    if api == "message_api":
        assert_same_rounds(founder.folder / "results", expected, [f"logged-{round_}" for round_ in (1, 2, 3, 4)])


def test_the_guides_recipe_for_old_scripts_matches_start_server(terminal, tmp_path):
    scripts = shutil.copytree(APPS / "flower_scripts", tmp_path / "scripts")
    flower = terminal(shutil.copytree(scripts, tmp_path / "flower"))
    server = flower.start("python", "server.py")
    server.until("Requesting initial parameters")
    for command in [*(flower.start("python", "client.py", index) for index in range(3)), server]:
        command.ends()
    founder, *partners = (terminal(tmp_path / name) for name in "abc")
    assert "server.py calls start_server" in founder("new", "project", "--from-flower", scripts, code=1)
    guide = (ROOT / "docs/guides/training/migrate-from-flower.md").read_text()
    for name, text in re.findall(r"(?s)```\w+ file=(\S+) in=scripts\n(.*?)```", guide):
        (scripts / name).write_text(text)
    founder("new", "project", "--from-flower", scripts)
    founder.cd("project")
    train_with_a_killed_member(founder, partners, [f"partition-id = {i}" for i in range(3)])
    assert_same_rounds(founder.folder / "results", flower.folder, [1, 2, 3, 4])


@pytest.mark.parametrize(
    ("api", "strategy", "options", "message"),
    [
        ("message_api", "Bulyan", {}, "the same model as Flower's Bulyan"),
        ("message_api", "FedXgbBagging", {}, "the same model as Flower's FedXgbBagging"),
        ("message_api", "MultiKrum", {"num_nodes_to_select": 2}, "Flower's MultiKrum"),
        ("numpy_client", "Krum", {"num_clients_to_keep": 2}, "Flower's MultiKrum"),
        ("message_api", "FedAvgM", {"server_momentum": 1.0}, "FedAvgM(server_momentum=1.0)"),
    ],
)
def test_new_refuses_a_strategy_by_name(terminal, tmp_path, api, strategy, options, message):
    assert message in create_project(terminal(tmp_path), api, strategy, options, code=1)


AGGREGATION = "super().aggregate_train(server_round, replies)"


@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        (AGGREGATION, "None, None", "Decaying.aggregate_train replaces the built-in aggregation"),
        ("    result = ", "    grid.push_messages([])\n    result = ", "The ServerApp has its own workflow"),
        ("import task", "import missing_package", "No module named 'missing_package'"),
    ],
)
def test_new_refuses_an_app_with_its_own_server_logic(terminal, tmp_path, old, new, message):
    edit(copy_app(tmp_path) / "message_api.py", old, new)
    assert message in create_project(terminal(tmp_path), code=1)


@pytest.mark.parametrize(
    ("file", "old", "new", "options", "message"),
    [
        ("draft.toml", "", "", ["--rule", "coordinate_median"], "the swarm's aggregation rule is coordinate_median"),
        ("draft.toml", "momentum=0.6", "momentum=0.9", [], 'Set merge.rule = "fedavgm;momentum=0.6;rate=0.9"'),
        ("draft.toml", "", "", ["--apply", "nesterov"], 'the swarm has apply = "nesterov"'),
        ("draft.toml", "", "", ["--sync-interval", "20"], "sync_interval must be 1, not 20"),
        ("draft.toml", '"eval_loss"', '"RMSE"', [], "the app reports only 'eval_loss'"),
        ("program/app/message_api.py", "replies)\n", "replies[1:])\n", [], "Decaying.aggregate_train drops or adds"),
        ("program/app/message_api.py", "config, grid)\n", "config, grid)[:1]\n", [], "selects clients in its own way"),
        ("program/app/task.py", "[weight, bias, *(", "[weight.T, bias, *(", [], "The array '0' is of shape (4, 2)"),
    ],
)
def test_a_project_that_no_longer_matches_its_app_is_refused(terminal, tmp_path, file, old, new, options, message):
    site = terminal(tmp_path)
    create_project(site, strategy="FedAvgM")
    edit(site.folder / file, old, new)
    assert message in site("simulate", "--members", 2, *options, code=1)


@pytest.mark.parametrize("wire", ["masked", "topk"])
def test_a_schedule_that_follows_local_metrics_stops_the_members(terminal, tmp_path, wire):
    site, saving = terminal(tmp_path), '            task.save(f"logged'
    app = copy_app(tmp_path) / "message_api.py"
    edit(app, saving, f'            self.seen = replies[0].content["metrics"]["num-examples"]\n{saving}')
    edit(app, "*= 0.8", "*= 0.8 if server_round < 3 else 1 / self.seen")
    create_project(site)
    output = site("simulate", "--members", 2, "--rule", f"weighted_mean;wire={wire}", code=1)
    assert "different instructions in round 3: config.rate" in output


def test_all_members_train_despite_sampling(terminal, tmp_path, flower_result):
    site = terminal(tmp_path)
    options = {"fraction_train": 0.1, "fraction_evaluate": 0.5, "min_available_nodes": 50}
    assert "every member that is online takes part" in create_project(site, "message_api", "FedAvg", options)
    site("simulate", "--members", 3)
    assert_same_rounds(site.folder / "simulated/0", flower_result("message_api", "FedAvg"))


def test_the_app_finds_the_sites_files_and_has_no_telemetry(terminal, tmp_path):
    site = terminal(tmp_path)
    site.variables["FLWR_TELEMETRY_ENABLED"] = "1"
    create_project(site)
    (site.folder / "data/home/.cache/sets").mkdir(parents=True)
    (site.folder / "data/home/.cache/sets/one").write_text("cached")
    (site.folder / "data/rows.csv").write_text("rows")
    checks = """
from flwr.supercore import telemetry
assert telemetry.FLWR_TELEMETRY_ENABLED == "0"
assert Path("rows.csv").read_text() == Path("data/rows.csv").read_text() == "rows"
assert (Path.home() / ".cache/sets/one").read_text() == "cached"
(Path.home() / ".cache/sets/one.lock").touch()
"""
    with (site.folder / "program/app/task.py").open("a") as file:
        file.write(checks)
    assert "Warning" not in site("simulate", "--members", 2, "--rounds", 1)
    assert not (site.folder / "data/home/.cache/sets/one.lock").exists()
    assert "Trained a baseline model" in site("python", "program/train.py")
    assert (site.folder / "data/home/.cache/sets/one.lock").exists(), "a direct run fills the cache"
