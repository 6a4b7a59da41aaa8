"""The label that a drafted table script trains on. Its `data.toml` names the label too, for reviews and reports."""

import re
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_FILE
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, parse_data_dictionary_text

_LABEL_LINE = re.compile(rb"""(?m)^label = patients\.pop\(("(?:[^"\\\n]|\\.)*"|'[^'\n]*')\)""")


def with_script_label(dictionary: DataDictionary, files: Mapping[str, bytes]) -> DataDictionary:
    """Return the dictionary with the label that the program really predicts. In a stored project, the two may differ."""
    literals = _LABEL_LINE.findall(files.get(TRAINING_SCRIPT_FILE, b""))
    with suppress(ValueError):
        (literal,) = literals
        label = tomllib.loads(f"label = {literal.decode()}")["label"]
        if dictionary.label and any(field.name == label for field in dictionary.fields):
            return replace(dictionary, label=label)
    return dictionary


def require_one_label(files: Mapping[str, bytes]) -> None:
    """Raise `ConfigError` if a program's script and its dictionary name different columns as the label."""
    try:
        dictionary = parse_data_dictionary_text(files[DATA_DICTIONARY_FILE].decode("utf-8-sig"))
    except (KeyError, ValueError, ConfigError):  # The script explains an invalid dictionary when it reads its table.
        return
    if (trained := with_script_label(dictionary, files).label) != dictionary.label:
        raise ConfigError(
            f"{TRAINING_SCRIPT_FILE} predicts the column {trained!r}, but `label` in {DATA_DICTIONARY_FILE} is "
            f"{dictionary.label!r}.",
            f"Name the same column in both files. In {TRAINING_SCRIPT_FILE}, it is in the line `label = patients.pop(…)`.",
        )
