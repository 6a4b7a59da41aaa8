"""The names of a home's experiments, and where their files are. `peer.hosting.experiments` switches between them."""

import re
from pathlib import Path

from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.core.errors import ConfigError

EXPERIMENT_FILE = "experiment.json"
EXPERIMENTS_FOLDER = "experiments"
DEFAULT_EXPERIMENT = "default"
EXPERIMENT_NAME_PATTERN = re.compile("[a-z0-9][a-z0-9._-]{0,39}")
"""Names become directories, so two of them must not differ only in case."""


def require_valid_experiment_name(name: str) -> str:
    if not isinstance(name, str) or not EXPERIMENT_NAME_PATTERN.fullmatch(name):
        raise ConfigError(
            f"Invalid value for `experiment`: {name!r:.60}.",
            "Use 1 to 40 lowercase letters, digits, dots, dashes and underscores, starting with a letter or a digit.",
        )
    return name


def current_experiment(home: Path) -> str:
    return str(read_saved_command_state(home / EXPERIMENT_FILE).get("current", DEFAULT_EXPERIMENT))


def list_earlier_model_sources(home: Path) -> list[str]:
    """Return the experiments whose saved models stand in until the current one has saved its own, the nearest first."""
    return [*map(str, read_saved_command_state(home / EXPERIMENT_FILE).get("earlier_models", ()))]


def experiment_folder(home: Path, name: str) -> Path:
    """Return the directory that holds an experiment's files while it is not the current one."""
    return home / EXPERIMENTS_FOLDER / require_valid_experiment_name(name)


def find_experiment_files(home: Path, name: str | None) -> Path:
    """Return the directory that holds an experiment's files now. Raise `ConfigError` if the home has no such one."""
    if name is None or require_valid_experiment_name(name) == current_experiment(home):
        return home
    if not experiment_folder(home, name).is_dir():
        names = {current_experiment(home), *(folder.name for folder in home.glob(f"{EXPERIMENTS_FOLDER}/*"))}
        raise ConfigError(f"{home} has no experiment {name!r}.", f"Pass one of: {', '.join(sorted(names))}.")
    return experiment_folder(home, name)
