"""The documented paths, names and signatures of every release still work, and so do the existing aliases."""

import json
import os
import re
import subprocess
import sys
from concurrent.futures import ProcessPoolExecutor
from importlib.util import find_spec
from multiprocessing import get_context
from pathlib import Path

import pytest

from swarmp2p.old_paths import MODULES, renamed_members
from tests.docs_support import supported
from tests.reader.blocks import ROOT
from tests.released import signatures
from tests.released.documented_imports import documented_import_paths, module_paths

pytestmark = pytest.mark.real_start

PROGRAMS = sorted((ROOT / "tests" / "released").glob("program_*.py"))
RECORDS = {
    path.stem.partition("_")[2]: json.loads(path.read_text(encoding="utf-8"))
    for path in sorted((ROOT / "tests" / "released").glob("signatures_*.json"))
}
"""The signatures of each release's documented names, as written by `tools/record_signatures.py`."""
RELEASE_0_3_0 = "a5528a94"
RELEASES = [*RECORDS, "f080f565", RELEASE_0_3_0]
"""The manuals of 0.2.0 and 0.3.0 were finished after the commits whose signatures are recorded."""
RELEASES_WITH_ALL_PATHS_KEPT = ("232e26ef", "714c5f95", "d017e45a", "0d4a8b6c", "0f84657a", "9d4248ac")
"""The releases whose private modules have aliases too. This list does not grow."""
KNOWN_DIFFERENCES = {
    "51cb7b2": (
        # This release had no reference, and its manual did not name these internals of the stores and of the model.
        r".*:EmbeddedStore\.(budget|reuse|spare) is gone",
        r".*:KuboStore\.(became|serve_slice|settle|whole_part) is gone",
        r".*:MemoryStore\.lock is gone",
        r".*:ContractModel: the parameter (best|best_round) is gone",
        r".*:ContractModel: the parameter \w+ is no longer at position (39|4\d)",
        # Both later releases have other positions for the fields that founding fills in. Their names are unchanged.
        r".*:Manifest: the parameter (genesis|size|schema|update_size|update_schema) is no longer at position \d+",
        r".*:Rewards: the parameter (treasury|treasury_transaction|policy_transaction) is no longer at position \d+",
    ),
    "bb232a8": (
        # The third argument is still the sender, and `sender=` is still accepted as a keyword.
        r".*:Token: the parameter sender is no longer at position 3",
        # The next release has other positions. `History` recognizes the older call with six arguments.
        r".*:History: the parameter (final|interrupted) is no longer at position \d",
        # The reference did not list these attributes, which held internal objects.
        r".*:(EmbeddedStore\.budget|KuboStore\.budget|MemoryStore\.lock) is gone",
    ),
    # No manual named `trains_plain_network`, and the changelog has the upgrade step for the others.
    "a87c65c7": (r".*Learner\.trains_plain_network is gone",),
    "b0f047ff": (r".*Learner\.(trains_plain_network|batches_per_step|after_batch) is gone",),
}
"""Patterns for the differences that are accepted, by release."""
FORWARDED = {
    "swarmp2p.peer.opening:open_on": "swarmp2p.peer.options:PeerOptions",
    "swarmp2p:SwarmCallback": "swarmp2p.adapters.training_loop:TrainingLoop",
}
"""Callables that pass their `**options` on, and the class that receives them."""


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda program: program.stem)
def test_program_for_an_earlier_release_runs_unchanged(program: Path) -> None:
    """Only DeprecationWarnings are allowed, and those for moved modules must point to the program's own line."""
    warnings = ["-W", "error", "-W", "always::DeprecationWarning"]
    run = subprocess.run([sys.executable, *warnings, program], capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    told = [line for line in run.stderr.splitlines() if "Update your import" in line]
    assert told
    assert all(line.startswith(f"{program}:") for line in told)


FIND_MODULES = """
import importlib.util, sys, swarmp2p
missing = [path for path in sys.argv[1:] if importlib.util.find_spec(path) is None]
assert not missing, missing
assert importlib.util.find_spec("swarmp2p.apps.studies.no_such_module") is None
"""


def test_the_module_aliases_of_0_3_0_still_resolve() -> None:
    """This includes the modules that only the entry of their package covers."""
    aliases = set().union(*map(module_paths, RELEASES_WITH_ALL_PATHS_KEPT)) - module_paths(RELEASE_0_3_0)
    assert "swarmp2p.apps.studies.site" in aliases - MODULES.keys()
    command = [sys.executable, "-c", FIND_MODULES, *sorted(aliases)]
    run = subprocess.run(command, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr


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
import warnings
with warnings.catch_warnings():
    warnings.filterwarnings("error", category=DeprecationWarning, module="__main__")
    for module, name in names:
        exec(f"from {module} import {name}")
"""


def test_documented_names_import_without_deprecation_warnings(run_with_frameworks) -> None:
    """This uses the shared process first, because an old path warns only once. JAX is not in the `dev` extra."""
    without = set() if find_spec("jax") else {"swarmp2p.adapters.jax"}
    run_with_frameworks(IMPORT_NAMES, names=sorted(pair for pair in supported() if pair[0] not in without))


SAME_MODULES = """
import importlib, sys
for old_path, new_path in moved.items():
    module = importlib.import_module(new_path)
    assert importlib.import_module(old_path) is module, old_path
    package, _, name = old_path.rpartition(".")
    assert getattr(__import__(package, fromlist=[name]), name) is module, old_path
files = [module.__file__ for module in {module for name, module in sys.modules.items() if name.startswith("swarmp2p")}]
assert len(files) == len(set(files)), "a module was loaded twice"
"""
RUN_ON_IMPORT = (
    r".*\.(templates\.\w+|private_inference\.(worker|mpc_circuits|mpc_arithmetic)|_leaves|_receiving|_steps)"
)
"""Modules that this test only locates: scripts, modules that let MPyC parse the command line, and optional C extensions."""


def test_every_old_path_yields_the_module_at_the_new_path(run_with_frameworks) -> None:
    imported = {old: new for old, new in MODULES.items() if not re.fullmatch(RUN_ON_IMPORT, new)}
    assert len(imported) > 300
    run_with_frameworks(SAME_MODULES, moved=imported)
    for old_path in MODULES.keys() - imported.keys():
        assert list(ROOT.glob(MODULES[old_path].replace(".", "/") + ".py*")), old_path


RESOLVE_PATHS = """
import pkgutil, warnings
missing = []
with warnings.catch_warnings():
    warnings.simplefilter("ignore", DeprecationWarning)
    for path in paths:
        try:
            pkgutil.resolve_name(path)
        except (ImportError, AttributeError) as error:
            missing.append(f"{path}: {error}")
assert not missing, missing
"""


@pytest.mark.parametrize("release", [*RELEASES, "HEAD"])
def test_every_import_path_that_a_release_showed_resolves(release: str, run_with_frameworks) -> None:
    """JAX is not in the `dev` extra, so only the recorded signatures check the names in its adapter."""
    paths = documented_import_paths(release)
    assert len(paths) > 40
    if not find_spec("jax"):
        paths = {path for path in paths if not path.startswith("swarmp2p.adapters.jax")}
    run_with_frameworks(RESOLVE_PATHS, paths=sorted(paths))


SAME_MEMBERS = """
import importlib, warnings
from swarmp2p.core.aliases import NAMES
for path, new_names in renamed.items():
    module = importlib.import_module(path)
    for old_name, new_name in new_names.items():
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            target, _, name = new_name.rpartition(":")
            assert getattr(module, old_name) is vars(importlib.import_module(target or path))[name], (path, old_name)
        expected = [] if old_name in NAMES else [f"{path}.{old_name} has been renamed to {new_name}."]
        assert [str(warning.message) for warning in caught] == expected
    assert not hasattr(module, "no_such_name")
"""


def test_every_old_name_yields_the_renamed_member(run_with_frameworks) -> None:
    tested = {path: names for path, names in renamed_members().items() if not re.fullmatch(RUN_ON_IMPORT, path)}
    if not find_spec("jax"):
        tested.pop("swarmp2p.adapters.jax", None)
    assert len(tested) > 200
    run_with_frameworks(SAME_MEMBERS, renamed=tested)


@pytest.mark.parametrize("old_path", ["swarmp2p.testing.simulator", "benchmarks.merge", "interop.chaos"])
def test_old_paths_run_as_scripts(old_path: str) -> None:
    command = [sys.executable, "-m", old_path, "--help"]
    run = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert run.returncode == 0, run.stderr
    assert run.stdout.startswith("usage:")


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


@pytest.mark.parametrize("release", RECORDS)
def test_documented_signatures_still_accept_the_calls_of_a_release(release: str, current_signatures) -> None:
    assert len(RECORDS[release]) > 400
    problems = signatures.incompatibilities(RECORDS[release], current_signatures)
    known = "|".join(KNOWN_DIFFERENCES.get(release, ()))
    assert [problem for problem in problems if not re.fullmatch(known, problem)] == []
