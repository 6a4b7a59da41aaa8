"""Writes into `own.toml` what earlier releases guessed about a site's tables, so that they are read as before.

Releases up to 0.6.0 guessed a table's encoding, and release 0.2.0 also guessed the codes for missing values. Each
`own.toml` is replaced atomically and only gains settings, and the tables stay as they are. A folder leaves the list in
`MIGRATION_FILE` last, so the next command completes an interrupted migration.
"""

import logging
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    DATA_DICTIONARY_FILE,
    PEER_HOME_DIR,
    STUDIES_DIR,
    TRAINING_SCRIPT_DIR,
)
from swarmp2p.common.locks import locked
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import read_site_settings
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME
from swarmp2p.programs.project_dir import BASELINE_METRICS_FILE, DATA_DIR, ProjectDir
from swarmp2p.programs.study_run import find_study_site
from swarmp2p.sandbox.table_codes import inspect_tables
from swarmp2p.tables.decisions import store_decision, store_encoding

_log = logging.getLogger(__name__)

MIGRATION_FILE = "table_codes.json"
"""A file in a home that lists the folders with `pending` codes and `pending_encodings`.

It is written before the first script runs, so the lists of a new project are empty.
"""
_FILES_OF_USED_HOME = ("invitation.json", "metrics.json", BASELINE_METRICS_FILE)
"""Files that release 0.2.0 wrote only after it had run a project's script."""
_GUESSED_ENCODINGS = ("utf-32", "utf-16", "cp1252", "utf-16-le", "utf-16-be")


def migrate_tables(folder: ProjectDir, home: Path) -> None:
    """Store the guesses for a site's project and its studies, once for each folder whose tables can be read.

    Raises:
        ConfigError: They cannot be stored, so the tables would be read differently than before.
    """
    if site := find_study_site(folder.path):
        folder = ProjectDir(site)
        home = site / PEER_HOME_DIR
    if read_saved_command_state(home / MIGRATION_FILE) == {"pending": [], "pending_encodings": []}:
        return
    with locked(folder.path):
        state = read_saved_command_state(home / MIGRATION_FILE)
        if not state:
            used = [*_find_used_folders(folder.path, home)]
            state = {"pending": used, "pending_encodings": used}
        state.setdefault("pending_encodings", [*_find_folders_with_data(folder.path)])
        encodings = [name for name in state["pending_encodings"] if not _store_encodings(ProjectDir(folder / name))]
        codes = _store_codes(folder, home / MIGRATION_FILE, state)
        save_command_state(home / MIGRATION_FILE, {"pending": codes, "pending_encodings": encodings})


def _find_used_folders(site: Path, home: Path) -> Iterator[str]:
    folders = [site] if any((home / name).exists() for name in _FILES_OF_USED_HOME) else []
    if any((home / STUDIES_DIR).glob("*/approval*.json")):
        studies = sorted((site / STUDIES_DIR).glob("*"))
        folders += [path for path in studies if not (path / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE).exists()]
    return (str(path.relative_to(site)) for path in folders if _has_dictionary(path))


def _find_folders_with_data(site: Path) -> Iterator[str]:
    for path in (site, *sorted((site / STUDIES_DIR).glob("*"))):
        may_be_unmounted = not (path / DATA_DIR).is_dir()
        if _has_dictionary(path) and (ProjectDir(path).own_data or may_be_unmounted):
            yield str(path.relative_to(site))


def _has_dictionary(folder: Path) -> bool:
    return (folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE).exists()


def _store_encodings(folder: ProjectDir) -> bool:
    """Return whether the folder's tables were there."""
    tables = [path for path in folder.own_data if path.is_file()]
    try:
        require_package_extra_installed("tables", "pandas")
    except ConfigError:
        return False
    from swarmp2p.tables.reader import find_site_settings, is_text_table

    for path in filter(is_text_table, tables):
        file = find_site_settings(path) or path.with_name(SITE_SETTINGS_FILENAME)
        if file.exists() and read_site_settings(file, None).encoding_of(path):
            continue
        if encoding := next((name for name in ("", *_GUESSED_ENCODINGS) if _is_table_in(path, name)), ""):
            store_encoding(file, path.name, encoding)
            _log.warning(
                "Earlier releases guessed that %s has the encoding %s. To keep that reading, it is now stored in %s.",
                path,
                encoding,
                file,
            )
    return bool(tables)


def _is_table_in(path: Path, encoding: str) -> bool:
    from swarmp2p.tables.encodings import utf8_chunks

    with suppress(ConfigError):
        has_rows = False
        for chunk in utf8_chunks(path, encoding):
            if b"\0" in chunk:
                return False
            has_rows = has_rows or b"\n" in chunk
        return has_rows
    return False


def _store_codes(site: ProjectDir, record: Path, state: dict[str, Any]) -> list[str]:
    """Return the names of the folders whose tables could not be read.

    A stored code can make the next largest number look like one. So all tables are read first, and a migration that was
    interrupted stores only the codes that it had planned.
    """
    tables = {name: [*inspect_tables(ProjectDir(site / name))] for name in state["pending"]}
    guesses = {
        (file.resolve(), suspicion.column, suspicion.guessed)
        for inspected in tables.values()
        for file, suspicions in inspected
        for suspicion in suspicions
        if suspicion.guessed
    }
    planned = state.get("planned") or [[column, *codes] for _, column, codes in sorted(guesses)]
    save_command_state(record, state | {"planned": planned})
    for file, column, codes in sorted(guesses):
        if [column, *codes] in planned:
            _store_code(file, column, codes)
    return [name for name, inspected in tables.items() if not inspected]


def _store_code(file: Path, column: str, codes: tuple[str, ...]) -> None:
    guess = f"Release 0.2.0 guessed that {' or '.join(codes)} marks a missing value in the column {column!r}."
    try:
        store_decision(file, column, codes, are_missing=True)
    except ConfigError as error:
        raise ConfigError(f"{guess} This now needs a setting. {error.args[0]}", error.hint) from None
    _log.warning(
        "%s To keep that reading, it is now stored in %s. If it is a real value, remove it there.", guess, file
    )
