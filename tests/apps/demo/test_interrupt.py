"""Interrupting the demo also stops its chain and its peers."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.real_start]


def running_in(folder: Path) -> set[str]:
    """Return the command lines of other processes that mention `folder`."""
    found = set()
    for process in Path("/proc").glob("[0-9]*"):
        try:
            command = (process / "cmdline").read_bytes().decode(errors="replace").replace("\0", " ")
        except OSError:
            continue  # The process has exited in the meantime.
        if str(folder) in command and int(process.name) != os.getpid():
            found.add(command)
    return found


def test_sigterm_leaves_no_process_running(tmp_path: Path) -> None:
    background = ["sh", "-c", 'trap "" INT; exec "$@"', "sh"]  # A script's background job ignores SIGINT.
    command = [sys.executable, "-m", "swarmp2p", "demo", "--peers", "2", "--swarm-only", "--folder", str(tmp_path)]
    with subprocess.Popen([*background, *command], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as demo:
        assert demo.stdout is not None
        first, page = demo.stdout.readline(), demo.stdout.readline()
        peers = [demo.stdout.readline().partition(" started as process ") for _ in range(2)]
        alive = [Path("/proc", process.strip()).exists() for _, _, process in peers]
        demo.send_signal(signal.SIGTERM)  # handled as Ctrl-C is
        said, trouble = demo.communicate(timeout=600)
    assert first.startswith("setting up"), trouble
    assert page.endswith(f"swarmp2p dashboard {tmp_path / 'swarm.toml'}\n"), trouble
    assert {name for name, _, _ in peers} == {"peer 0", "peer 1"}, trouble
    assert alive == [True, True]
    assert demo.returncode == 130, said + trouble
    assert trouble.strip() == "Interrupted."
    assert running_in(tmp_path) == set()
