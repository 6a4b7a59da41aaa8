"""The swarms that a home takes part in one after the other, with the same key, roster and port.

The current one's files are where any home has them, so every command works on it. The others' are in `experiments/NAME/`.
A switch moves them, and the next call finishes one that a crash has interrupted.

A running member *stages* its next swarm in that swarm's folder, and switches once it has closed. If the name stays the
same, the swarm that had it becomes `NAME.1`, `NAME.2` and so on.
"""

import itertools
import os
from collections.abc import Iterator
from pathlib import Path

from swarmp2p.common.experiment_names import (
    EXPERIMENT_FILE,
    EXPERIMENTS_FOLDER,
    current_experiment,
    experiment_folder,
    list_earlier_model_sources,
    require_valid_experiment_name,
)
from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE, VOCABULARY_FILE
from swarmp2p.common.files import fsync_directory, write_file_readable_by_others
from swarmp2p.common.home import SAVED_MODELS_FOLDER, SEATS_FILE, Home
from swarmp2p.common.state_files import read_saved_command_state, save_command_state, update_command_state
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.types import Address
from swarmp2p.peer.files.roster_file import read_earlier_training
from swarmp2p.peer.hosting.node_settings import CHAIN_SETTINGS_FILE, DEVICE_STATE_FILE, INVITATION_FILE, NodeSettings
from swarmp2p.peer.hosting.stored_role import lost_file_error
from swarmp2p.peer.status.status_file import STATUS_FILE

_FILES_OF_ONE_SWARM = (
    INVITATION_FILE,
    INITIAL_MODEL_FILE,
    SAVED_MODELS_FOLDER,
    STATUS_FILE,
    VOCABULARY_FILE,
)
_MAX_EARLIER_MODEL_SOURCES = 8
"""The handovers in a row that a member may follow without receiving a model."""


class Restart(Exception):
    """The signal that closes a member so that it starts again, in the experiment `staged` if there is one."""

    def __init__(self, staged: str | None = None) -> None:
        super().__init__(staged)
        self.staged = staged


def has_experiment(home: Path, manifest: Path, name: str | None) -> bool:
    """Return whether a home has founded or joined an experiment, or with None, any."""
    if name is None:
        return manifest.exists() or any(_stored_manifests(home))
    is_current = require_valid_experiment_name(name) == current_experiment(home) and manifest.exists()
    return is_current or (experiment_folder(home, name) / MANIFEST_FILE).exists()


def other_experiments(home: Path) -> list[Manifest]:
    """Return the manifests of the experiments besides the current one, with the most recently used first."""
    paths = sorted(_stored_manifests(home), key=lambda path: path.stat().st_mtime_ns, reverse=True)
    return [*map(load_manifest, paths)]


def _stored_manifests(home: Path) -> Iterator[Path]:
    return home.glob(f"{EXPERIMENTS_FOLDER}/*/{MANIFEST_FILE}")


def name_first_experiment(home: Path, name: str) -> None:
    if name != current_experiment(home):
        save_command_state(home / EXPERIMENT_FILE, {"current": name})


def select_experiment(home: Path, manifest: Path, name: str | None, *, source: str | None = None) -> None:
    """Make an experiment the current one in a locked home. With None, that is the last one which was founded or joined.

    `source` is the experiment that it continues, if any, whose models the home serves until it has new ones.
    """
    _finish_switch(home, manifest)
    state = read_saved_command_state(home / EXPERIMENT_FILE)
    current = current_experiment(home)
    if "previous" in state and not manifest.exists() and (home / INVITATION_FILE).exists():
        raise lost_file_error(manifest)  # An experiment that was never founded has no invitation.
    previous = current if manifest.exists() else state.get("previous")
    target = previous if name is None else require_valid_experiment_name(name)
    if target is None or target == current:
        return
    if previous is None:
        name_first_experiment(home, target)
        return
    earlier_models = [] if source is None else [source, current, *list_earlier_model_sources(home)]
    if not manifest.exists() and target == previous:  # The founding has failed, so the models move back.
        earlier_models = list_earlier_model_sources(home)
    _switch(home, manifest, {"current": current, "previous": previous, "next": target}, earlier_models)


def _switch(home: Path, manifest: Path, state: dict[str, str], earlier_models: list[str]) -> None:
    names = [*dict.fromkeys(earlier_models)][:_MAX_EARLIER_MODEL_SOURCES]
    save_command_state(home / EXPERIMENT_FILE, {**state, "earlier_models": names})
    _finish_switch(home, manifest)


def prepare_staging(home: Path, name: str, contract: Address | None = None) -> Path:
    """Return the folder in which to stage a swarm. Another one that is stored under that name gets a number."""
    folder = experiment_folder(home, name)
    stored = folder / MANIFEST_FILE
    if name != current_experiment(home) and stored.exists() and load_manifest(stored).contract != contract:
        folder.rename(experiment_folder(home, next_part_name(home, name)))
    folder.mkdir(parents=True, exist_ok=True)
    return folder


def next_part_name(home: Path, name: str) -> str:
    """Return the name that an experiment's present swarm gets when another one continues it."""
    names = (f"{name[:34]}.{number}" for number in itertools.count(1))
    return next(part for part in names if not experiment_folder(home, part).exists())


def enter_staged_experiment(home: Home, manifest: Path, name: str, *, is_ordered: bool) -> None:
    """Switch to a staged swarm. After an order, a member's argument `experiment` may keep naming the one that it left."""
    left = current_experiment(home.path)
    if (home.path / DEVICE_STATE_FILE).exists():
        names = sorted({*read_followed_experiments(home.path), left} - {name}) if is_ordered else []
        update_command_state(home.path / DEVICE_STATE_FILE, lambda state: state | {"followed": names})
    forget_transactions(home)
    if left == name:
        left = next_part_name(home.path, name)
    staged = load_manifest(experiment_folder(home.path, name) / MANIFEST_FILE)
    is_handover = read_earlier_training(home.path, staged).initial is not None
    earlier_models = [left, *list_earlier_model_sources(home.path)] if is_handover else []
    _switch(home.path, manifest, {"current": left, "previous": left, "next": name}, earlier_models)


def read_followed_experiments(home: Path) -> list[str]:
    """Return the experiments from which the founder's orders have led this member to its current one."""
    return [*read_saved_command_state(home / DEVICE_STATE_FILE).get("followed", ())]


def forget_transactions(home: Home) -> None:
    """Drop the unconfirmed transactions of the last swarm, whose nonces mean nothing on another chain."""
    for transaction in home.journal.pending():
        home.journal.done(transaction.intent)


def is_switch_unfinished(home: Path, manifest: Path) -> bool:
    state = read_saved_command_state(home / EXPERIMENT_FILE)
    return "next" in state or "is_loading" in state or ("previous" in state and not manifest.exists())


def _finish_switch(home: Path, manifest: Path) -> None:
    """The manifest leaves first and arrives last, so that no peer starts with the files of two swarms."""
    state = read_saved_command_state(home / EXPERIMENT_FILE)
    if "next" in state:
        folder = experiment_folder(home, state["current"])
        folder.mkdir(parents=True, exist_ok=True)
        _store_chain(home, folder)
        _move_manifest(manifest, folder / MANIFEST_FILE)
        _move_files(home, folder)
        state["current"] = state.pop("next")
        state["is_loading"] = True
        save_command_state(home / EXPERIMENT_FILE, state)
    if state.pop("is_loading", False):
        folder = experiment_folder(home, state["current"])
        if folder.is_dir():
            _load_chain(home, folder)
            _move_files(folder, home)
            _move_manifest(folder / MANIFEST_FILE, manifest)
        save_command_state(home / EXPERIMENT_FILE, state)


def _store_chain(home: Path, folder: Path) -> None:
    settings = NodeSettings.load(home)
    unnamed = [path.parent for path in _stored_manifests(home) if not path.with_name(CHAIN_SETTINGS_FILE).exists()]
    for each in (folder, *unnamed):  # An experiment that names no chain is on the present one.
        if settings.genesis:
            save_command_state(each / SEATS_FILE, read_saved_command_state(home / SEATS_FILE))
        settings.save_chain(each)


def _load_chain(home: Path, folder: Path) -> None:
    present = NodeSettings.load(home)
    wanted = present.with_chain_of(folder)
    if wanted.genesis != present.genesis:
        save_command_state(home / SEATS_FILE, read_saved_command_state(folder / SEATS_FILE) if wanted.genesis else {})
    keeps_validators = wanted.genesis and wanted.genesis == present.genesis  # A seat holds for the whole chain.
    if wanted != present and not keeps_validators:
        wanted.save(home)


def _move_manifest(source: Path, destination: Path) -> None:
    if source.exists():  # It may be on another file system.
        write_file_readable_by_others(destination, source.read_text(encoding="utf-8"))
        source.unlink()
        fsync_directory(source.parent)


def _move_files(source: Path, destination: Path) -> None:
    for name in _FILES_OF_ONE_SWARM:
        if os.path.lexists(source / name):
            os.replace(source / name, destination / name)
    fsync_directory(destination)
    fsync_directory(source)
