"""A site's record of the states that it has derived from the totals, against which it checks each merged state.

The merged state is the mean of the sites' copies, so any one site can set it to whatever it likes.
"""

import hashlib
import json
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import numpy as np

from swarmp2p.common.files import write_atomically
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.programs.project_dir import RESULTS_DIR
from swarmp2p.sandbox.script_api import get_script_context
from swarmp2p.statistics.survival.fixed_point_sums import FloatArray

STATE_RECORD_FILE = "analysis_states.json"
_FORMAT_VERSION = 1
_MAX_STATES_PER_ANALYSIS = 64
_SOLVED_ARRAYS = frozenset({"fits", "coefficients", "best", "log"})
_SOLVER_TOLERANCE = 1e-3
"""The allowed difference in `_SOLVED_ARRAYS`. An ill-conditioned Newton step magnifies a machine's last bits by 1e10."""
_NEW_SWARM_HINT = "Repeat the analysis in a new swarm or study."


class ForgedStateError(SwarmError):
    """The error raised when a merged model contradicts what this site has sent or derived."""


class StateRecord:
    """The states that a site has derived in one swarm.

    Args:
        path: The file that keeps the record across restarts, or None to keep it in memory.
        swarm: The swarm's identifier. The record of another swarm is ignored.
        has_merged: Returns whether the swarm has merged a round. By default, it has once a state was recorded.

    Raises:
        ConfigError: If the file is damaged.
    """

    def __init__(
        self, path: Path | None = None, swarm: str = "", *, has_merged: Callable[[], bool] | None = None
    ) -> None:
        self._path, self._swarm = path, swarm
        self._has_merged = has_merged
        self._initial_digest: str | None = None
        self._states: dict[str, list[Mapping[str, Any]]] = {}
        if path is None or not path.exists():
            return
        try:
            stored = json.loads(path.read_bytes())
            if (stored["version"], stored["swarm"]) == (_FORMAT_VERSION, swarm):
                self._initial_digest, self._states = stored["initial"], dict(stored["states"])
        except (ValueError, KeyError, TypeError):
            raise ConfigError(f"{path} is damaged.", f"Delete the file. {_NEW_SWARM_HINT}") from None

    @property
    def is_empty(self) -> bool:
        """Whether this site has not derived any state."""
        return not self._states

    def is_initial_model(self, weights: Mapping[str, Any]) -> bool:
        """Return whether a model is the swarm's initial one, which is the first that this record was shown."""
        if self._has_merged() if self._has_merged else self._states:
            return False
        digest = hashlib.sha256()
        for name in sorted(weights):
            digest.update(np.asarray(weights[name]).tobytes())
        if self._initial_digest is None:
            self._initial_digest = digest.hexdigest()
            self._save()
        return self._initial_digest == digest.hexdigest()

    def add(self, analysis: str, state: Mapping[str, FloatArray]) -> None:
        """Record a state before any sums for it are sent."""
        states, values = self._states.get(analysis, []), {name: state[name].tolist() for name in state}
        if values not in states:
            self._states[analysis] = [*states, values][-_MAX_STATES_PER_ANALYSIS:]
            self._save()

    def list_states(self, analysis: str) -> list[Mapping[str, Any]]:
        """Return the recorded states of an analysis, with lists in place of arrays."""
        return self._states.get(analysis, [])

    def require_derived(
        self, analysis: str, state: Mapping[str, FloatArray], initial: Mapping[str, FloatArray]
    ) -> None:
        """Raise `ForgedStateError` unless `state` is the `initial` one or was recorded."""
        if any(_is_close(state, own) for own in (*reversed(self._states.get(analysis, [])), initial)):
            return
        if self.is_empty:
            raise ForgedStateError(
                f"This site cannot check the merged state of the {analysis} analysis, so it sends no more sums.",
                f"{RESULTS_DIR}/{STATE_RECORD_FILE} was lost, or swarmp2p was upgraded during the analysis. "
                f"{_NEW_SWARM_HINT}",
            )
        raise ForgedStateError(
            f"The merged state of the {analysis} analysis does not follow from the previous totals, so this site sends "
            f"no more sums.",
            "Unless this site was restored from a backup, another site has altered the state. Tell your partners, and "
            "do not use the results.",
        )

    def _save(self) -> None:
        if self._path is not None:
            fields = {"version": _FORMAT_VERSION, "swarm": self._swarm, "initial": self._initial_digest}
            write_atomically(self._path, json.dumps(fields | {"states": self._states}).encode())


def open_project_record(sites: int) -> StateRecord | None:
    """Return the record in `results/`, if a node runs this script in a swarm whose rounds wait for all `sites`.

    In any other swarm, a site can miss the totals from which a state follows.
    """
    context = get_script_context()
    if context is None or not context.peer_settings or context.peer_settings.get("part"):
        return None
    if not context.terms.founded or context.terms.min_updates < sites:
        return None
    path = context.folder / RESULTS_DIR / STATE_RECORD_FILE
    return StateRecord(
        path, context.terms.digest.hex(), has_merged=lambda: bool(context.progress and context.progress.merged_rounds)
    )


def _is_close(state: Mapping[str, FloatArray], own: Mapping[str, Any]) -> bool:
    return all(
        np.allclose(values, own[name], _SOLVER_TOLERANCE, _SOLVER_TOLERANCE)
        if name.rpartition(".")[2] in _SOLVED_ARRAYS
        else np.allclose(values, own[name], 1e-10, 1e-44)
        for name, values in state.items()
    )
