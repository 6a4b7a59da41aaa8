"""Finds the undecided codes in a project's tables."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, SiteSettings, read_data_dictionary, read_site_settings
from swarmp2p.ml.tabular.site_schema import SITE_SETTINGS_FILENAME
from swarmp2p.programs.project_dir import ProjectDir

if TYPE_CHECKING:
    from swarmp2p.tables.suspicions import Suspicion


def find_undecided_codes(folder: ProjectDir) -> list[tuple[Path, "Suspicion"]]:
    """Return each suspicion about a project's tables, with the `own.toml` that settles it."""
    return [(file, suspicion) for file, suspicions in inspect_tables(folder) for suspicion in suspicions]


def inspect_tables(folder: ProjectDir) -> Iterator[tuple[Path, list["Suspicion"]]]:
    """Yield each table's `own.toml` and suspicions. A file that does not fit the dictionary is left to the script."""
    try:
        dictionary = read_data_dictionary(folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE)
        require_package_extra_installed("tables", "pandas")
    except ConfigError:
        return
    from swarmp2p.tables import reader

    for path in folder.own_data:
        with suppress(ConfigError):
            with reader.silence_table_read_warnings():
                file = reader.find_site_settings(path)
                site = read_site_settings(file, dictionary) if file else SiteSettings()
                reading = reader.read_cells(path, DataDictionary(dictionary.fields), site)
            yield file or path.with_name(SITE_SETTINGS_FILENAME), reading.suspicions
