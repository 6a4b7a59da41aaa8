"""The embedded chain as a child process."""

import subprocess
import sys
from pathlib import Path

import pytest

from swarmp2p.control.devchain.embedded.process import chain_process

pytestmark = [pytest.mark.integration, pytest.mark.real_start]

PROGRAM = """
import sys, time
from pathlib import Path
from swarmp2p.control.devchain.embedded.process import chain_process
with chain_process(Path(sys.argv[1])) as url:
    print(url, flush=True)
    time.sleep(600)
"""


def test_chain_process_exits_when_its_parent_is_killed(tmp_path: Path) -> None:
    command = [sys.executable, "-c", PROGRAM, str(tmp_path / "chain")]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as program:
        assert program.stdout is not None
        assert program.stderr is not None
        assert program.stdout.readline().startswith("http://127.0.0.1:")
        program.kill()
        program.stderr.read()  # the chain inherits the pipe, so this returns when it exits
    with chain_process(tmp_path / "chain") as url:
        assert url
