"""Run the acceptance targets that have not passed on this commit, and print a Markdown table of the results."""

import argparse
import fcntl
import sys
import time
from collections.abc import Sequence

from interop.acceptance.runner.processes import run_make, supervise_descendants
from interop.acceptance.runner.repository import current_commit, uncommitted_changes
from interop.acceptance.runner.results import (
    RECORD_DIR,
    Outcome,
    Result,
    format_table,
    has_passed,
    next_log_path,
    valid_results,
)
from interop.acceptance.runner.targets import Target, load_targets

EXIT_INTERRUPTED = 130


class CheckoutChanged(Exception):
    """The files in the checkout are not those of the commit that is being tested."""


def require_unchanged_checkout(commit: str) -> None:
    """Raise `CheckoutChanged` unless exactly `commit` is checked out."""
    if current_commit() != commit:
        raise CheckoutChanged(f"The checkout moved away from {commit[:8]}. Run `make accept` in a separate clone.")
    if changes := uncommitted_changes():
        raise CheckoutChanged(
            f"The checkout has uncommitted changes, so its results belong to no commit:\n{changes}"
            "Commit or remove the changes. To test them without a record, run a target directly."
        )


def run_and_record(target: Target, commit: str, *, long: bool) -> None:
    """Run one target and save its result, even if it is interrupted."""
    log, start = next_log_path(target), time.monotonic()
    print(f"{target.name}: running, with its output in {log}", file=sys.stderr)
    outcome: Outcome = "interrupted"
    try:
        succeeded = run_make(target.name, log, long=long)
        require_unchanged_checkout(commit)
        outcome = "passed" if succeeded else "failed"
    except CheckoutChanged:
        outcome = "checkout changed"
        raise
    finally:
        Result(target.name, commit, long, outcome, time.monotonic() - start, str(log)).save()
        print(f"{target.name}: {outcome}", file=sys.stderr)


def run_targets(targets: Sequence[Target], commit: str, *, long: bool, rerun: bool) -> None:
    """Run the targets one at a time, because many of them have time bounds. A failure does not stop the others."""
    RECORD_DIR.mkdir(exist_ok=True)
    with (RECORD_DIR / "lock").open("w") as lock:
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            sys.exit("error: `make accept` is already running in this checkout. Use ARGS=--status to see its results.")
        supervise_descendants()
        for target in targets:
            if rerun or not has_passed(valid_results(target, commit, long=long)):
                run_and_record(target, commit, long=long and target.has_long_form)


def main() -> int:
    """Return the exit status, which is 0 only if every selected target has passed."""
    known = load_targets()
    parser = argparse.ArgumentParser(prog="python -m interop.acceptance.runner", description=__doc__)
    parser.add_argument("targets", nargs="*", metavar="TARGET", help=f"default: {', '.join(known)}")
    parser.add_argument("--long", action="store_true", help="require the long form of the targets that have one")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--rerun", action="store_true", help="also run the targets that have already passed")
    mode.add_argument("--status", action="store_true", help="only print the table")
    options = parser.parse_intermixed_args()
    if unknown := [name for name in options.targets if name not in known]:
        parser.error(f"Unknown target {unknown[0]}. Choose from: {', '.join(known)}")
    targets, commit, status = [known[name] for name in options.targets or known], current_commit(), 0
    try:
        require_unchanged_checkout(commit)
        if not options.status:
            run_targets(targets, commit, long=options.long, rerun=options.rerun)
    except CheckoutChanged as error:
        print(f"error: {error}", file=sys.stderr)
        status = 1
    except KeyboardInterrupt:
        print("Interrupted. Run `make accept` again to resume.", file=sys.stderr)
        status = EXIT_INTERRUPTED
    results = {target.name: valid_results(target, commit, long=options.long) for target in targets}
    print(format_table(results))
    return status or int(not all(map(has_passed, results.values())))


if __name__ == "__main__":
    sys.exit(main())
