"""The sandbox settings that a site writes in `data/own.toml`. No file from the founder is read here."""

import difflib
import logging
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from swarmp2p.common.files import expand_user, read_toml
from swarmp2p.common.project_dir import (
    DATA_DIR,
    PEER_HOME_DIR,
    RESULTS_DIR,
    SIMULATED_RESULTS_DIR,
    TRAINING_SCRIPT_DIR,
    ProjectDir,
)
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import (
    LAUNCHER_SETTING_KEY,
    RANKS_SETTING_KEY,
    SANDBOX_DEVICES_SETTING_KEY,
    SANDBOX_ENGINE_SETTING_KEY,
    SANDBOX_ENV_VARS_SETTING_KEY,
    SANDBOX_LIMITS_SETTING_KEY,
    SANDBOX_PATHS_SETTING_KEY,
)
from swarmp2p.sandbox.limits import RESOURCE_LIMIT_DEFINITIONS

_log = logging.getLogger(__name__)

_SANDBOX_SETTING_NAMES = (
    SANDBOX_PATHS_SETTING_KEY,
    SANDBOX_DEVICES_SETTING_KEY,
    SANDBOX_ENV_VARS_SETTING_KEY,
    SANDBOX_LIMITS_SETTING_KEY,
)
_SCALAR_SETTING_NAMES = (RANKS_SETTING_KEY, LAUNCHER_SETTING_KEY, SANDBOX_ENGINE_SETTING_KEY)
"""Settings that are never TOML tables. A table under one of these names describes a column of the site's data."""
MAX_RANKS = 1024
BUBBLEWRAP, APPTAINER = "bubblewrap", "apptainer"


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
    file = folder / DATA_DIR / "own.toml"
    if not file.exists():
        return LocalSandboxSettings()
    table = read_toml(file, "an own.toml", "Make the file readable.")
    for key, value in table.items():
        if not isinstance(value, dict) or key.lower().startswith("sandbox"):  # Other tables describe columns.
            _warn_once_if_misspelled(key, file)
    settings = {key: table[key] for key in _SANDBOX_SETTING_NAMES if key in table}
    settings |= {key: table[key] for key in _SCALAR_SETTING_NAMES if not isinstance(table.get(key, {}), dict)}
    for name in (TRAINING_SCRIPT_DIR, RESULTS_DIR, SIMULATED_RESULTS_DIR, PEER_HOME_DIR) if settings else ():
        if file.resolve().is_relative_to((folder / name).resolve()):
            raise ConfigError(
                f"Refusing to read sandbox settings from {file}, because it is a symbolic link into {name}/. "
                f"Other members or the training script can supply the files in that directory.",
                "Replace the link with a regular file that you control.",
            )
    variables = _parse_string_list_setting(settings, SANDBOX_ENV_VARS_SETTING_KEY, file)
    for name in variables:
        if not re.fullmatch(r"[A-Za-z_]\w*\*?", name, re.ASCII) or name.startswith("SWARMP2P_"):
            raise ConfigError(
                f"{file}: {SANDBOX_ENV_VARS_SETTING_KEY} lists {name!r}, which cannot be passed to the training script.",
                'List environment variable names or prefixes without values, such as "SLURM_*". Variables that start with '
                "SWARMP2P_ are never passed.",
            )
    devices = _parse_path_list_setting(settings, SANDBOX_DEVICES_SETTING_KEY, file)
    for device in devices:
        if Path("/dev") not in device.resolve().parents:
            raise ConfigError(
                f"{file}: {SANDBOX_DEVICES_SETTING_KEY} lists {device}, which is not a device path.",
                "List only paths under /dev.",
            )
    ranks = settings.get(RANKS_SETTING_KEY, 1)
    if type(ranks) is not int or not 1 <= ranks <= MAX_RANKS:
        raise ConfigError(
            f"{file}: Invalid value for {RANKS_SETTING_KEY}: {ranks!r}.",
            f"Set it to an integer from 1 to {MAX_RANKS}, usually the number of GPUs.",
        )
    engine = settings.get(SANDBOX_ENGINE_SETTING_KEY, BUBBLEWRAP)
    if engine not in (BUBBLEWRAP, APPTAINER):
        raise ConfigError(
            f"{file}: Invalid value for {SANDBOX_ENGINE_SETTING_KEY}: {engine!r}.",
            f'Set it to "{BUBBLEWRAP}" or "{APPTAINER}".',
        )
    return LocalSandboxSettings(
        _parse_path_list_setting(settings, SANDBOX_PATHS_SETTING_KEY, file),
        devices,
        variables,
        _parse_resource_limit_settings(settings, file),
        ranks,
        parse_launcher(settings.get(LAUNCHER_SETTING_KEY, ""), f"{file}: {LAUNCHER_SETTING_KEY}"),
        engine,
    )


@cache
def _warn_once_if_misspelled(key: str, file: Path) -> None:
    """Warn about a key that resembles a sandbox setting. Other keys belong to the table reader, which checks them."""
    names = {name.lower(): name for name in (*_SANDBOX_SETTING_NAMES, *_SCALAR_SETTING_NAMES)}
    matches = difflib.get_close_matches(key.lower(), names, n=1, cutoff=0.8)
    if matches and key not in names.values():
        _log.warning("%s has the unknown key %r, which has no effect. Did you mean %r?", file, key, names[matches[0]])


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
    values = settings.get(key, [])
    if not isinstance(values, list) or not all(isinstance(value, str) and "\0" not in value for value in values):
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
    limits = settings.get(SANDBOX_LIMITS_SETTING_KEY, {})
    if not isinstance(limits, dict):
        raise ConfigError(
            f"{file}: {SANDBOX_LIMITS_SETTING_KEY} is not a TOML table.",
            f'Set each limit as a key, for example: {SANDBOX_LIMITS_SETTING_KEY}.memory = "64 GiB".',
        )
    for key, value in limits.items():
        if key not in RESOURCE_LIMIT_DEFINITIONS:
            raise ConfigError(
                f"{file}: Unknown limit {key!r} in {SANDBOX_LIMITS_SETTING_KEY}.",
                f"Choose from {', '.join(RESOURCE_LIMIT_DEFINITIONS)}.",
            )
        if RESOURCE_LIMIT_DEFINITIONS[key].parse_amount(value) is None:
            is_count = isinstance(RESOURCE_LIMIT_DEFINITIONS[key].dry_run_default, int)
            expected = (
                "a positive integer" if is_count else 'a size such as "64 GiB", or a share of memory such as "50%"'
            )
            raise ConfigError(
                f"{file}: Invalid value for {SANDBOX_LIMITS_SETTING_KEY}.{key}: {value!r}.", f"Set it to {expected}."
            )
    return limits
