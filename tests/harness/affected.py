"""Run the stages and test files of `.ci/run` that the changes since a revision affect."""

import argparse
import shlex
import subprocess
import sys
from pathlib import PurePosixPath

from interop.acceptance.runner.inputs import add_support_files, hash_inputs, match_patterns
from interop.acceptance.runner.python_sources import files_imported_by
from interop.acceptance.runner.repository import find_commit, read_checkout, read_commit
from interop.acceptance.runner.targets import Target, load_patterns
from tests.harness.tiers import TIERS, directory_of, tiers_of_file

TEST_FILES = ["tests/test_*.py", "tests/*/test_*.py", "interop/test_*.py", "interop/*/test_*.py"]
TEST_CODE = ["tests/*.py", "interop/*.py"]


def _is_affected(path, changed, files):
    """Return whether a test file or its helpers have changed, import a changed module, or name a changed data file."""
    if not changed.isdisjoint(add_support_files([path], files, uses_pytest=True)):
        return True
    # What conftest.py imports from the package is left out here, because it would select every test.
    sources = [each for each in add_support_files([path], files, uses_pytest=False) if each.endswith(".py")]
    data_names = {PurePosixPath(each).name.encode() for each in changed if not each.endswith(".py")}
    return any(
        not changed.isdisjoint(files_imported_by(source, files))
        or any(name in files[source].content for name in data_names)
        for source in sources
    )


def find_affected_tests(changed, old, new):
    """Return the test files of the snapshot `new` that the `changed` paths affect."""
    directories = {name for name, patterns in load_patterns("subjects").items() if match_patterns(patterns, changed)}
    files = {**old, **new}  # A test that still imports a deleted module is affected too.
    tests = sorted(match_patterns(TEST_FILES, new))
    return [path for path in tests if directory_of(path) in directories or _is_affected(path, changed, files)]


def _tiers_of(path, files):
    return tiers_of_file(path, files[path].content.decode())


def plan(old, new):
    """Return the Make targets to run after the snapshot `old` has become `new`, each with its test files or None for all."""
    changed = {path for path in old.keys() | new.keys() if old.get(path) != new.get(path)}
    tests = find_affected_tests(changed, old, new)
    steps = {}
    for name, patterns in load_patterns("stages").items():
        stage = Target(name, patterns)
        # Quick tests are cheap, and they notice much of what lies outside a directory's subject.
        needs_all_quick_tests = name == "quick" and changed != match_patterns(TEST_CODE, changed)
        if needs_all_quick_tests or hash_inputs(stage, old) != hash_inputs(stage, new):
            steps[name] = None
        elif name in TIERS and (selected := [path for path in tests if name in _tiers_of(path, new)]):
            steps[name] = selected
    return steps


def _run(name, tests):
    arguments = [] if tests is None else ["--allow-no-tests", *tests]
    print(f"== make {name}", flush=True)
    command = ["make", "--no-print-directory", name, f"ARGS={shlex.join(arguments)}"]
    return subprocess.run(command, check=False).returncode == 0


def main():
    parser = argparse.ArgumentParser(prog="make affected", description=__doc__)
    parser.add_argument("--since", metavar="REVISION", default="HEAD", help="default: HEAD, for uncommitted changes")
    parser.add_argument("--list", action="store_true", help="only print the stages and test files")
    options = parser.parse_args()
    if (commit := find_commit(options.since)) is None:
        parser.error(f"--since names {options.since!r}, which is no commit of this clone. Check it with `git log`.")

    steps = plan(read_commit(commit), read_checkout())
    if not steps:
        print(
            f'No change since {options.since} affects a stage. To include earlier commits, pass ARGS="--since REVISION".'
        )
        return 0
    for name, tests in steps.items():
        print(f"make {name}" if tests is None else f"make {name}, only {len(tests)} of its files")
        if options.list and tests:
            print("\n".join(f"  {path}" for path in tests))
    failed = [] if options.list else [name for name, tests in steps.items() if not _run(name, tests)]
    print(f'To see which acceptance runs are affected too, run: make accept ARGS="--since {options.since} --status"')
    if failed:
        print(f"Failed: {', '.join(failed)}", file=sys.stderr)
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
