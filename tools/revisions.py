"""Extract a git revision, and run scripts against its code."""

import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
RELEASED = ROOT / "tests" / "released"


def has_revision(revision: str) -> bool:
    """Return whether the history contains `revision`, which a shallow clone may lack."""
    return not subprocess.run(
        ["git", "cat-file", "-e", revision], cwd=ROOT, capture_output=True, check=False
    ).returncode


@contextmanager
def checkout(revision: str, repository: Path = ROOT) -> Iterator[Path]:
    """Yield a temporary directory that holds the files of `revision`."""
    with tempfile.TemporaryDirectory() as tree:
        archive = subprocess.run(["git", "archive", revision], cwd=repository, stdout=subprocess.PIPE, check=True)
        subprocess.run(["tar", "-x", "-C", tree], input=archive.stdout, check=True)
        yield Path(tree)


def run_script(script: Path, tree: Path, stdin: str = "") -> str:
    """Run `script` so that it imports the package from the checkout in `tree`, and return its standard output."""
    return subprocess.run(
        [sys.executable, "-P", script],
        input=stdin,
        env=os.environ | {"PYTHONPATH": os.pathsep.join([str(tree), *filter(None, [os.environ.get("PYTHONPATH")])])},
        stdout=subprocess.PIPE,
        text=True,
        check=True,
    ).stdout
