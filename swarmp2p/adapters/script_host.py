"""What a callback needs from the application that runs it as a project's training script.

Such a script names no swarm and opens no peer. Its host supplies the terms, and an object that stands for the peer.
"""

import os
import sys
from collections.abc import Callable, Mapping
from importlib import import_module
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Protocol, Self, TypeAlias

from swarmp2p.adapters.site_minimum import SiteMinimum, require_one_answer
from swarmp2p.common.child_environment import PEER_CONNECTION_ENV_VAR
from swarmp2p.common.file_names import TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError, LearnerFailed
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE

if TYPE_CHECKING:  # A light device imports this module, and does not have these.
    from multiformats import CID

    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.peer.events import Result, Round
    from swarmp2p.peer.learner import Learner

_HOST_MODULE = "swarmp2p.sandbox.script_api"
"""The module that provides the host. A script that is run by hand imports only a callback, so nothing else can load it."""

PredictFunction: TypeAlias = Callable[[Any], Any]
"""A function from a `DataFrame` of unlabeled rows to one value per row, or one column of probabilities per class."""


class OtherRankFailed(LearnerFailed):
    """The error raised on one rank of a distributed training job because another rank has failed or exited."""


class RoundCounts(Protocol):
    """The part of `Status` that a script's peer knows too."""

    @property
    def round(self) -> int: ...
    @property
    def merged_rounds(self) -> int: ...
    @property
    def max_rounds(self) -> int: ...
    @property
    def interval(self) -> int: ...


class ScriptPeer(Protocol):
    """The part of `BlockingSwarmPeer` that a project's training script has."""

    def __enter__(self) -> Self: ...
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None, /
    ) -> None: ...
    def run(self, on_round: "Callable[[Round], object] | None" = None, /) -> "Result": ...
    def status(self) -> RoundCounts: ...
    def export(self, path: str | Path, which: str | None = None, /) -> Path: ...
    @property
    def head(self) -> "CID | None": ...
    @property
    def best(self) -> "CID | None": ...


class Checkpoints(Protocol):
    """The checkpoints of the objects that a script has passed to `register_checkpoint`."""

    transfer_on_all_ranks: Callable[[bool, int], object]

    @property
    def names(self) -> set[str]: ...
    def transfer(self, saves: bool, number: int, /) -> None: ...


class ScriptHost(Protocol):
    """The application's side of a training script's process. `sandbox.script_api` documents the members."""

    connected_ranks: int
    has_swarm_stopped: bool

    @property
    def terms(self) -> "Manifest": ...
    @property
    def params(self) -> Mapping[str, Any]: ...
    @property
    def peer_settings(self) -> Mapping[str, Any]: ...
    @property
    def state_keeper(self) -> Checkpoints: ...
    def make_peer(
        self, learner: "Learner", weight: int | Callable[[], int], predict: PredictFunction | None
    ) -> ScriptPeer: ...
    def read_site_minimum(self) -> SiteMinimum: ...
    def lasting_output_path(self, path: Path) -> Path: ...


def find_main_script_folder() -> Path | None:
    """Return the directory that would be the project of this process's main script, if that script is in `program/`."""
    script = Path(getattr(sys.modules["__main__"], "__file__", None) or "none").resolve()
    return script.parents[1] if script.parent.name == TRAINING_SCRIPT_DIR else None


def find_script_host() -> ScriptHost | None:
    """Return the host of this process, or None if it is not a project's training script."""
    if PEER_CONNECTION_ENV_VAR not in os.environ and find_main_script_folder() is None:
        return None
    host: ScriptHost | None = import_module(_HOST_MODULE).get_script_context()
    return host


def require_script_host() -> ScriptHost:
    """Return the host of a callback that has no manifest, or raise `ConfigError`."""
    if (host := find_script_host()) is None:
        raise missing_manifest_error()
    return host


def missing_manifest_error() -> ConfigError:
    """Return the error for a program that names no swarm, although it is no project's script."""
    return ConfigError(
        "No swarm manifest (swarm.toml) was passed, and this script is not the training script of a swarmp2p project.",
        'Pass the manifest, as in SwarmCallback("swarm.toml", …), or save the script as program/train.py in '
        "a project created with `swarmp2p new`. A callback can also take `ticket` or `create`.",
    )


def find_site_minimum(send_small_groups: bool, stay_out: bool = False) -> SiteMinimum:
    """Return this process's minimum. A project's script has another author, so only its site can answer there."""
    if (host := find_script_host()) is not None:
        return host.read_site_minimum()
    require_one_answer(send_small_groups, stay_out)
    hint = "To consent to sending everything, pass send_small_groups=True."
    return SiteMinimum(MIN_CLASS_SIZE_TO_DISCLOSE, send_small_groups, hint, stays_out=stay_out)
