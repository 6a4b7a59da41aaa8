"""What the value labels of an SPSS or Stata file mean in a column of numbers."""

import math
from collections.abc import Collection, Mapping

from swarmp2p.ml.tabular.data_dictionary import normalize_text
from swarmp2p.tables.number_parsing import parse_limit, parse_number

_MISSING_VALUE_LABELS = frozenset(
    map(
        normalize_text,
        (
            *("?", "unknown", "unk", "missing", "NA", "n/a", "n.a.", "refused", "no answer", "don't know", "not known"),
            *("not done", "not measured", "not recorded", "not available", "not applicable"),
            *("unbekannt", "fehlend", "keine Angabe", "k.A."),
        ),
    )
)
"""Labels such as "None", "ND" and "-" are not listed, because they often describe a measured 0."""


def interpret_labels(labels: Mapping[str, str], missing_values: Collection[str]) -> dict[str, float]:
    """Return the number for each code that does not stand for itself, with NaN for a missing value.

    Labels replace their codes only if all are numbers, since the column would otherwise mix two scales.
    """
    meanings = {}
    numbers = {}
    for code, label in labels.items():
        word = normalize_text(label)
        if word in _MISSING_VALUE_LABELS or word in missing_values or code in missing_values:
            meanings[code] = math.nan
        elif (number := parse_number(label)) and not number.is_percent and number.ambiguous_mark != ",":
            numbers[code] = number.value
    return meanings | numbers if len(meanings) + len(numbers) == len(labels) else meanings


def contradicts_code(label: str, code: float) -> bool:
    """Return whether a label spells another number than its code."""
    number = parse_number(label) or parse_limit(label)
    return number is not None and number.value != code
