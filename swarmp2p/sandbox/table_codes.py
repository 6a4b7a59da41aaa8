"""Finds the undecided codes in a project's tables, and turns the guesses of release 0.2.0 into stored decisions."""

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.locks import locked
from swarmp2p.common.project_dir import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    BASELINE_METRICS_FILE,
    DATA_DICTIONARY_FILE,
    PEER_HOME_DIR,
    STUDIES_DIR,
    TRAINING_SCRIPT_DIR,
    ProjectDir,
    read_saved_command_state,
    save_command_state,
)
from swarmp2p.common.study_run import find_study_site
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, SiteSettings, read_data_dictionary, read_site_settings
from swarmp2p.ml.tabular.decisions import store_decision
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME

if TYPE_CHECKING:
    from swarmp2p.ml.tabular.suspicions import Suspicion

_log = logging.getLogger(__name__)

MIGRATION_FILE = "table_codes.json"
"""A file in a home that lists the folders whose guesses are still `pending`. It is written before the first script runs."""
_FILES_OF_USED_HOME = ("invitation.json", "metrics.json", BASELINE_METRICS_FILE)
"""Files that release 0.2.0 wrote only after it had run a project's script."""


def find_undecided_codes(folder: ProjectDir) -> list[tuple[Path, "Suspicion"]]:
    """Return each suspicion about a project's tables, with the `own.toml` that settles it."""
    return [(file, suspicion) for file, suspicions in _inspect_tables(folder) for suspicion in suspicions]


def _inspect_tables(folder: ProjectDir) -> Iterator[tuple[Path, list["Suspicion"]]]:
    """Skip the files that do not fit the dictionary. If the script needs them, it reports why."""
    try:
        dictionary = read_data_dictionary(folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE)
        require_package_extra_installed("tables", "pandas")
    except ConfigError:
        return
    from swarmp2p.ml.tabular import reader

    for path in folder.own_data:
        with suppress(ConfigError):
            with reader.silence_table_read_warnings():
                file = reader.find_site_settings(path)
                site = read_site_settings(file, dictionary) if file else SiteSettings()
                reading = reader.read_cells(path, DataDictionary(dictionary.fields), site)
            yield file or path.with_name(SITE_SETTINGS_FILENAME), reading.suspicions


def migrate_guessed_codes(folder: ProjectDir, home: Path) -> None:
    """Store once the codes that release 0.2.0 read as missing in a site's project and its approved studies.

    Raises:
        ConfigError: They cannot be stored, so the tables would be read differently than before.
    """
    if site := find_study_site(folder.path):
        folder = ProjectDir(site)
        home = site / PEER_HOME_DIR
    if read_saved_command_state(home / MIGRATION_FILE).get("pending") == []:
        return
    with locked(folder.path):
        state = read_saved_command_state(home / MIGRATION_FILE)
        pending = state["pending"] if state else [*_find_used_folders(folder.path, home)]
        # All tables are read first, because a stored code can make the next largest number look like one.
        tables = {name: [*_inspect_tables(ProjectDir(folder / name))] for name in pending}
        guesses = {
            (file.resolve(), suspicion.column, suspicion.guessed)
            for inspected in tables.values()
            for file, suspicions in inspected
            for suspicion in suspicions
            if suspicion.guessed
        }
        for guess in sorted(guesses):
            _store_guess(*guess)
        save_command_state(home / MIGRATION_FILE, {"pending": [name for name in pending if not tables[name]]})


def _find_used_folders(site: Path, home: Path) -> Iterator[str]:
    folders = [site] if any((home / name).exists() for name in _FILES_OF_USED_HOME) else []
    if any((home / STUDIES_DIR).glob("*/approval*.json")):
        studies = sorted((site / STUDIES_DIR).glob("*"))
        folders += [path for path in studies if not (path / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE).exists()]
    for path in folders:
        if (path / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE).exists():
            yield str(path.relative_to(site))


def _store_guess(file: Path, column: str, codes: tuple[str, ...]) -> None:
    guess = f"Release 0.2.0 guessed that {' or '.join(codes)} marks a missing value in the column {column!r}."
    try:
        store_decision(file, column, codes, are_missing=True)
    except ConfigError as error:
        raise ConfigError(f"{guess} This now needs a setting. {error.args[0]}", error.hint) from None
    _log.warning(
        "%s To keep that reading, it is now stored in %s. If it is a real value, remove it there.", guess, file
    )
