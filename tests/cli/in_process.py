"""Runs the CLI in the test process, because a subprocess spends longer on imports than on the command."""

import sys
from pathlib import Path

import pytest

from swarmp2p.cli import main


def swarmp2p(folder: Path, *arguments: object) -> int:
    """Run a command in `folder` and return its exit code. Read the output from `capsys`."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setattr(sys, "argv", ["swarmp2p", *map(str, arguments)])
        patch.setattr(sys, "path", [*sys.path])
        with pytest.raises(SystemExit) as ended:
            main()
    assert isinstance(ended.value.code, int)
    return ended.value.code
