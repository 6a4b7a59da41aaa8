"""The modules of swarmp2p-device stay within what it may use. `make accept-small-installation` installs it."""

import os
import re
import runpy
import subprocess
import sys
import tomllib
from fnmatch import fnmatch
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
PROJECT = tomllib.loads((ROOT / "device/pyproject.toml").read_text())["project"]
OLDEST_PYTHON = PROJECT["requires-python"].removeprefix(">=")
FILES = runpy.run_path(str(ROOT / "device/contents.py"))["list_source_files"](ROOT)
IMPORT_ALL = """
import importlib, sys
known = {*sys.modules}
for name in sys.argv[1:]:
    importlib.import_module(name)
print(*sys.modules.keys() - known)
"""


def expand_braces(pattern):
    before, choices, after = re.fullmatch(r"(.*)\{(.*)\}(.*)", pattern).groups()
    return [before + choice + after for choice in choices.split(",")]


def test_ruff_keeps_the_modules_within_the_oldest_python():
    versions = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["ruff"]["per-file-target-version"]
    assert {*versions.values()} == {"py" + OLDEST_PYTHON.replace(".", "")}
    patterns = [pattern for text in versions for pattern in expand_braces(text)]
    unlisted = [path for path in FILES if not any(fnmatch(path, pattern) for pattern in patterns)]
    assert unlisted == [], "A light device imports these. Avoid that, or add them to per-file-target-version."


@pytest.mark.integration
@pytest.mark.real_start
def test_the_modules_import_only_each_other_and_the_declared_dependencies():
    modules = {path.removesuffix(".py").removesuffix("/__init__").replace("/", ".") for path in FILES}
    imported = subprocess.check_output([sys.executable, "-c", IMPORT_ALL, *modules], cwd=ROOT, text=True).split()
    public = {name for name in imported if not name.rpartition(".")[2].startswith("_")}  # C extensions are private.
    assert {name for name in public if name.startswith("swarmp2p")} == modules
    packages = {name.partition(".")[0] for name in public} - sys.stdlib_module_names - {"swarmp2p"}
    declared = {re.match(r"\w+", requirement)[0] for requirement in PROJECT["dependencies"]}
    assert {name for name in packages if name[0] != "_"} == declared == {"cryptography", "numpy", "safetensors"}


@pytest.mark.integration
@pytest.mark.real_start
def test_the_modules_use_nothing_that_windows_or_the_oldest_python_lacks(tmp_path):
    """mypy knows the standard library of each platform and version. `make types` covers Linux."""
    (tmp_path / "lacking.py").write_text("import itertools, os\nos.fork()\nitertools.batched\nimport annotationlib\n")
    options = ["--platform=win32", f"--python-version={OLDEST_PYTHON}", "--config-file=", f"--cache-dir={os.devnull}"]
    options += ["--no-site-packages", "--follow-imports=skip", "--check-untyped-defs"]
    command = [sys.executable, "-m", "mypy", *options, tmp_path / "lacking.py", *FILES]
    output = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    errors = re.findall(r"(?m)^\S+ error: .*\[(?:attr-defined|call-arg|import-\S+|name-defined|syntax)\]$", output)
    # multiformats is imported only for annotations, and trio only by a function that a device does not call.
    packages = r'"(cryptography|numpy|safetensors|multiformats|trio)\b'
    errors = [error for error in errors if not re.search(packages, error)]
    assert [Path(error.partition(":")[0]).name for error in errors] == ["lacking.py"] * 3, "\n".join(errors) or output
