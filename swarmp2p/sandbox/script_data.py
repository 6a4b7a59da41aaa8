"""Data access for a project's training script, which gets all of a member's data, or one partition in a simulation."""

import copy
import re
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.rng import seed_all
from swarmp2p.ml.tabular.data_dictionary import (
    ColumnDefinition,
    SiteSettings,
    normalize_text,
    read_data_dictionary,
    read_site_settings,
)
from swarmp2p.programs.project_dir import DATA_DIR, ProjectDir
from swarmp2p.sandbox.script_api import get_script_context
from swarmp2p.simulation.partitions import partition_data

if TYPE_CHECKING:
    from pandas import DataFrame


def read_table(
    path: str | Path | None = None,
    dictionary: str | Path | None = None,
    own: str | Path | None = None,
    *,
    labeled: bool = True,
    by_patient: bool = False,
) -> "DataFrame":
    """Read this member's tabular data, and convert it to the column schema that all members share (the data
    dictionary).

    The result has the dictionary's columns in its order, numbers in its units, and all of its categories, including
    those that no local row has. Missing values are NaN. Under `swarmp2p simulate`, it holds one simulated member's
    rows.

    Args:
        path: A CSV, spreadsheet, Parquet, SPSS, Stata or SAS file. Defaults to the only table in the project's
            `data/` directory.
        dictionary: The data dictionary that all members share. Defaults to the training script's `data.toml`, or the
            one in the current directory.
        own: The file that describes how this table differs from the dictionary. Defaults to `own.toml` beside the
            table, if it exists.
        labeled: Pass `False` to read rows for prediction. The label column may then be absent or empty and is left out
            of the result, which has one row for each row of the file, in order.
        by_patient: Whether the index holds a number for each row's patient, for `split_patients`. It follows from the
            dictionary's `patientId`, or else from the row's values, and changes with each `swarmp2p open --again`. Values
            that seem mistyped then cause a warning.

    Returns:
        The table as a pandas `DataFrame`.

    Raises:
        ConfigError: If the table does not match the dictionary. The message names the row, the column and the value.
    """
    require_package_extra_installed("tables", "pandas")
    from swarmp2p.tables import reader
    from swarmp2p.tables.patient_split import renumber_patients
    from swarmp2p.tables.patient_table import read_patient_table

    read = read_patient_table if by_patient else None
    context = get_script_context()
    dictionary_path = Path(
        dictionary
        or (DATA_DICTIONARY_FILE if context is None else context.folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE)
    )
    path = _find_sole_data_table_file() if path is None else Path(path)
    if labeled and context is not None and "new_rows" in context.peer_settings:
        with reader.silence_table_read_warnings():  # They would seem to concern the rows to predict for.
            context.tables.append(reader.table(path, dictionary_path, own, tolerates_codes=True, read=read))
        return context.tables[-1].copy()
    frame = reader.table(path, dictionary_path, own, labeled=labeled, read=read)
    if by_patient and context is not None and (earlier_fits := context.peer_settings.get("earlier_fits")):
        frame = frame.set_axis(
            type(frame.index)(renumber_patients(frame.index.to_numpy(), earlier_fits), name="patient")
        )
    if not labeled or context is None or not context.peer_settings.get("part"):
        return frame
    label = read_data_dictionary(dictionary_path).label
    rows = frame.reset_index(drop=True)
    split = add_column_for_member_partitioning(
        rows, context.peer_settings["part"]["partition"], path, dictionary_path, own
    )
    part = frame.iloc[_simulated_member_row_indices((split, rows[label]) if label else split)]
    return part if by_patient else part.reset_index(drop=True)


def add_column_for_member_partitioning(
    frame: "DataFrame", partition: str | None, path: Path, dictionary: Path, own: str | Path | None
) -> "DataFrame":
    """Add to `frame` the column by which a `by_column` partition splits rows among simulated members.

    The shared column schema (the data dictionary) leaves out such a site column, because it is not a predictor.
    """
    from swarmp2p.tables import reader

    match = re.fullmatch(r"by_column;column=([^;]+)", partition or "")
    if match is None:
        return frame
    column, data_dictionary = match[1], read_data_dictionary(dictionary)
    if matching := [
        entry.name for entry in data_dictionary.fields if normalize_text(entry.name) == normalize_text(column)
    ]:
        return frame.assign(**{column: frame[matching[0]]})
    settings = Path(own) if own else reader.find_site_settings(path)
    extended = replace(data_dictionary, fields=(*data_dictionary.fields, ColumnDefinition(column, "string")))
    return reader.read_table(path, extended, read_site_settings(settings, extended) if settings else SiteSettings())


def _find_sole_data_table_file() -> Path:
    context = get_script_context()
    if context is None:
        raise ConfigError(
            "read_table() needs a file path when it is called outside a project's training script.",
            'Pass the path, for example: read_table("patients.csv").',
        )
    return find_project_table(context.folder, context.peer_settings.get("new_rows", ()))


def find_project_table(folder: ProjectDir, ignored: Collection[str] = ()) -> Path:
    """Return the only file in a project's `data/` directory, apart from any with the `ignored` names.

    Raises:
        ConfigError: If there is not exactly one such file.
    """
    tables = [path for path in folder.own_data if path.name not in ignored] or folder.own_data
    if len(tables) != 1:
        description = f"{len(tables)} files: {', '.join(path.name for path in tables):.200}" if tables else "none"
        raise ConfigError(
            f"Expected one data table in {DATA_DIR}/, but found {description}.",
            "Keep exactly one table file in that directory, or pass a file path to read_table().",
        )
    return Path(DATA_DIR, tables[0].name) if folder.path == Path.cwd() else tables[0]


def run_config() -> dict[str, Any]:
    """Return the parameters of this run of a study, from `[grid]` or `[[runs]]` in `study.toml`.

    In a study's working directory, these are the parameters of the first run. Outside a study, the result is empty.

    Raises:
        ConfigError: If `study.toml` is invalid.

    Example:
        ```python
        learning_rate = swarmp2p.run_config().get("lr", 0.1)
        ```
    """
    context = get_script_context()
    return {} if context is None else copy.deepcopy(context.params)


def partition_indices(labels: Any) -> NDArray[np.int64]:
    """Return the indices of the samples that belong to this member, in a project's training script.

    These are all samples, except under `swarmp2p simulate`, which partitions them among the simulated members.

    Args:
        labels: One label per sample, which `--partition` may use to split the data, or any other sequence of that
            length.

    Returns:
        The indices as an integer array.

    Raises:
        ConfigError: If the partition does not give one part for each simulated member.
    """
    context = get_script_context()
    if context is None or not context.peer_settings.get("part"):
        return np.arange(len(labels))
    return _simulated_member_row_indices((np.arange(len(labels)), labels))


def _simulated_member_row_indices(data: Any) -> NDArray[np.int64]:
    """Return the indices of the rows assigned to this member in a simulation, and seed the global random generators
    with that member's seed.
    """
    context = get_script_context()
    assert context is not None
    member, members, partition, seed = (
        context.peer_settings["part"][name] for name in ("member", "members", "partition", "seed")
    )
    seed_all(seed + (members if member is None else member))
    if member is None:  # The centralized baseline gets all the data.
        return np.arange(len(data[0] if isinstance(data, tuple) else data))
    parts = partition_data(data, None if (partition or "").startswith("by_column") else members, partition, seed)
    context.parts = len(parts)
    if members is not None and len(parts) != members:
        raise ConfigError(
            f"The --partition option splits the data into {len(parts)} parts, but the simulation has {members} members.",
            f"Omit --members, or pass --members {len(parts)}.",
        )
    return np.asarray([*parts.values()][member])
