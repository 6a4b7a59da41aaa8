"""Snapshots of a ClientApp's `context.state`, from which a repeated round starts as it did the first time.

The calls of a ClientApp are numbered in steps: step `2 r - 1` trains in round `r`, and step `2 r` evaluates the model
of that round. A file `STEP.cbor` holds the state after a step that changed it. It is a CBOR map with `version` and
`records`, which maps each record's name to its kind (`arrays`, `metrics` or `config`) and its entries. An array is
stored as its dtype, shape, serialization type and bytes.
"""

import os
from pathlib import Path
from typing import Any, TypeAlias

import cbor2

from swarmp2p import ConfigError

FORMAT_VERSION = 1
MAX_SNAPSHOTS = 6
"""The number of snapshots that are kept, which allows the last two rounds to be repeated."""

Records: TypeAlias = dict[str, list[Any]]


class StateSnapshots:
    """The snapshots in one directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory

    def load_before(self, step: int) -> Records:
        """Return the state with which `step` starts.

        Raises:
            ConfigError: If the snapshot is corrupted, has a later version, or is no longer kept.
        """
        steps = self._steps()
        earlier = [number for number in steps if number < step]
        hint = f"To continue with an empty state, delete results/{self._directory.parent.name}/."
        if step and not earlier and len(steps) >= MAX_SNAPSHOTS:
            raise ConfigError(f"The app's context.state from before round {(step + 1) // 2} is no longer stored.", hint)
        if not earlier:
            return {}
        path = self._path(earlier[-1])
        try:
            document = cbor2.loads(path.read_bytes())
            version, records = document["version"], dict(document["records"])
        except (cbor2.CBORError, KeyError, TypeError, ValueError):
            raise ConfigError(f"The app's context.state in {path.name} is corrupted.", hint) from None
        if version != FORMAT_VERSION:
            raise ConfigError(
                f"The app's context.state in {path.name} has the unknown format version {version}.", "Upgrade swarmp2p."
            )
        return records

    def save(self, step: int, records: Records | None) -> None:
        """Record the state after `step`. `None` means that the step left the state unchanged."""
        # Repeated training invalidates the later steps. A repeated evaluation does not: after a restart, the node
        # evaluates a model again, but submits the update that it has already trained from that model.
        for number in self._steps():
            if (number > step and step % 2) or (number == step and records is None):
                self._path(number).unlink()
        if records is None:
            return
        self._directory.mkdir(parents=True, exist_ok=True)
        partial = self._directory / "partial"
        with partial.open("wb") as file:
            cbor2.dump({"version": FORMAT_VERSION, "records": records}, file)
            file.flush()
            os.fsync(file.fileno())
        partial.replace(self._path(step))
        for number in self._steps()[:-MAX_SNAPSHOTS]:
            self._path(number).unlink()

    def _steps(self) -> list[int]:
        return sorted(int(path.stem) for path in self._directory.glob("*.cbor") if path.stem.isdecimal())

    def _path(self, step: int) -> Path:
        return self._directory / f"{step}.cbor"
