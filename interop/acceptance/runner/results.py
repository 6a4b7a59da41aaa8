"""The record of acceptance runs, which all of a user's clones share.

A run has the files `TARGET/KEY/NUMBER.log` and `TARGET/KEY/NUMBER.json`, where `KEY` is the hash of its inputs. Each
file is written by one process only, so the record needs no lock.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Literal

from pydantic import BaseModel, ValidationError

from interop.acceptance.runner.inputs import Digests, key_of

Outcome = Literal["passed", "failed", "interrupted", "checkout changed"]
_NUMBER = "[0-9]" * 4


class Result(BaseModel, frozen=True, strict=True):
    """One run of a target."""

    target: str
    commit: str
    long: bool
    outcome: Outcome
    started_at: float
    """The Unix time."""
    seconds: float
    inputs: dict[str, str]

    def save(self, log: Path) -> None:
        """Write this result atomically beside the run's log."""
        temporary = log.with_suffix(".tmp")
        temporary.write_text(self.model_dump_json(), encoding="utf-8")
        temporary.replace(log.with_suffix(".json"))


def record_dir() -> Path:
    """Return the directory of the record."""
    cache = Path(os.environ.get("XDG_CACHE_HOME", ""))
    if not cache.is_absolute():  # The XDG specification says to ignore a relative path.
        cache = Path.home() / ".cache"
    return cache / "swarmp2p-dev" / "acceptance"


def create_log(target: str, inputs: Digests) -> Path:
    """Create a new run's log, whose name sorts after those of all earlier runs with the same inputs."""
    folder = record_dir() / target / key_of(inputs)
    folder.mkdir(parents=True, exist_ok=True)
    while True:
        last = max((int(path.name[:4]) for path in folder.glob(f"{_NUMBER}.*")), default=0)
        log = folder / f"{last + 1:04}.log"
        with suppress(FileExistsError):  # Another clone has just taken this number.
            log.touch(exist_ok=False)
            return log


def _read_result(path: Path) -> Result | None:
    try:
        result = Result.model_validate_json(path.read_bytes())
    except (OSError, ValidationError):
        return None
    is_in_place = path.parent.parts[-2:] == (result.target, key_of(result.inputs))
    return result if is_in_place else None


def read_results(target: str, inputs: Digests) -> dict[Path, Result | None]:
    """Return the runs with exactly these inputs by their logs, oldest first. A damaged result is None."""
    paths = sorted((record_dir() / target / key_of(inputs)).glob(f"{_NUMBER}.json"))
    return {path.with_suffix(".log"): _read_result(path) for path in paths}


def find_latest_pass(target: str) -> Result | None:
    """Return the target's most recent pass, whatever its inputs were."""
    results = map(_read_result, (record_dir() / target).glob(f"*/{_NUMBER}.json"))
    passes = [result for result in results if result is not None and result.outcome == "passed"]
    return max(passes, key=lambda result: result.started_at, default=None)
