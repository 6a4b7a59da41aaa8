"""Checkpoints of a training script's local state, such as its optimizer, which let a restarted script resume exactly.

The state is saved when an interval has been trained, together with a hash of the model from which that interval started.
A restarted script that is given the same model is about to repeat the interval, and so it loads the checkpoint before.

`results/training_state/` holds one pickle file per checkpoint and rank, and `index.json`, which is replaced last:

    ```text
    {"version": 1, "swarm": "CONTRACT", "ranks": 1, "checkpoints": [{"number": 7, "base": "SHA256"}, {"number": 8, …}]}
    ```
"""

import hashlib
import json
import logging
import pickle
from collections.abc import Callable, Mapping, MutableMapping
from pathlib import Path
from typing import Any

import numpy as np

from swarmp2p.common.files import open_atomic_write, write_atomically
from swarmp2p.core.errors import ConfigError
from swarmp2p.programs.project_dir import RESULTS_DIR

_log = logging.getLogger(__name__)

TRAINING_STATE_DIR, _INDEX_FILE, _FORMAT_VERSION = "training_state", "index.json", 1
_DELETE_HINT = f"To continue with a new state, delete {RESULTS_DIR}/{TRAINING_STATE_DIR}/."


class TrainingStateKeeper:
    """The checkpoints of the objects that a script has registered. It does nothing while there are none.

    Args:
        directory: The directory for the checkpoints.
        swarm: The swarm's identifier. The checkpoints of another swarm are replaced.
        rank: The rank of this process.
        ranks: The number of processes that run the script.
    """

    def __init__(self, directory: Path, swarm: str, rank: int = 0, ranks: int = 1) -> None:
        self._directory, self._rank = directory, rank
        self._identity = {"version": _FORMAT_VERSION, "swarm": swarm, "ranks": ranks}
        self._objects: dict[str, Any] = {}
        self._checkpoints: list[dict[str, Any]] | None = None
        self._base, self._loaded = "", 0
        self._has_model = self._has_trained = self._has_unsaved_training = False
        self.transfer_on_all_ranks: Callable[[bool, int], object] = self.transfer
        """A function that calls `transfer` on every rank, and returns when all of them are done."""

    @property
    def names(self) -> set[str]:
        """The names of the registered objects."""
        return {*self._objects}

    def register(self, objects: Mapping[str, Any]) -> None:
        """Add objects to the state, or raise `ConfigError` if it is too late to restore them."""
        if self._has_model:
            raise ConfigError(
                "register_checkpoint() was called after training had started, so the state cannot be restored.",
                "Call it before `with SwarmCallback(…)` or run_learner().",
            )
        self._objects |= objects

    def before_training(self) -> None:
        """Note that the script is about to change its state."""
        self._has_trained = self._has_unsaved_training = True

    def before_loading_model(self, model: Path) -> None:
        """Note that the next interval starts from `model`. Before the first interval, restore the state that goes with it."""
        self._has_model = True
        if not self._objects:
            return
        self.save()
        with model.open("rb") as file:
            self._base = hashlib.file_digest(file, "sha256").hexdigest()
        self._restore(self._checkpoints_before_interval())

    def reset_with(self, reset: Callable[[], object]) -> None:
        """Apply `reset` to the latest state, and replace all checkpoints by the result. Schedules thus keep their place."""
        if self._objects:
            self._restore(self._read_index())
        reset()
        if self._objects:
            self._add_checkpoint([], base="")

    def _restore(self, earlier: list[dict[str, Any]]) -> None:
        if earlier and not self._has_trained and earlier[-1]["number"] != self._loaded:
            self._loaded = earlier[-1]["number"]
            self.transfer_on_all_ranks(False, self._loaded)

    def save(self) -> None:
        """Save the state if the script has trained since the last checkpoint."""
        if self._objects and self._has_unsaved_training:
            self._add_checkpoint(self._checkpoints_before_interval()[-1:], self._base)

    def _add_checkpoint(self, earlier: list[dict[str, Any]], base: str) -> None:
        number = 1 + max((checkpoint["number"] for checkpoint in self._read_index()), default=0)
        self.transfer_on_all_ranks(True, number)
        checkpoints = [*earlier, {"number": number, "base": base}]
        index = self._directory / _INDEX_FILE
        write_atomically(index, json.dumps(self._identity | {"checkpoints": checkpoints}).encode())
        self._checkpoints, self._has_unsaved_training = checkpoints, False
        kept = (_INDEX_FILE, *(f"{checkpoint['number']}-" for checkpoint in checkpoints))
        for path in self._directory.iterdir():
            if not path.name.startswith(kept):
                path.unlink()

    def _checkpoints_before_interval(self) -> list[dict[str, Any]]:
        checkpoints = self._read_index()
        return checkpoints[:-1] if checkpoints and checkpoints[-1]["base"] == self._base else checkpoints

    def _read_index(self) -> list[dict[str, Any]]:
        if self._checkpoints is not None:
            return self._checkpoints
        try:
            index = json.loads((self._directory / _INDEX_FILE).read_bytes())
        except FileNotFoundError:
            index = self._identity | {"checkpoints": []}
        except ValueError:
            raise ConfigError("The index of the saved training state is damaged.", _DELETE_HINT) from None
        if index["version"] != _FORMAT_VERSION:
            raise ConfigError("The training state was saved by a newer version of swarmp2p.", _DELETE_HINT)
        if index["swarm"] != self._identity["swarm"]:
            _log.warning("The saved training state belongs to another swarm, so it is replaced.")
            index["checkpoints"] = []
        elif index["ranks"] != self._identity["ranks"]:
            raise ConfigError(
                f"The training state was saved with ranks = {index['ranks']}, not {self._identity['ranks']}.",
                f"Use the earlier number of ranks. {_DELETE_HINT}",
            )
        self._checkpoints = [*index["checkpoints"]]
        return self._checkpoints

    def transfer(self, saves: bool, number: int) -> None:
        """Write this rank's file of the checkpoint `number`, or load it if `saves` is false."""
        path = self._directory / f"{number}-rank{self._rank}.pickle"
        if saves:
            self._directory.mkdir(exist_ok=True)
            states = {
                name: dict(item) if isinstance(item, MutableMapping) else item.state_dict()
                for name, item in self._objects.items()
            }
            with open_atomic_write(path) as file:
                pickle.dump(states, file)
            return
        try:
            with path.open("rb") as saved:
                states = pickle.load(saved)  # Only the script itself has written this file.
            for name, item in self._objects.items():
                if isinstance(item, MutableMapping):
                    _restore_in_place(item, states[name])
                else:
                    item.load_state_dict(states[name])
        except Exception as error:
            raise ConfigError(
                f"The saved training state does not fit the training script: {error!r}.", _DELETE_HINT
            ) from error


def _restore_in_place(current: Any, saved: Any) -> Any:
    """Return an object with the value of `saved`. It is `current` itself if that can be changed, because the script may
    hold other references to the arrays, lists and dictionaries in its state.
    """
    if isinstance(current, MutableMapping) and isinstance(saved, Mapping):
        restored = {key: _restore_in_place(current.get(key), value) for key, value in saved.items()}
        current.clear()
        current.update(restored)
    elif isinstance(current, list) and isinstance(saved, list):
        current[:] = map(_restore_in_place, [*current, *[None] * len(saved)], saved)
    elif type(current) is not type(saved) or not _has_same_layout(current, saved):
        return saved
    elif isinstance(current, np.ndarray):
        np.copyto(current, saved)
    elif hasattr(current, "copy_"):  # A PyTorch tensor.
        current.detach().copy_(saved)
    else:
        return saved
    return current


def _has_same_layout(first: Any, second: Any) -> bool:
    return all(getattr(first, name, None) == getattr(second, name, None) for name in ("shape", "dtype"))


def require_restorable(objects: Mapping[str, Any]) -> None:
    """Raise `ConfigError` unless the state of each object can be read, and restored in place."""
    for name, item in objects.items():
        has_methods = all(callable(getattr(item, method, None)) for method in ("state_dict", "load_state_dict"))
        if not (has_methods or isinstance(item, MutableMapping)):
            raise ConfigError(
                f"register_checkpoint() cannot restore `{name}`, which is of type {type(item).__name__}.",
                "Pass an object with state_dict() and load_state_dict(), or put plain values into a dictionary.",
            )
