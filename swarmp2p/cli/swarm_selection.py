"""The rules by which a command finds its swarm and its home if MANIFEST is omitted."""

import os
from pathlib import Path
from typing import TYPE_CHECKING

import click
from click.core import ParameterSource

from swarmp2p.cli.console import echo
from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    DEVICE_DATABASE_FILE,
    MANIFEST_FILE,
    PEER_HOME_DIR,
    STUDIES_DIR,
    TRAINING_SCRIPT_DIR,
)
from swarmp2p.common.home import KEY_FILE, RECORD_FOLDER, SAVED_MODELS_FOLDER
from swarmp2p.core.errors import ConfigError

if TYPE_CHECKING:
    from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.common.file_names import DASHBOARD_STATUS_MESSAGES_FILE

_COMMANDS_FOR_ANY_KEY = frozenset(
    "ask balance claim end fund join key prove refund relay stake terms transfer withdraw".split()  # noqa: SIM905
)
"""The commands that also serve keys outside the swarm, so that a home says nothing about which swarm is meant."""
_OPTIONS_FOR_ANY_KEY = {"run": ("ticket", "invitation", "alone"), "observe": ("invitation",), "export": ("ticket",)}
"""The options with which the same holds for other commands."""
_HOME_ENTRIES = (
    KEY_FILE,
    RECORD_FOLDER,
    SAVED_MODELS_FOLDER,
    DASHBOARD_STATUS_MESSAGES_FILE,
    MANIFEST_FILE,
    DEVICE_DATABASE_FILE,
)
"""A home has at least one of these, also if it is a copy without the key."""
_PASS_HOME_HINT = "Pass --home with the home directory of a peer."


def find_project(directory: Path) -> "ProjectDir | None":
    """Return the project in a directory, if any. An app or a fleet does not load the code for projects."""
    if not (directory / TRAINING_SCRIPT_DIR).is_dir():
        return None
    from swarmp2p.programs.project_dir import ProjectDir

    return ProjectDir.detect(directory)


def is_project(directory: Path) -> bool:
    """Return whether a directory is a project or a site's folder, whose home is `me/`."""
    return (
        find_project(directory) is not None
        or (directory / PEER_HOME_DIR / STUDIES_DIR).is_dir()
        or (
            directory / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE
        ).exists()  # `accept` may have reached nobody yet.
    )


def resolve_project_home(path: Path) -> Path:
    """Return `me/` if `path` is a project folder that is not itself used as a home, and otherwise `path`."""
    is_readable = os.access(path, os.R_OK | os.X_OK)
    return path / PEER_HOME_DIR if is_readable and not (path / KEY_FILE).exists() and is_project(path) else path


def require_existing_home(home: Path) -> Path:
    """Return `home`, or raise `ConfigError` if it does not exist. A new project may still lack its `me/`."""
    if not os.path.isdir(home) and not _is_home_of_project(home):
        raise ConfigError(f"The home directory {home} does not exist.", _PASS_HOME_HINT)
    return home


def require_existing_home_if_given(home: Path) -> Path:
    """Apply `require_existing_home` if the command line names the home, for a command that also works without one."""
    return require_existing_home(home) if _is_given(click.get_current_context(), "home") else home


def choose_manifest(ctx: click.Context) -> Path:
    """Return the manifest for a command line without MANIFEST. It may not exist.

    The current directory's swarm comes first, unless --home names a home that was prepared for another one. The default
    home is never asked, because a command in the wrong directory must not act on whichever swarm it last took part in.

    Raises:
        ConfigError: If --home names no home.
    """
    local = Path(MANIFEST_FILE)
    if ctx.get_parameter_source("home") in (None, ParameterSource.DEFAULT):
        return local
    home: Path = ctx.params["home"]
    selects_swarm = _is_given(ctx, "home") and not _serves_any_key(ctx)
    if selects_swarm and not _is_given(ctx, "bundle"):  # `check --bundle` must also describe a broken setup.
        _require_home(home)
    if not _is_swarm_directory(Path()):
        return _find_manifest_of(home) or local
    if not selects_swarm or home.resolve() == Path(PEER_HOME_DIR).resolve():
        return local
    return _choose_between_directory_and_home(local, home)


def explain_missing_manifest(ctx: click.Context) -> ConfigError | None:
    """Return the error for a command line whose home has not led to a manifest, or None if it names no home."""
    if not _is_given(ctx, "home") or ctx.get_parameter_source("manifest") is not ParameterSource.DEFAULT:
        return None
    home = require_existing_home(ctx.params["home"])
    if os.path.exists(home / DEVICE_DATABASE_FILE):
        return ConfigError(
            f"{home} is the home of a light device or a reader, which only `run` and `export` use.",
            "To see when it was heard, run `swarmp2p fleet --members` at the founder.",
        )
    from swarmp2p.peer.hosting.experiments import is_switch_unfinished  # Slow to import.

    if is_switch_unfinished(home, home / MANIFEST_FILE):
        return ConfigError(
            f"The member in {home} has left an experiment, and the {MANIFEST_FILE} of its next one was not found.",
            "Try again once its peer has started that experiment. If you have moved the file, pass its path.",
        )
    return ConfigError(
        f"Could not find the swarm manifest of the home directory {home}, and there is no {MANIFEST_FILE} in "
        f"{Path.cwd()}.",
        f"Pass the path of the swarm's {MANIFEST_FILE}, which the home remembers once its peer has run with it.",
    )


def _is_given(ctx: click.Context, name: str) -> bool:
    return ctx.get_parameter_source(name) is ParameterSource.COMMANDLINE


def _serves_any_key(ctx: click.Context) -> bool:
    command = ctx.find_root().invoked_subcommand or ctx.command.name or ""
    return command in _COMMANDS_FOR_ANY_KEY or any(
        _is_given(ctx, name) for name in _OPTIONS_FOR_ANY_KEY.get(command, ())
    )


def _is_home_of_project(home: Path) -> bool:
    return home.name == PEER_HOME_DIR and is_project(home.parent)


def _is_swarm_directory(directory: Path) -> bool:
    """Return whether commands have a meaning in a directory, even if its swarm has not been founded."""
    is_study = directory.resolve().parent.name == STUDIES_DIR and is_project(directory.resolve().parent.parent)
    return (directory / MANIFEST_FILE).exists() or is_project(directory) or is_study


def _require_home(home: Path) -> None:
    require_existing_home(home)
    if _is_home_of_project(home.absolute()) or not os.access(home, os.R_OK | os.X_OK):
        return
    entries = os.listdir(home)
    if entries and not set(entries).intersection(_HOME_ENTRIES):
        raise ConfigError(f"{home} is not a home directory, because it has no key, record or models.", _PASS_HOME_HINT)


def _find_manifest_of(home: Path) -> Path | None:
    if _is_home_of_project(home):
        return home.parent / MANIFEST_FILE
    from swarmp2p.peer.hosting.home_description import find_manifest  # Slow to import.

    return find_manifest(home)


def _choose_between_directory_and_home(local: Path, home: Path) -> Path:
    from swarmp2p.peer.hosting.home_description import describe_home, is_manifest_of

    if is_manifest_of(home, local):
        return local
    found = _find_manifest_of(home)
    if found is not None and found.resolve() == local.resolve():
        return local
    is_invited = describe_home(home, found or home / MANIFEST_FILE).invitation is not None
    if found is not None and (is_invited or _is_home_of_project(home)):
        echo(f"Using {found}, because {home} belongs to that swarm and not to the one in this directory.", err=True)
        return found
    if found is not None or is_invited:
        echo(
            f"Warning: Using the swarm in this directory, although {home} has only taken part in another one. To "
            f"select that swarm, pass {found or f'the path of its {MANIFEST_FILE}'}.",
            err=True,
        )
    return local
