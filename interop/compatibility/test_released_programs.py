"""The documented paths, names and signatures of the last release still work, apart from the changelog's breaks."""

import json
import os
import re
from concurrent.futures import ProcessPoolExecutor
from multiprocessing import get_context

import pytest

from tests.docs_support import supported
from tests.reader.blocks import ROOT
from tests.released import signatures
from tests.released.documented_imports import documented_import_paths

pytestmark = pytest.mark.real_start

RECORDS = {
    path.stem.partition("_")[2]: json.loads(path.read_text(encoding="utf-8"))
    for path in sorted((ROOT / "tests" / "released").glob("signatures_*.json"))
}
"""The signatures of each release's documented names, as written by `tools/record_signatures.py`."""
UNDOCUMENTED = {"trains_plain_network"}
"""The recorded members that no manual named."""
FORWARDED = {
    "swarmp2p:SwarmCallback": "swarmp2p.adapters.training_loop:TrainingLoop",
}
"""Callables that pass their `**options` on, and the class that receives them."""


@pytest.fixture(scope="module")
def run_with_frameworks():
    """A function that runs code with the given globals in one shared process, which imports each framework only once."""
    with ProcessPoolExecutor(1, get_context("spawn")) as pool:

        def run(code, **variables):
            pool.submit(exec, code, {"__name__": "__main__", **variables}).result()

        run("import os; os.environ['KERAS_BACKEND'] = 'torch'")
        yield run
        pool.submit(os._exit, 0).exception()  # An orderly exit with all frameworks loaded is slow.


IMPORT_NAMES = """
for module, name in names:
    exec(f"from {module} import {name}")
"""


def test_documented_names_can_be_imported(run_with_frameworks) -> None:
    run_with_frameworks(IMPORT_NAMES, names=sorted(supported()))


RESOLVE_PATHS = """
import pkgutil
missing = []
for path in paths:
    try:
        pkgutil.resolve_name(path)
    except (ImportError, AttributeError) as error:
        missing.append(f"{path}: {error}")
assert not missing, missing
"""


@pytest.mark.parametrize("release", ["116b3d5b", "HEAD"])
def test_every_import_path_that_a_release_showed_resolves(release: str, run_with_frameworks) -> None:
    paths = {path for path in documented_import_paths(release) if not path.endswith((".run_cometbft", ".run_geth"))}
    assert len(paths) > 40
    run_with_frameworks(RESOLVE_PATHS, paths=sorted(paths))


DESCRIBE_NAMES = """
import contextlib, io, json, sys
from tests.released import signatures
sys.stdin = io.StringIO(json.dumps(names))
with output.open("w") as file, contextlib.redirect_stdout(file):
    signatures.main()
"""


@pytest.fixture(scope="module")
def current_signatures(run_with_frameworks, tmp_path_factory) -> dict[str, str]:
    """Describe all recorded names as they are today."""
    names = sorted({path for record in RECORDS.values() for path in record if "." not in path.partition(":")[2]})
    output = tmp_path_factory.mktemp("signatures") / "current.json"
    run_with_frameworks(DESCRIBE_NAMES, names=[*names, *FORWARDED.values()], output=output)
    current = json.loads(output.read_text())
    return current | {path: signatures.with_forwarded(current[path], current[to]) for path, to in FORWARDED.items()}


def list_names_in_changelog() -> set[str]:
    """Return the identifiers in the newest release's upgrade steps and removed names."""
    newest = (ROOT / "CHANGELOG.md").read_text(encoding="utf-8").split("\n## ")[1]
    cases = re.findall(r"^\|(.*?)\|", newest.partition("### Upgrade from")[2], re.MULTILINE)
    return {name for case in cases for code in re.findall(r"`(.*?)`", case) for name in re.findall(r"\w+", code)}


@pytest.mark.parametrize("release", RECORDS)
def test_documented_signatures_still_accept_the_calls_of_a_release(release: str, current_signatures) -> None:
    assert len(RECORDS[release]) > 400
    problems = signatures.incompatibilities(RECORDS[release], current_signatures)
    endings = tuple(f"{start}{name} is gone" for name in list_names_in_changelog() | UNDOCUMENTED for start in ".: ")
    unlisted = [problem for problem in problems if not problem.endswith(endings)]
    assert not unlisted, "\n".join(unlisted)
