"""Helpers that `test_new_folder.py` shares with other tests."""

from pathlib import Path

from swarmp2p.cli.local import new_command


def made(folder: Path, framework: str, *more: object) -> Path:
    new_command.main([str(folder), "--for", framework, *map(str, more)], standalone_mode=False)
    return folder
