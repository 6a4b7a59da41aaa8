"""A script cannot change a file system that is mounted below a read-only path, in real Apptainer and bubblewrap."""

import os
import subprocess
import sys

import pytest

from interop.support.programs import ROOT
from swarmp2p.cli.local import new_command

CHECKS = """
import errno, os
for share in {shares!r}:
    assert open(file := f"{{share}}/scan").read() == "scan"
    for action, *arguments in [(os.chmod, file, 0), (os.truncate, file, 0), (os.remove, file), (os.mkdir, file + "s")]:
        try:
            action(*arguments)
        except OSError as error:
            assert error.errno == errno.EROFS, error
        else:
            raise AssertionError(f"{{action.__name__}} changed {{share}}")
assert not os.path.exists("data/.ssh/share/scan")
"""
MOUNT_AND_TRAIN = """
for share; do mkdir -p "$share"; mount -t tmpfs -o nosuid,noexec share "$share"; printf scan > "$share/scan"; done
exec "$0" -m swarmp2p simulate --members 2 --rounds 1
"""


@pytest.mark.parametrize("engine", ["bubblewrap", "apptainer"])
def test_mounts_below_data_link_targets_and_added_paths_are_read_only(tmp_path, engine):
    subprocess.run([ROOT / "tools/apptainer"], check=True)
    project = tmp_path / "project"
    new_command.main([str(project), "--for", "numpy"], standalone_mode=False)
    (project / "data/link").symlink_to(tmp_path / "linked")
    # A device adds /sys, which has mounts below it too.
    settings = f'sandbox_engine = "{engine}"\nsandbox_paths = ["{tmp_path}/added"]\nsandbox_devices = ["/dev/zero"]'
    (project / "data/own.toml").write_text(settings)
    shares = ["data/ward 3, east", "data/ward 3, east/inner", f"{tmp_path}/linked/share", f"{tmp_path}/added/share"]
    script = project / "program/train.py"
    script.write_text(CHECKS.format(shares=shares) + script.read_text())
    subprocess.run(
        ["unshare", "--mount", "sh", "-ec", MOUNT_AND_TRAIN, sys.executable, *shares, "data/.ssh/share"],
        cwd=project, env=os.environ | {"PATH": f"{ROOT}/.tools/bin:{os.environ['PATH']}"}, check=True,
    )  # fmt: skip
