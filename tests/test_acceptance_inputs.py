"""The inputs of this project's acceptance targets are complete, and a change makes only the right targets due."""

import ast
import fnmatch
import re
from collections.abc import Callable
from pathlib import Path

import pytest

from interop.acceptance.runner.inputs import Digests, hash_inputs
from interop.acceptance.runner.make_rules import definitions_used_by
from interop.acceptance.runner.python_sources import has_marked_cases
from interop.acceptance.runner.repository import File, Snapshot, read_checkout
from interop.acceptance.runner.targets import TARGETS_FILE, load_targets
from tests.reader.blocks import blocks_of

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[1]
LONG_RUNS = "tools/long-runs.mk"
TARGETS = load_targets(ROOT / TARGETS_FILE)
RELEASE_SET = {name for name, target in TARGETS.items() if target.release}
WHOLE_PACKAGE = RELEASE_SET | {"accept-tests", "accept-manual"}

DueAfter = Callable[..., set[str]]


@pytest.fixture(scope="module")
def files() -> Snapshot:
    return read_checkout(ROOT)


@pytest.fixture(scope="module")
def inputs(files: Snapshot) -> dict[str, Digests]:
    return {name: hash_inputs(target, files) for name, target in TARGETS.items()}


@pytest.fixture
def due_after(files: Snapshot, inputs: dict[str, Digests]) -> DueAfter:
    """A function that returns the targets which become due if a file gets another line, or has `old` replaced."""

    def find(path: str, old: str | None = None, new: str = "") -> set[str]:
        text = files[path].content.decode()
        edited = f"{text}\n# An edit\n" if old is None else text.replace(old, new)
        assert edited != text
        after = {**files, path: files[path]._replace(content=edited.encode())}
        return {name for name, target in TARGETS.items() if hash_inputs(target, after) != inputs[name]}

    return find


def recipe_of(target: str, files: Snapshot) -> str:
    return definitions_used_by(target, files)[f"rule {target}"]


@pytest.mark.parametrize(
    ("path", "targets"),
    [
        ("interop/acceptance/statistics/accept_cohort.py", {"accept-statistics"}),
        ("interop/acceptance/validators/accept_faults.py", {"accept-validators", "accept-release-failures"}),
        ("interop/manual/test_docs.py", {"accept-manual"}),
        ("tests/ml/merge/test_rules.py", {"accept-tests"}),
        ("interop/acceptance/embedding/accept_fleet.py", {"accept-embedding", "accept-release-devices"}),
        ("tests/core/test_model_slices.py", {"accept-mutations"}),
        ("tests/common/test_locks.py", set()),
        ("validator/app_test.go", set()),
        ("interop/acceptance/validators/faulty_network.py", {"accept-validators", "accept-release-failures"}),
        ("docs/guides/results/experiment-tracking.md", {"accept-tracking", "accept-manual"}),
        ("docs/reference/benchmarks.md", set()),
        ("CHANGELOG.md", set()),
    ],
)
def test_a_changed_test_or_page_affects_only_the_targets_that_use_it(due_after, path, targets):
    assert due_after(path) == targets


def test_changed_merge_code_affects_the_targets_that_depend_on_it(due_after):
    assert due_after("swarmp2p/ml/merge/mean_rules.py") == WHOLE_PACKAGE | {
        "accept-combinations",
        "accept-content",
        "accept-learning-results",
        "accept-loop",
        "accept-merge",
        "accept-migration",
        "accept-swarm-results",
    }


def test_changed_pins_affect_the_targets_that_install_them(due_after):
    assert due_after("constraints.txt") == TARGETS.keys() - {"accept-control"}
    assert due_after("Makefile", "mlflow==", "mlflow>=") == {"accept-tracking", "accept-debian"}


def test_only_the_linters_settings_in_pyproject_affect_no_target(due_after):
    assert due_after("pyproject.toml", '"Imports point down the layers"', '"Layers"') == set()
    assert due_after("pyproject.toml", '"trio>=', '"trio==') >= RELEASE_SET


def test_a_changed_recipe_affects_only_its_target(due_after):
    assert due_after(LONG_RUNS, "merge_bytes --need", "merge_bytes") == {"accept-merge"}


def test_a_new_file_with_a_long_case_is_an_input(files):
    added = {**files, "tests/test_new.py": File(b"@pytest.mark.long\ndef test_new(): ...")}
    assert "tests/test_new.py" in hash_inputs(TARGETS["accept-tests"], added)


def test_every_acceptance_run_and_no_benchmark_is_a_target(files):
    described = re.findall(r"^(accept-[a-z-]+):.* ## (?!Subset|Alias)", files[LONG_RUNS].content.decode(), re.MULTILINE)
    assert TARGETS.keys() == set(described)
    for name, target in TARGETS.items():
        assert target.has_long_form == ("$(LONG)" in recipe_of(name, files)), name
        assert target.release == name.startswith("accept-release-"), name


def test_every_pattern_matches_a_file(files):
    patterns = {pattern.removeprefix("!") for target in TARGETS.values() for pattern in target.inputs}
    assert {pattern for pattern in patterns if not fnmatch.filter(files, pattern)} == set()


def test_every_test_that_a_recipe_names_exists(files):
    for name in TARGETS:
        for pattern, test in re.findall(r"([\w/*]+\.py)(?:::(\w+))?", recipe_of(name, files)):
            assert fnmatch.filter(files, pattern), f"{name} runs {pattern}."
            assert not test or f"def {test}(".encode() in files[pattern].content, f"{name} runs {test}."


def test_the_release_set_depends_on_the_whole_package(files, inputs):
    assert RELEASE_SET
    for name in RELEASE_SET:
        assert set(fnmatch.filter(files, "swarmp2p/*")) <= inputs[name].keys(), name


def test_every_acceptance_file_belongs_to_a_target(files, inputs):
    expected = {path for path in fnmatch.filter(files, "interop/acceptance/*") if "/runner/" not in path}
    assert expected.difference(*inputs.values()) == {str(TARGETS_FILE)}


@pytest.mark.parametrize(
    ("marker", "targets"),
    [
        ("manual", ["accept-manual"]),
        ("packaging", ["accept-packaging"]),
        ("long", ["accept-tests", "accept-manual", "accept-packaging"]),
    ],
)
def test_every_file_with_marked_cases_belongs_to_their_target(files, inputs, marker, targets):
    """A mark that a test file imports from another module is invisible to the runner, so only `long_cases` may do that."""
    marked = {path for path in fnmatch.filter(files, "*.py") if has_marked_cases(files[path].content, marker)}
    marked -= {"tests/long_runs.py"}
    assert marked
    assert marked.difference(*(inputs[name] for name in targets)) == set()
    assert [path for path in marked if b"def test_" not in files[path].content] == []


def test_every_page_with_code_to_run_is_an_input_of_the_manual(files, inputs):
    for page in fnmatch.filter(files, "docs/*.md"):
        blocks = [block for block in blocks_of(ROOT / page) if block.language in ("bash", "python")]
        if any(not block.marks & {"untried", "picture"} for block in blocks) and not page.startswith(
            "docs/development/"
        ):
            assert page in inputs["accept-manual"], f"Add {page} to the inputs of accept-manual."


def test_every_page_that_an_acceptance_test_names_is_an_input(files, inputs):
    for name in TARGETS.keys() - RELEASE_SET:
        for path in fnmatch.filter(inputs[name], "interop/acceptance/*.py"):
            if b'.md"' in files[path].content:
                constants = (
                    node for node in ast.walk(ast.parse(files[path].content)) if isinstance(node, ast.Constant)
                )
                pages = {node.value for node in constants if node.value in files and node.value.endswith(".md")}
                assert pages <= inputs[name].keys(), f"{path} reads a page that is no input of {name}."
