"""A site's own files in `data/`, made available where a migrated app looks for them."""

import os
import sys
from collections.abc import Iterator
from contextlib import chdir, contextmanager
from pathlib import Path
from typing import Any

from swarmp2p import ConfigError
from swarmp2p.core.untrusted_toml import parse_untrusted_toml

HOME_DIR, NODE_CONFIG_FILE = "home", "node_config.toml"
"""The names in `data/` of the app's home directory and of the site's configuration."""


@contextmanager
def enter_project(app: Path) -> Iterator[Path]:
    """Prepare this process to run the app in `program/app/`, and yield the project directory.

    The working directory becomes `results/`, because apps write their output to relative paths. Until the block ends,
    it has links to `data/` and to each of its entries, so that relative paths to data work too.
    """
    project = app.absolute().parents[1]
    data, results = project / "data", project / "results"
    sys.path.insert(0, str(app.absolute()))
    _provide_home(data / HOME_DIR)
    results.mkdir(exist_ok=True)
    entries = [path for path in data.glob("*") if path.name not in (HOME_DIR, NODE_CONFIG_FILE, "own.toml")]
    links = {results / path.name: path for path in ([data, *entries] if entries else [])}
    for link, target in links.items():
        if link.is_symlink():  # A killed process has left it behind.
            link.unlink()
        if link.exists():
            raise ConfigError(
                f"results/{link.name} hides {target.relative_to(project)} from the app.",
                "Remove or rename one of them.",
            )
        link.symlink_to(target)
    try:
        with chdir(results):
            yield project
    finally:
        for link in links:
            link.unlink(missing_ok=True)


def _provide_home(source: Path) -> None:
    """Show the files in `source` in the home directory, where libraries cache their downloads."""
    if not source.is_dir():
        return
    if os.statvfs(source).f_flag & os.ST_RDONLY:
        link_directory_tree(source, Path.home())
    else:
        os.environ["HOME"] = str(source)


def link_directory_tree(source: Path, target: Path) -> None:
    """Recreate the directories of `source` in `target`, with a link to each file.

    Libraries create locks and index files inside their caches, which fails in the read-only `data/` of a sandbox.
    """
    for directory, _, files in os.walk(source, followlinks=True):
        copy = target / Path(directory).relative_to(source)
        copy.mkdir(parents=True, exist_ok=True)
        for name in files:
            if not name.endswith(".lock") and not os.path.lexists(copy / name):
                (copy / name).symlink_to(Path(directory, name))


def read_node_config(project: Path) -> dict[str, Any]:
    """Read the site's `data/node_config.toml`, or return an empty configuration if the file does not exist.

    Raises:
        ConfigError: If the file is not valid TOML, or has a value that is not a number, a string or a Boolean.
    """
    name, hint = f"data/{NODE_CONFIG_FILE}", "Write one setting on each line, for example: partition-id = 0"
    try:
        config = parse_untrusted_toml((project / name).read_text(encoding="utf-8"))
    except FileNotFoundError:
        return {}
    except ValueError as error:
        raise ConfigError(f"{name} is not valid TOML: {error}.", hint) from None
    for key, value in config.items():
        if not isinstance(value, int | float | str):
            raise ConfigError(f"{name}: The value of {key} is not a number, a string or a Boolean.", hint)
    return config
