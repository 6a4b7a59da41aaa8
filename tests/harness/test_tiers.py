"""Every test belongs to exactly one tier, and a tier imports only its own files."""

import pytest

from tests.harness.cpu_time import COLLECTION, format_report
from tests.harness.tiers import tiers_of_file

pytest_plugins = ["pytester"]

MARKER = "pytest.mark." + "integration"  # In one piece, it would make that tier import this file.
PLAIN = "def test_plain(): ...\n"
MIXED = f"import pytest\n{PLAIN}@{MARKER}\ndef test_marked(): ...\n"


@pytest.mark.parametrize(
    ("path", "source", "tiers"),
    [
        ("tests/core/test_a.py", PLAIN, {"quick"}),
        ("tests/core/test_a.py", MIXED, {"quick", "integration"}),
        ("tests/core/test_a.py", f"pytestmark = {MARKER}\n", {"integration"}),
        ("tests/core/test_a.py", f"pytestmark = [\n    other,\n    {MARKER},\n]\n", {"integration"}),
        ("tests/core/test_a.py", f"pytestmark = [other]\n{MIXED}", {"quick", "integration"}),
        ("tests/adapters/test_a.py", MIXED, {"frameworks"}),
        ("interop/peer/test_a.py", PLAIN, {"interop"}),
    ],
)
def test_a_files_path_and_text_give_its_tiers(path, source, tiers):
    assert tiers_of_file(path, source) == tiers


@pytest.fixture
def run_tier(pytester, monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    pytester.makeini("[pytest]\nmarkers = integration")
    return lambda *arguments: pytester.runpytest_inprocess("-p", "tests.harness.tiers", "--tier", *arguments)


def test_a_tier_runs_its_tests_without_importing_the_files_of_others(pytester, run_tier):
    pytester.makepyfile(test_mixed=MIXED, test_slow=f"import missing_framework\npytestmark = {MARKER}")
    run_tier("quick").assert_outcomes(passed=1, deselected=1)
    run_tier("integration").assert_outcomes(errors=1, deselected=1)


def test_an_imported_marker_fails_its_test_instead_of_hiding_it(pytester, run_tier):
    pytester.makepyfile(marks=f"import pytest\nslow = {MARKER}", test_a=f"from marks import slow\n@slow\n{PLAIN}")
    result = run_tier("quick")
    result.assert_outcomes(errors=1)
    assert "test_a.py imports its `integration` marker" in result.stdout.str()


def test_an_empty_selection_fails_unless_it_is_allowed(pytester, run_tier):
    pytester.makepyfile(test_a=PLAIN)
    result = run_tier("integration")
    assert result.ret == pytest.ExitCode.NO_TESTS_COLLECTED
    assert "No selected test belongs to the tier integration" in result.stdout.str()
    assert run_tier("integration", "--allow-no-tests").ret == pytest.ExitCode.OK


def test_the_report_names_the_slowest_files_of_a_directory_over_its_budget():
    seconds = {
        COLLECTION: 20,
        "tests/peer/round/test_a.py": 9,
        "tests/peer/test_b.py": 22,
        "tests/core/test_c.py": 5,
        "tests/new/test_d.py": 2,
    }
    budgets = {COLLECTION: 20, "tests/peer": 30, "tests/core": 8, "tests/not_run": 50}
    assert [" ".join(line.split()) for line in format_report(seconds, budgets)] == [
        "CPU s budget",
        "tests/peer 31 30 over: test_b.py 22, test_a.py 9",
        "imports and collection 20 20",
        "tests/new 2 0 over: test_d.py 2",
        "others 5 8",
        "total 58 58",
    ]
