"""The swarms that a home takes part in one after the other, with the same key, roster, port and chain.

The current one's files are where any home has them, so every command works on it. The others' are in `experiments/NAME/`.
A switch moves them, and the next call finishes one that a crash has interrupted.
"""

import os
from collections.abc import Iterator
from pathlib import Path

from swarmp2p.common.experiment_names import (
    EXPERIMENT_FILE,
    EXPERIMENTS_FOLDER,
    current_experiment,
    experiment_folder,
    require_valid_experiment_name,
)
from swarmp2p.common.files import fsync_directory
from swarmp2p.common.home import SAVED_MODELS_FOLDER
from swarmp2p.common.project_dir import (
    INITIAL_MODEL_FILE,
    MANIFEST_FILE,
    read_saved_command_state,
    save_command_state,
    write_file_readable_by_others,
)
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.peer.hosting.node_settings import INVITATION_FILE
from swarmp2p.peer.hosting.stored_role import lost_file_error
from swarmp2p.peer.status_file import STATUS_FILE

_FILES_OF_ONE_SWARM = (
    INVITATION_FILE,
    INITIAL_MODEL_FILE,
    SAVED_MODELS_FOLDER,
    STATUS_FILE,
)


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


def select_experiment(home: Path, manifest: Path, name: str | None) -> None:
    """Make an experiment the current one in a locked home. With None, that is the last one which was founded or joined."""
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
    save_command_state(home / EXPERIMENT_FILE, {"current": current, "previous": previous, "next": target})
    _finish_switch(home, manifest)


def _finish_switch(home: Path, manifest: Path) -> None:
    """The manifest leaves first and arrives last, so that no peer starts with the files of two swarms."""
    state = read_saved_command_state(home / EXPERIMENT_FILE)
    if "next" in state:
        folder = experiment_folder(home, state["current"])
        folder.mkdir(parents=True, exist_ok=True)
        _move_manifest(manifest, folder / MANIFEST_FILE)
        _move_files(home, folder)
        state = {"current": state["next"], "previous": state["previous"], "is_loading": True}
        save_command_state(home / EXPERIMENT_FILE, state)
    if state.pop("is_loading", False):
        folder = experiment_folder(home, state["current"])
        if folder.is_dir():
            _move_files(folder, home)
            _move_manifest(folder / MANIFEST_FILE, manifest)
        save_command_state(home / EXPERIMENT_FILE, state)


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
