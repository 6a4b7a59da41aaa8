"""Shell scripts that stand in for the geth and evmd executables."""

from pathlib import Path

CLIQUE = "echo 'Version: 1.13.15-stable'"


def script(path: Path, version: str = CLIQUE, init: str = "true", run: str = "true") -> Path:
    """A program that takes geth's commands."""
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\ncase $1 in\nversion) {version} ;;\ninit) {init} ;;\n*) {run} ;;\nesac\n")
    path.chmod(0o755)
    return path
