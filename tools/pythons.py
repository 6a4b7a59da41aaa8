"""Finds other versions of Python, for the wheels of a release and the tests of installation."""

import os
import sys
from pathlib import Path


def find_python(version: str) -> str:
    """Return the value of uv's `--python` option for a version such as "3.13".

    uv searches the PATH and then downloads the version, but it does not find the inactive installations of pyenv.
    """
    if sys.version.startswith(f"{version}."):
        return sys.executable
    pyenv = Path(os.environ.get("PYENV_ROOT") or Path.home() / ".pyenv")
    return str(min(pyenv.glob(f"versions/{version}.*/bin/python"), default=version))
