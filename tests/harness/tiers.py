"""The pytest plugin for `--tier`, which selects files by their text, so that the other tiers' files are never imported."""

import re
from functools import cache
from pathlib import PurePosixPath

import pytest

TIERS = ("quick", "integration", "frameworks", "interop")
TIER_BY_DIRECTORY = {"tests/adapters/": "frameworks", "tests/sandbox/": "frameworks", "interop/": "interop"}
"""The directories whose tests all belong to one tier. Elsewhere, the marker `integration` decides."""
_MARKS_WHOLE_MODULE = re.compile(r"^pytestmark = (\[[^]]*)?pytest\.mark\.integration\b", re.MULTILINE)


def directory_of(path):
    """Return the directory, at most two levels deep, that has a test file's budget and subject."""
    return "/".join(PurePosixPath(path).parent.parts[:2])


def _tier_of_directory(path):
    return next((tier for directory, tier in TIER_BY_DIRECTORY.items() if path.startswith(directory)), None)


def tiers_of_file(path, source):
    """Return the tiers that may have a test in the file with this path, which is relative to the repository."""
    if tier := _tier_of_directory(path):
        return {tier}
    if _MARKS_WHOLE_MODULE.search(source):
        return {"integration"}
    return {"quick", "integration"} if "pytest.mark.integration" in source else {"quick"}


def tier_of_test(item):
    return _tier_of_directory(item.nodeid) or ("integration" if item.get_closest_marker("integration") else "quick")


@cache
def _read_tiers(path, root):
    return tiers_of_file(path.relative_to(root).as_posix(), path.read_text(encoding="utf-8"))


def _is_found_by_its_tier(item):
    return not item.config.getoption("--tier") or tier_of_test(item) in _read_tiers(item.path, item.config.rootpath)


def pytest_addoption(parser):
    parser.addoption("--tier", choices=TIERS, help="Run only the tests of this tier.")
    parser.addoption("--allow-no-tests", action="store_true", help="Succeed if the files have no test to run.")


def pytest_ignore_collect(collection_path, config):
    tier = config.getoption("--tier")
    if tier and collection_path.match("test_*.py") and tier not in _read_tiers(collection_path, config.rootpath):
        return True
    return None


def pytest_collection_modifyitems(config, items):
    if not (tier := config.getoption("--tier")):
        return
    # A test that its own tier cannot find stays here, and fails below. xdist would hide an error during the collection.
    others = {item for item in items if tier_of_test(item) != tier and _is_found_by_its_tier(item)}
    config.hook.pytest_deselected(items=list(others))
    items[:] = [item for item in items if item not in others]


def pytest_runtest_setup(item):
    if not _is_found_by_its_tier(item):
        pytest.fail(
            f"{item.path.name} imports its `integration` marker, so that tier would skip the file. "
            "Write `pytest.mark.integration` in the file itself.",
            pytrace=False,
        )


def pytest_sessionfinish(session):
    if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and session.config.getoption("--allow-no-tests"):
        session.exitstatus = pytest.ExitCode.OK


def pytest_terminal_summary(terminalreporter, exitstatus, config):
    tier = config.getoption("--tier")
    if not tier or exitstatus != pytest.ExitCode.NO_TESTS_COLLECTED or config.getoption("--allow-no-tests"):
        return
    paths = [config.invocation_params.dir / argument.partition("::")[0] for argument in config.args]
    if missing := [str(path) for path in paths if not path.exists()]:  # xdist hides pytest's own message.
        terminalreporter.line(f"There is no file or directory {missing[0]}. Check its spelling.")
    else:
        terminalreporter.line(
            f"No selected test belongs to the tier {tier}. To run tests of any tier, call `python -m pytest` directly."
        )
