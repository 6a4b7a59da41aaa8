"""Decides whether a target is due, and summarizes the targets in a table."""

from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path

from interop.acceptance.runner.inputs import Digests, changed_inputs
from interop.acceptance.runner.results import Result, find_latest_pass, read_results, record_dir
from interop.acceptance.runner.targets import Target

MAX_NAMED_INPUTS = 3


@dataclass(frozen=True)
class Baseline:
    """A target's inputs at an earlier commit."""

    commit: str
    inputs: Digests


@dataclass(frozen=True)
class Status:
    """A target's state, with the run that decides it, if there is one."""

    target: str
    is_due: bool
    summary: str
    result: Result | None = None
    log: Path | None = None


def _describe_changes(baseline: Baseline, inputs: Digests) -> str:
    changed = changed_inputs(baseline.inputs, inputs)
    names = ", ".join(f"`{name}`" for name in changed[:MAX_NAMED_INPUTS])
    if len(changed) > MAX_NAMED_INPUTS:
        names += f" and {len(changed) - MAX_NAMED_INPUTS} more"
    return f"{names} changed since `{baseline.commit[:8]}`"


def _status_without_result(target: str, inputs: Digests, baseline: Baseline | None) -> Status:
    if baseline is not None and baseline.inputs == inputs:
        return Status(target, False, f"unchanged since `{baseline.commit[:8]}`")
    if baseline is None and (latest := find_latest_pass(target)):
        baseline = Baseline(latest.commit, latest.inputs)
    if baseline is None or baseline.inputs == inputs:
        return Status(target, True, "due: no pass is recorded")
    return Status(target, True, f"due: {_describe_changes(baseline, inputs)}")


def find_status(target: Target, inputs: Digests, baseline: Baseline | None, *, long: bool) -> Status:
    """Return the state of a target, which its latest finished run with these `inputs` decides.

    Without such a run, the target is due unless its inputs equal the `baseline`. If `long` is true, a pass of the short
    form does not count. A damaged result counts like a failure, because it may have been one.
    """
    needs_long_form = long and target.has_long_form
    runs = [
        (log, result)
        for log, result in read_results(target.name, inputs).items()
        if result is None
        or result.outcome == "failed"
        or (result.outcome == "passed" and (result.long or not needs_long_form))
    ]
    if not runs:
        return _status_without_result(target.name, inputs, baseline)
    *earlier, (log, latest) = runs
    summary = "due: the result is damaged" if latest is None else latest.outcome
    if failures := sum(result is not None and result.outcome == "failed" for _, result in earlier):
        summary += f" (earlier failures: {failures})"
    return Status(target.name, latest is None or latest.outcome != "passed", summary, latest, log)


def format_table(statuses: Iterable[Status]) -> str:
    """Return a Markdown table, whose logs are relative to the record's directory."""
    lines = ["| Target | Commit | Duration | Result | Log |", "|---|---|---|---|---|"]
    for status in statuses:
        command = status.target
        commit = duration = ""
        if result := status.result:
            command += " LONG=1" if result.long else ""
            commit = f"`{result.commit[:8]}`"
            duration = str(timedelta(seconds=round(result.seconds)))
        log = f"`{status.log.relative_to(record_dir())}`" if status.log else ""
        lines.append(f"| `{command}` | {commit} | {duration} | {status.summary} | {log} |")
    return "\n".join(lines)
