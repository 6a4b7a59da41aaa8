"""The parts of the Flower and NVIDIA FLARE adapters that need neither framework. `make accept-migration` has the rest."""

import ast
import io
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from swarmp2p import ConfigError, SwarmInfo
from swarmp2p.adapters.flower.instructions import HASH_TENSOR, describe_difference, hash_settings
from swarmp2p.adapters.flower.state import StateSnapshots
from swarmp2p.adapters.migration.arrays import ModelLayout
from swarmp2p.adapters.migration.settings import (
    Aggregation,
    parse_aggregation_weight,
    require_tested_version,
    select_metrics,
)
from swarmp2p.adapters.migration.site_files import link_directory_tree, read_node_config
from swarmp2p.project.migration import guess_metric, list_app_files, parse_run_config, suggest_startup_fix
from tests.cli.in_process import swarmp2p
from tests.docs_support import supported

ROOT = Path(__file__).parents[2]


def state_after(step):
    return {"history": ["config", {"step": step}]}


def test_the_adapters_import_only_public_names():
    own = tuple(f"swarmp2p.adapters.{name}" for name in ("flower", "nvflare", "migration"))
    imported = {
        (node.module, alias.name)
        for package in own
        for path in (ROOT / package.replace(".", "/")).glob("*.py")
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.ImportFrom) and node.module.startswith("swarmp2p") and not node.module.startswith(own)
        for alias in node.names
    }
    assert ("swarmp2p", "swarm_info") in imported
    assert imported <= supported() | {("swarmp2p.core.untrusted_toml", "parse_untrusted_toml")}


def test_masked_groups_are_refused_only_for_rules_that_compare_updates():
    def check(rule):
        info = SwarmInfo(1, 3, 0, 8, True, None, 1, "loss", rule, {"group": 2}, "replace")
        Aggregation("The strategy", rule).require_swarm_matches(info)

    for rule in ("weighted_mean", "fedavgm", "flower_fedadam", "flower_fedyogi"):
        check(rule)
    for rule in ("coordinate_median", "trimmed_mean", "krum"):
        with pytest.raises(ConfigError, match="compares masked groups"):
            check(rule)


def test_a_repeated_round_starts_from_the_state_before_it(tmp_path):
    for step in range(1, 6):
        StateSnapshots(tmp_path).save(step, state_after(step))
    snapshots = StateSnapshots(tmp_path)
    assert snapshots.load_before(1) == {}
    assert snapshots.load_before(5) == state_after(4)
    snapshots.save(4, state_after(40))
    assert snapshots.load_before(6) == state_after(5), "a repeated evaluation keeps the training that followed it"
    snapshots.save(3, None)
    assert snapshots.load_before(9) == state_after(2), "repeated training discards the later steps"


def test_missing_or_corrupted_state_raises_instead_of_loading_as_empty(tmp_path):
    snapshots = StateSnapshots(tmp_path)
    for step in range(1, 11):
        snapshots.save(step, state_after(step))
    assert snapshots.load_before(0) == {}
    with pytest.raises(ConfigError, match="from before round 2 is no longer stored"):
        snapshots.load_before(3)
    (tmp_path / "10.cbor").write_bytes((tmp_path / "10.cbor").read_bytes()[:-3])
    with pytest.raises(ConfigError, match=r"10\.cbor is corrupted"):
        snapshots.load_before(11)


def test_the_released_state_opens():
    state = StateSnapshots(ROOT / "interop/released/flower-state/1").load_before(5)
    assert state["history"] == ["config", {"rounds": [1, 2]}]
    kind, arrays = state["optimizer"]
    dtype, shape, stype, data = arrays["velocity"]
    assert (kind, dtype, shape, stype) == ("arrays", "float32", [4, 2], "numpy.ndarray")
    assert np.load(io.BytesIO(data)).shape == (4, 2)


def test_arrays_keep_their_order_and_integers_become_floats():
    layout = ModelLayout({"b": np.zeros(2, np.float32), "a": np.array(3)})
    weights = layout.to_swarm({"a": np.array(4), "b": np.ones(2)})
    assert [(name, array.dtype) for name, array in weights.items()] == [("b", np.float32), ("a", np.float64)]
    assert layout.to_app(weights, initial=True)["a"].dtype == np.int64
    assert layout.to_app(weights, initial=False)["a"].dtype == np.float64
    assert layout.to_app(weights | {"a": np.array(4.5)}, initial=True)["a"] == 4.5
    with pytest.raises(ConfigError, match=r"'a' is of shape \(\) in the initial model, but missing after training"):
        layout.to_swarm({"b": np.ones(2)})


@pytest.mark.parametrize("value", [0, 2.5, float("nan"), "3", None])
def test_aggregation_weight_must_be_a_positive_integer(value):
    with pytest.raises(ConfigError, match="must be a positive integer"):
        parse_aggregation_weight(value, "num-examples")


def test_only_scalars_are_selected_as_metrics():
    assert select_metrics({"loss": np.float32(2), "curve": [1, 2], "note": "x"}, "loss") == {"loss": 2}
    assert select_metrics({"curve": [1, 2]}, "loss") is None


def test_an_untested_version_is_refused():
    with pytest.raises(ConfigError, match=r"supports numpy 0\.1 to 0\.9, but version"):
        require_tested_version("numpy", "flower", (0, 1), (0, 9))


def test_only_a_newer_version_can_be_allowed_with_a_warning():
    assert "is tested with numpy 0.9" in require_tested_version("numpy", "flower", (0, 9), (0, 9), allow_newer=True)
    with pytest.raises(ConfigError, match="supports numpy"):
        require_tested_version("numpy", "flower", (99, 0), (99, 0), allow_newer=True)


def test_the_released_hash_of_instructions_matches_only_the_same_settings():
    released = load_file(ROOT / "interop/released/flower-instructions/1.safetensors")[HASH_TENSOR]
    settings = {"config.rate": 0.1 + 0.2, "config.other": [1, True, "text", b"bytes"]}
    assert np.array_equal(hash_settings(settings), released)
    assert describe_difference(settings, released + 100) is None
    assert describe_difference(settings | {"config.rate": 0.31}, released) == "config.rate (here 0.31)"
    assert describe_difference({"config.rate": 0.3}, released) == "a setting that this member does not have"


@pytest.mark.parametrize(
    ("output", "hint"),
    [
        ("ModuleNotFoundError: No module named 'flwr.gone'", "Flower no longer has"),
        ("ModuleNotFoundError: No module named 'flwr_datasets'", "Install that package"),
        ("path = context.node_config[name]\nKeyError: 'scans'", "node_config.toml"),
        ("FileNotFoundError: 'test.csv'", "loads data"),
        ("ZeroDivisionError", "Check that the app runs"),
    ],
)
def test_the_hint_for_a_failed_start_fits_its_cause(output, hint):
    assert hint in suggest_startup_fix(output)


def test_a_linked_cache_takes_new_files_and_locks(tmp_path):
    (tmp_path / "data/sets").mkdir(parents=True)
    (tmp_path / "data/sets/rows").write_text("rows")
    (tmp_path / "data/sets/rows.lock").write_text("old")
    link_directory_tree(tmp_path / "data", tmp_path / "home")
    (tmp_path / "home/sets/rows.lock").write_text("new")
    assert (tmp_path / "home/sets/rows").read_text() == "rows"
    assert (tmp_path / "data/sets/rows.lock").read_text() == "old"


@pytest.mark.parametrize("text", ["partition-id 0", "[table]\nkey = 1"])
def test_an_invalid_node_configuration_is_named(tmp_path, text):
    (tmp_path / "data").mkdir()
    (tmp_path / "data/node_config.toml").write_text(text)
    with pytest.raises(ConfigError, match=r"data/node_config\.toml"):
        read_node_config(tmp_path)


def test_run_config_is_parsed_with_flower_syntax():
    assert parse_run_config("""a=1 b.c=0.5 d="x y" e=true""") == {"a": 1, "b": {"c": 0.5}, "d": "x y", "e": True}
    for text in ("a", "a=word", "a=1 b", "a=2020-01-01"):
        with pytest.raises(ConfigError, match="Invalid value for --run-config"):
            parse_run_config(text)


@pytest.mark.parametrize(
    ("source", "declared", "expected"),
    [
        ("@app.evaluate()\ndef f(): return {'eval_loss': 0, 'eval_acc': 0}\ndef g(): {'acc': 0}", None, "eval_acc"),
        ("@app.evaluate()\ndef f(): return {'num-examples': 0, 'dice': 0}", None, "dice"),
        ("def evaluate(): return {'weight_mean': 0}", "accuracy", "weight_mean"),
        ("log('accuracy')\ndef evaluate(): return {'loss': 0}", "accuracy", "accuracy"),
        ("def evaluate(): return 0, 1, {'seen': 1}", None, "loss"),
    ],
)
def test_the_metric_is_guessed_from_the_source(source, declared, expected):
    assert guess_metric([source.encode(), b"not python !"], declared) == expected


def test_environments_and_other_projects_are_not_part_of_an_app(tmp_path):
    for name in ("app/task.py", ".env", ".git/x.py", "venv/pyvenv.cfg", "venv/x.py", "old/draft.toml", "old/me/key"):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).touch()
    assert [*list_app_files(tmp_path)] == [tmp_path / "app/task.py"]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ([], "exactly one of the options"),
        (["--for", "numpy", "--from-flower", "."], "exactly one of the options"),
        (["--for", "numpy", "--ignore-sampling"], "--ignore-sampling requires"),
        (["--from-flower", ".", "--job-args", "x"], "--job-args requires"),
        (["--from-flower", ".", "--data", "x.csv"], "--data requires --for"),
    ],
)
def test_options_that_do_not_belong_together_are_refused(tmp_path, capsys, options, message):
    assert swarmp2p(tmp_path, "new", "project", *options) == 2
    assert message in capsys.readouterr().err
