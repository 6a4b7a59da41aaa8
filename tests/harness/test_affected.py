"""`make affected` selects the stages and test files that a change can break, and leaves out the others."""

import re
from pathlib import Path

import pytest

from interop.acceptance.runner.inputs import match_patterns
from interop.acceptance.runner.repository import File, read_checkout
from interop.acceptance.runner.targets import load_patterns
from tests.harness.affected import TEST_FILES, plan
from tests.harness.tiers import TIERS, directory_of

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]


@pytest.fixture(scope="module")
def files():
    return read_checkout(ROOT)


def plan_after_editing(path, files):
    return plan(files, {**files, path: File(files[path].content + b"\n# An edit\n")})


def test_no_change_runs_nothing(files):
    assert plan(files, files) == {}


def test_an_edited_test_runs_alone(files):
    path = "tests/core/test_pacing.py"
    assert plan_after_editing(path, files) == {"lint": None, "quick": [path]}


def test_an_edited_helper_runs_its_users_in_every_tier(files):
    steps = plan_after_editing("tests/quick_swarm.py", files)
    assert "tests/peer/test_memory_swarm.py" in steps["quick"]
    assert "tests/peer/test_memory_swarm.py" in steps["integration"]
    assert "tests/adapters/test_tied_weights.py" in steps["frameworks"]
    assert "interop/peer/test_full_disk.py" in steps["interop"]
    assert "tests/core/test_pacing.py" not in steps["quick"]


def test_an_edited_module_runs_all_quick_tests_and_the_slow_ones_of_its_subject(files):
    steps = plan_after_editing("swarmp2p/money/__init__.py", files)
    assert steps["lint"] is steps["types"] is steps["quick"] is None
    assert "tests/money/test_payments.py" in steps["integration"]
    assert "tests/peer/test_swarm.py" not in steps["integration"]
    assert "interop/compatibility/test_released.py" in steps["interop"]
    assert steps.keys().isdisjoint({"contracts", "validator-test", "migration-test"})


def test_a_deleted_helper_runs_the_tests_that_still_import_it(files):
    without = {path: file for path, file in files.items() if path != "tests/peer/guest_support.py"}
    assert "tests/peer/test_closing.py" in plan(files, without)["integration"]


@pytest.mark.parametrize(
    ("path", "stages"),
    [
        ("contracts/src/Swarm.sol", {"contracts"}),
        ("validator/main.go", {"validator-test"}),
        ("docs/install.md", {"docs", "quick"}),
        ("constraints.txt", {*TIERS, "types"}),
    ],
)
def test_other_inputs_run_their_whole_stages(files, path, stages):
    assert stages <= {name for name, tests in plan_after_editing(path, files).items() if tests is None}


def test_the_map_has_every_stage_directory_and_module(files):
    (stages,) = re.findall(r"^stages=\((.*)\)$", files[".ci/run"].content.decode(), re.MULTILINE)
    assert {*load_patterns("stages")} == {*stages.split(), "lint", "quick"} - {"test"}

    subjects = load_patterns("subjects")
    assert {*subjects} == {directory_of(path) for path in match_patterns(TEST_FILES, files)}
    for patterns in (*subjects.values(), *load_patterns("stages").values()):
        assert [pattern for pattern in patterns if not match_patterns([pattern.lstrip("!")], files)] == []
