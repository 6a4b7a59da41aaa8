"""The sandbox settings that a site writes in `data/own.toml`. No file from the founder is read here."""

import logging
import os
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from swarmp2p.common.file_names import PEER_HOME_DIR, TRAINING_SCRIPT_DIR
from swarmp2p.common.files import expand_user
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.site_schema import (
    BUBBLEWRAP,
    SANDBOX_KEYS,
    SCRIPT_KEYS,
    SITE_SETTINGS_FILENAME,
    read_site_file,
)
from swarmp2p.ml.tabular.toml_keys import Key, snake_case, validate_table, with_defaults
from swarmp2p.programs.project_dir import DATA_DIR, RESULTS_DIR, SIMULATED_RESULTS_DIR, ProjectDir
from swarmp2p.sandbox.limits import RESOURCE_LIMIT_DEFINITIONS

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class LocalSandboxSettings:
    """The read-only paths, devices, environment variable names and resource limits that a site's operator adds to the
    training script's default sandbox.
    """

    paths: tuple[Path, ...] = ()
    devices: tuple[Path, ...] = ()
    variables: tuple[str, ...] = ()
    limits: Mapping[str, str | int] = field(default_factory=dict)
    ranks: int = 1
    """The number of processes that run the script together."""
    launcher: tuple[str, ...] = ()
    """The command that runs the script as a job on another machine, if any."""
    engine: str = BUBBLEWRAP
    """The program that builds the sandbox."""


def read_local_sandbox_settings(folder: ProjectDir) -> LocalSandboxSettings:
    """Read the site's sandbox settings from the project directory's `data/own.toml`, if that file exists.

    Raises:
        ConfigError: A value is invalid, or the file is a link to one that the swarm's founder or the training script
            controls.
    """
    file = folder / DATA_DIR / SITE_SETTINGS_FILENAME
    if not file.exists():
        return LocalSandboxSettings()
    settings = {key: value for key, value in read_site_file(file).settings.items() if key in SANDBOX_KEYS}
    for name in (TRAINING_SCRIPT_DIR, RESULTS_DIR, SIMULATED_RESULTS_DIR, PEER_HOME_DIR) if settings else ():
        if file.resolve().is_relative_to((folder / name).resolve()):
            raise ConfigError(
                f"Refusing to read sandbox settings from {file}, because it is a symbolic link into {name}/. "
                f"Other members or the training script can supply the files in that directory.",
                "Replace the link with a regular file that you control.",
            )
    settings = with_defaults(settings, SANDBOX_KEYS)
    variables = _parse_string_list_setting(settings, "sandbox_variables", file)
    for name in variables:
        if not re.fullmatch(r"[A-Za-z_]\w*\*?", name, re.ASCII) or name.startswith("SWARMP2P_"):
            raise ConfigError(
                f"{file}: sandbox_variables lists {name!r}, which cannot be passed to the training script.",
                'List environment variable names or prefixes without values, such as "SLURM_*". Variables that start with '
                "SWARMP2P_ are never passed.",
            )
    devices = _parse_path_list_setting(settings, "sandbox_devices", file)
    for device in devices:
        if Path("/dev") not in device.resolve().parents:
            raise ConfigError(
                f"{file}: sandbox_devices lists {device}, which is not a device path.",
                "List only paths under /dev.",
            )
    return LocalSandboxSettings(
        _parse_path_list_setting(settings, "sandbox_paths", file),
        devices,
        variables,
        _parse_resource_limit_settings(settings, file),
        settings["ranks"],
        parse_launcher(settings["launcher"], f"{file}: launcher"),
        settings["sandbox_engine"],
    )


def validate_site_settings(folder: ProjectDir) -> None:
    """Raise `ConfigError` if a project's `data/own.toml` is invalid, or else the one beside a linked table."""
    read_local_sandbox_settings(folder)
    if not (folder / DATA_DIR / SITE_SETTINGS_FILENAME).exists():
        for file in find_linked_settings(folder):
            for key in sorted(read_site_file(file).settings.keys() & SCRIPT_KEYS.keys()):
                _warn_once_of_misplaced_key(file, key)


def find_linked_settings(folder: ProjectDir) -> list[Path]:
    """Return each `own.toml` that lies beside the target of a linked file in `data/`, where `table` also looks."""
    linked = (path for path in folder.own_data if path.is_symlink() and os.path.isfile(path))
    return sorted(filter(os.path.isfile, {path.resolve().with_name(SITE_SETTINGS_FILENAME) for path in linked}))


@cache
def _warn_once_of_misplaced_key(file: Path, key: str) -> None:
    _log.warning("`%s` has no effect in %s. Move that file into the project's %s/ directory.", key, file, DATA_DIR)


def parse_launcher(text: object, source: str) -> tuple[str, ...]:
    """Split a launcher command into words as a shell would, without expanding anything.

    Raises:
        ConfigError: If `text` is not such a command. The message begins with `source`.
    """
    hint = 'Write one command, such as "srun --partition=gpu --gres=gpu:1 --time=4:00:00".'
    if not isinstance(text, str) or "\0" in text:
        raise ConfigError(f"{source} is not a string.", hint)
    try:
        words = tuple(shlex.split(text))
    except ValueError as error:
        raise ConfigError(f"{source} cannot be split into words ({str(error).lower()}).", hint) from None
    if words and Path(words[0]).name in ("sbatch", "salloc"):
        raise ConfigError(
            f"{source} uses {words[0]}, which does not connect the node to a program on a compute node.",
            "Use srun with the same options. It submits a job of its own.",
        )
    return words


def _parse_string_list_setting(settings: Mapping[str, Any], key: str, file: Path) -> tuple[str, ...]:
    values = settings[key]
    if not all(isinstance(value, str) and "\0" not in value for value in values):
        raise ConfigError(f"{file}: {key} is not a list of strings.", f'Write {key} = ["…", "…"].')
    return tuple(values)


def _parse_path_list_setting(settings: Mapping[str, Any], key: str, file: Path) -> tuple[Path, ...]:
    paths = tuple(map(expand_user, _parse_string_list_setting(settings, key, file)))
    for path in paths:
        if not path.is_absolute() or not path.exists():
            raise ConfigError(
                f"{file}: {key} lists {str(path)!r}, which is not an existing absolute path.",
                "Correct or remove that entry.",
            )
    return paths


def _parse_resource_limit_settings(settings: Mapping[str, Any], file: Path) -> dict[str, str | int]:
    keys = {snake_case(key): Key(limit.dry_run_default, alias=key) for key, limit in RESOURCE_LIMIT_DEFINITIONS.items()}
    given = validate_table(settings["sandbox_limits"], f"{file}, sandbox_limits", keys)
    limits = {keys[name].alias: value for name, value in given.items()}
    for key, value in limits.items():
        if RESOURCE_LIMIT_DEFINITIONS[key].parse_amount(value) is None:
            is_count = isinstance(RESOURCE_LIMIT_DEFINITIONS[key].dry_run_default, int)
            expected = (
                "a positive integer" if is_count else 'a size such as "64 GiB", or a share of memory such as "50%"'
            )
            raise ConfigError(
                f"{file}: Invalid value for sandbox_limits.{snake_case(key)}: {value!r}.", f"Set it to {expected}."
            )
    return limits
