"""Run the acceptance targets that have no valid pass, and print a Markdown table of the results."""

import argparse
import fcntl
import os
import sys
import time
from collections.abc import Mapping

from interop.acceptance.runner.inputs import Digests, hash_inputs
from interop.acceptance.runner.processes import run_make, supervise_descendants
from interop.acceptance.runner.repository import (
    current_commit,
    find_commit,
    read_checkout,
    read_commit,
    uncommitted_changes,
)
from interop.acceptance.runner.results import Outcome, Result, create_log, record_dir
from interop.acceptance.runner.status import Baseline, Status, find_status, format_table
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


def lock_checkout() -> None:
    """Reserve the checkout until this process exits, because targets install programs into it."""
    try:
        fcntl.flock(os.open(".", os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        sys.exit("error: `make accept` is already running in this checkout. Use ARGS=--status to see its results.")


def run_and_record(target: str, inputs: Digests, commit: str, *, long: bool) -> None:
    """Run one target and save its result, even if it is interrupted."""
    log = create_log(target, inputs)
    started_at = time.time()
    start = time.monotonic()
    print(f"{target}: running, with its output in {log}", file=sys.stderr)
    outcome: Outcome = "interrupted"
    try:
        succeeded = run_make(target, log, long=long)
        require_unchanged_checkout(commit)
        outcome = "passed" if succeeded else "failed"
    except CheckoutChanged:
        outcome = "checkout changed"
        raise
    finally:
        Result(
            target=target,
            commit=commit,
            long=long,
            outcome=outcome,
            started_at=started_at,
            seconds=time.monotonic() - start,
            inputs=dict(inputs),
        ).save(log)
        print(f"{target}: {outcome}", file=sys.stderr)


def parse_options(known: Mapping[str, Target]) -> argparse.Namespace:
    """Parse the command line. In the result, `targets` holds the selected targets, and `since` a full commit hash."""
    parser = argparse.ArgumentParser(prog="python -m interop.acceptance.runner", description=__doc__)
    parser.add_argument(
        "targets", nargs="*", metavar="TARGET", help=f"default: the release set; choose from: {', '.join(known)}"
    )
    parser.add_argument("--all", action="store_true", help="consider every target, and not only the release set")
    parser.add_argument(
        "--since", metavar="REVISION", help="like --all, but skip the targets whose inputs are those of this revision"
    )
    parser.add_argument("--long", action="store_true", help="require the long form of the targets that have one")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--rerun", action="store_true", help="also run the targets that are not due")
    mode.add_argument("--status", action="store_true", help="only print the table")
    options = parser.parse_intermixed_args()
    if unknown := [name for name in options.targets if name not in known]:
        parser.error(f"Unknown target {unknown[0]}. Choose from: {', '.join(known)}")
    if options.all and options.targets:
        parser.error("Pass either --all or the names of targets.")
    if (revision := options.since) is not None:
        options.since = find_commit(revision)
        if options.since is None:
            parser.error(f"--since names {revision!r}, which is no commit of this clone. Check it with `git log`.")
    names = options.targets or [
        name
        for name, target in known.items()
        if options.all or options.since or target.release or (options.long and target.has_long_form)
    ]
    options.targets = [known[name] for name in dict.fromkeys(names)]
    return options


def main() -> int:
    """Return the exit status, which is 0 only if no selected target is due."""
    options = parse_options(load_targets())
    commit = current_commit()
    # A run reads the commit, so that an edit which is undone in time cannot get into its key.
    files = read_checkout() if options.status else read_commit(commit)
    inputs = {target.name: hash_inputs(target, files) for target in options.targets}
    baselines = {}
    if options.since:
        old_files = read_commit(options.since)
        baselines = {target.name: Baseline(options.since, hash_inputs(target, old_files)) for target in options.targets}

    def status_of(target: Target) -> Status:
        return find_status(target, inputs[target.name], baselines.get(target.name), long=options.long)

    exit_status = 0
    try:
        if not options.status:
            require_unchanged_checkout(commit)
            lock_checkout()
            supervise_descendants()
            # Targets run one at a time, because many of them have deadlines. A failure does not stop the others.
            for target in options.targets:
                if options.rerun or status_of(target).is_due:
                    run_and_record(target.name, inputs[target.name], commit, long=options.long and target.has_long_form)
    except CheckoutChanged as error:
        print(f"error: {error}", file=sys.stderr)
        exit_status = 1
    except KeyboardInterrupt:
        print("Interrupted. Repeat the command to resume.", file=sys.stderr)
        exit_status = EXIT_INTERRUPTED
    statuses = [status_of(target) for target in options.targets]
    print(f"The logs are in {record_dir()}.", file=sys.stderr)
    print(format_table(statuses))
    return exit_status or int(any(status.is_due for status in statuses))


if __name__ == "__main__":
    sys.exit(main())
