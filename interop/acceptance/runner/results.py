"""The local record of acceptance runs, and the table that summarizes it."""

import json
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from datetime import timedelta
from pathlib import Path
from typing import Literal

from interop.acceptance.runner.repository import files_changed_since
from interop.acceptance.runner.targets import Target

RECORD_DIR = Path(".accept")
Outcome = Literal["passed", "failed", "interrupted", "checkout changed"]


@dataclass(frozen=True)
class Result:
    """One run of a target. It is stored as a JSON file beside its log."""

    target: str
    commit: str
    long: bool
    outcome: Outcome
    seconds: float
    log: str

    def save(self) -> None:
        """Write this result atomically."""
        temporary = Path(self.log).with_suffix(".tmp")
        temporary.write_text(json.dumps(asdict(self)) + "\n", encoding="utf-8")
        temporary.replace(temporary.with_suffix(".json"))


def next_log_path(target: Target) -> Path:
    """Return a path for a new run's log, which sorts after those of all earlier runs."""
    last = max((int(path.name[:6]) for path in RECORD_DIR.glob("[0-9]" * 6 + "-*")), default=0)
    return RECORD_DIR / f"{last + 1:06}-{target.name}.log"


def valid_results(target: Target, commit: str, *, long: bool) -> list[Result]:
    """Return the finished runs of `target` that are valid for `commit`, oldest first.

    If `long` is true, a pass of the target's short form does not count.
    """
    results = []
    for path in sorted(RECORD_DIR.glob(f"??????-{target.name}.json")):
        result = Result(**json.loads(path.read_text(encoding="utf-8")))
        too_short = long and target.has_long_form and not result.long
        if result.outcome == "failed" or (result.outcome == "passed" and not too_short):
            changed = files_changed_since(result.commit, commit)
            if changed is not None and not any(map(target.depends_on, changed)):
                results.append(result)
    return results


def has_passed(results: Sequence[Result]) -> bool:
    """Return whether the latest of a target's results is a pass."""
    return bool(results) and results[-1].outcome == "passed"


def format_table(results_by_target: Mapping[str, Sequence[Result]]) -> str:
    """Return a Markdown table of each target's latest result. It counts earlier failures, which reveal flaky tests."""
    lines = ["| Target | Commit | Duration | Result | Log |", "|---|---|---|---|---|"]
    for name, results in results_by_target.items():
        if not results:
            lines.append(f"| `{name}` | | | not run | |")
            continue
        *earlier, last = results
        failures = sum(result.outcome == "failed" for result in earlier)
        outcome = last.outcome + (f" (earlier failures: {failures})" if failures else "")
        command = f"{name} LONG=1" if last.long else name
        duration = timedelta(seconds=round(last.seconds))
        lines.append(f"| `{command}` | `{last.commit[:8]}` | {duration} | {outcome} | `{last.log}` |")
    return "\n".join(lines)
