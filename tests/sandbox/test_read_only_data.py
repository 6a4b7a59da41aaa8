"""Data on a mount below `data/` stays read-only. `make accept-deploy` tests this with real mounts and Apptainer."""

import json
import subprocess
import sys
from collections import defaultdict

import pytest

from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox import apptainer, host_paths, launcher
from swarmp2p.sandbox.launch_plan import plan_sandbox


def test_apptainer_binds_exactly_the_visible_submounts_read_only(tmp_path, monkeypatch):
    folder = ProjectDir(tmp_path / "project")
    visible = ["linked/share", "project/data/ward 3", "project/data/ward 3/inner"]
    hidden = ["project/data/.ssh", "project/data/.ssh/share", "project/database", "project/me/share"]
    covered = ["project/data/gone", "project/data/link"]
    for name in (*visible, *hidden, "private"):
        (tmp_path / name).mkdir(parents=True)
    (folder / "data/link").symlink_to(tmp_path / "linked")
    points = [str(tmp_path / name) for name in (*visible, *hidden, *covered)]
    monkeypatch.setattr(host_paths, "MOUNT_TABLE", table := tmp_path / "mountinfo")
    table.write_text("".join("2 1 0:9 / {} rw - nfs share rw\n".format(path.replace(" ", r"\040")) for path in points))
    plan, private = plan_sandbox(folder, folder / "me"), defaultdict(lambda: tmp_path / "private")
    command = apptainer.apptainer_command(plan, plan.scan(), plan.limits(trial=True), private, tmp_path / "scratch")
    binds = [word for word in command if any(f"src={path}," in word for path in points)]
    assert binds == [f"type=bind,src={tmp_path / name},dst={tmp_path / name},ro" for name in visible]


@pytest.mark.skipif(launcher.landlock_version() < 3, reason="needs Landlock version 3")
@pytest.mark.parametrize("call", ["remove('scan')", "truncate('scan', 0)", "rename('scan', 'x')", "mkdir('x')"])
@pytest.mark.parametrize("directory", ["data", "results"])
def test_landlock_allows_changes_only_in_writable_directories(tmp_path, directory, call):
    for name in ("data", "results"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "scan").write_text("scan")
    settings = json.dumps({"rlimits": {}, "writable": [str(tmp_path / "results")], "started": 1})
    python = [sys.executable, "-I", "-S"]
    command = [*python, launcher.__file__, settings, *python, "-c", f"import os; os.{call}"]
    done = subprocess.run(command, cwd=tmp_path / directory, capture_output=True, text=True, check=False)
    assert "PermissionError" in done.stderr if directory == "data" else done.returncode == 0
