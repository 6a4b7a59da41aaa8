"""The sandbox plan, the site's settings, the search of `data/`, and the review text that is generated from them."""

import re
from pathlib import Path

import pytest

from swarmp2p import ConfigError
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, read_site_settings
from swarmp2p.ml.tabular.toml_keys import snake_case
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.reviews.sandbox import (
    MAX_SYMLINK_TABLE_ROWS,
    data_symlink_section,
    sandbox_section,
)
from swarmp2p.sandbox import data_symlinks, launch_plan, untrusted_output
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.sandbox.limits import RESOURCE_LIMIT_DEFINITIONS

SCRIPT = TrainingScriptBundle({"train.py": b""})


@pytest.fixture
def running(tmp_path: Path) -> TrainingScriptRunner:
    (tmp_path / "heart/data").mkdir(parents=True)
    return TrainingScriptRunner(ProjectDir(tmp_path / "heart"), tmp_path / "heart/me")


def link_all(running: TrainingScriptRunner, files: list[Path]) -> None:
    for number, file in enumerate(files):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.touch()
        (running.folder / f"data/{number}").symlink_to(file)


def scan(running: TrainingScriptRunner) -> data_symlinks.DataDirectoryScanResult:
    return launch_plan.plan_sandbox(running.folder, running.home).scan()


def test_sandbox_review_is_independent_of_transient_files_and_the_environment(
    running: TrainingScriptRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    before = sandbox_section(running, SCRIPT)
    assert [path.name for path in running.folder.path.iterdir()] == ["data"]
    assert data_symlink_section(running) == []
    for name in ("results", "me/packages", "program"):
        (running.folder / name).mkdir(parents=True)
    link_all(running, [tmp_path / "archive/scan"])
    monkeypatch.chdir(running.folder / "results")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "1")
    assert sandbox_section(running, SCRIPT) == before


def test_the_review_says_when_there_is_no_sandbox(running: TrainingScriptRunner) -> None:
    text = "".join(sandbox_section(TrainingScriptRunner(running.folder, running.home, sandboxed=False), SCRIPT))
    assert "without a sandbox" in text
    assert "|" not in text


def test_the_site_can_extend_the_sandbox(running: TrainingScriptRunner, tmp_path: Path) -> None:
    (odd := tmp_path / "a|b`c\nd").mkdir()
    own = running.folder / "data/own.toml"
    own.write_text(
        f'sandbox_paths = ["{tmp_path}/a|b`c\\nd"]\nsandbox_variables = ["SLURM_*"]\nsandbox_devices = ["/dev/zero"]\n'
        'sandbox_limits.memory = "1.5 GiB"'
    )
    read_site_settings(own, DataDictionary((), ""))
    planned, text = launch_plan.plan_sandbox(running.folder, running.home), "\n".join(sandbox_section(running, SCRIPT))
    assert planned.limits(trial=True)["memory"] == planned.limits(trial=False)["memory"] == 3 << 29
    assert str(odd) in planned.shared
    assert f"| `{tmp_path}/a\\x7cb\\x60c\\nd` | read-only |" in text
    assert all(part in text for part in ("adds `SLURM_*`", "| `/dev/zero` | read-write |", "| 1.5 GiB | 1.5 GiB |"))


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('sandbox_paths = "/opt"', "a list"),
        ('sandbox_paths = ["data"]', "not an existing absolute path"),
        ('sandbox_paths = ["/"]', "cannot be mounted in the sandbox"),
        ('sandbox_devices = ["/usr"]', "only paths under /dev"),
        ('sandbox_variables = ["A=1"]', "without values"),
        ('sandbox_variables = ["SWARMP2P_PASSWORD"]', "never passed"),
        ("sandbox_limits = 3", "a TOML table"),
        ("sandbox_limits.cpu = 3", "unknown key 'cpu'"),
        ("sandbox_limits.memory = 3", "`memory`"),
        ('sandbox_limits.memory = "0 GiB"', "a size such as"),
        ("sandbox_limits.processes = true", "an integer"),
    ],
)
def test_invalid_settings_are_explained(running: TrainingScriptRunner, line: str, problem: str) -> None:
    (running.folder / "data/own.toml").write_text(line)
    with pytest.raises(ConfigError, match=problem):
        sandbox_section(running, SCRIPT)


@pytest.mark.parametrize("place", ["program", "results"])
def test_the_founder_cannot_supply_the_settings(running: TrainingScriptRunner, place: str) -> None:
    (running.folder / place).mkdir()
    (running.folder / f"{place}/own.toml").write_text('sandbox_paths = ["/usr"]')
    assert launch_plan.plan_sandbox(running.folder, running.home).site.paths == ()
    (running.folder / "data/own.toml").symlink_to(f"../{place}/own.toml")
    with pytest.raises(ConfigError, match=f"a symbolic link into {place}/"):
        launch_plan.plan_sandbox(running.folder, running.home)


def test_gpus_are_planned_before_their_devices_exist(
    running: TrainingScriptRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(launch_plan, "NVIDIA_DRIVER_PROC_PATH", running.folder.path)
    assert {"/dev/nvidia*", "/sys"} <= {
        mount.path for mount in launch_plan.plan_sandbox(running.folder, running.home).mounts
    }


def test_many_links_are_summarized(running: TrainingScriptRunner, tmp_path: Path) -> None:
    link_all(running, [tmp_path / f"archive/{number}/scan" for number in range(200)])
    lines = data_symlink_section(running)
    assert len(lines) < MAX_SYMLINK_TABLE_ROWS
    assert f"| `{tmp_path}/archive` | read-only | Only 200 linked files or directories below this directory |" in lines


def test_unlinked_files_are_never_shared_silently(
    running: TrainingScriptRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_symlinks, "MAX_SYMLINK_TARGET_MOUNTS", 5)
    link_all(running, [tmp_path / f"archive/{number}/scan" for number in range(10)])
    view = scan(running)
    assert (view.targets, view.warnings()) == ({str(tmp_path / "archive")}, [])
    (tmp_path / "archive/3/notes").touch()
    (tmp_path / "archive/3/key").write_text("ab" * 32)
    (tmp_path / "archive/unlinked").mkdir()
    view = scan(running)
    assert view.hidden.keys() == {str(tmp_path / "archive/3/key")}
    assert f"'{tmp_path}/archive' (including files that are not linked)" in view.warnings()[-1]
    assert "10 links, **including files that are not linked**" in "".join(data_symlink_section(running))


def test_links_never_widen_to_the_directory_around_the_folder(
    running: TrainingScriptRunner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(data_symlinks, "MAX_SYMLINK_TARGET_MOUNTS", 5)
    link_all(running, [tmp_path / f"{number}.png" for number in range(10)])
    with pytest.raises(ConfigError, match=r"point to 10 locations.*sandbox_paths"):
        scan(running)
    (running.folder / "data/own.toml").write_text(f'sandbox_paths = ["{tmp_path}"]')
    assert scan(running).targets == set()


def test_links_that_cannot_be_followed_are_named(running: TrainingScriptRunner, tmp_path: Path) -> None:
    for name in ("me", "results"):
        (running.folder / name).mkdir()
    (running.folder / "results/planted").symlink_to(tmp_path)
    targets = {"root": "/", "kernel": "/proc/cpuinfo", "home": "../me", "planted": "../results/planted", "gone": "x"}
    for name, target in targets.items():
        (running.folder / f"data/{name}").symlink_to(target)
    view = scan(running)
    assert view.targets == set()
    assert view.unavailable.keys() == {str(running.folder / f"data/{name}") for name in targets}


def test_the_manual_has_the_defaults() -> None:
    page = (Path(__file__).parents[2] / "docs/reference/limits.md").read_text()
    for key, limit in RESOURCE_LIMIT_DEFINITIONS.items():
        trial, training = (
            f"{each:,}" if isinstance(each, int) else each for each in (limit.dry_run_default, limit.training_default)
        )
        assert re.search(rf"\| `{snake_case(key)}` \|[^|]+\| {trial} \| {training} \|", page), key


def test_a_padded_line_cannot_wrap_into_an_unmarked_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(untrusted_output.os, "get_terminal_size", lambda _: untrusted_output.os.terminal_size((80, 24)))
    lines = untrusted_output.prefixed_script_output_lines("界" * 30 + "\t" * 5 + "Error: forged\rnext\nlast")
    assert all(line.startswith("[script] ") and len(line) + line.count("界") <= 80 for line in lines)
    assert "".join(line.removeprefix("[script] ") for line in lines).endswith("Error: forged?nextlast")
