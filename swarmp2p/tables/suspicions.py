"""Numbers whose meaning a site should decide. A suspicion never changes how a cell is read."""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np

from swarmp2p.common.toml_output import toml_key, toml_string, toml_value
from swarmp2p.ml.metrics import format_count
from swarmp2p.ml.tabular.data_dictionary import SiteColumnSettings
from swarmp2p.tables import suspicious_numbers
from swarmp2p.tables.columns import ColumnReadState, FloatArray
from swarmp2p.tables.number_parsing import cell_text, parse_number


@dataclass(frozen=True, slots=True)
class Suspicion:
    """Numbers in one column that may be measurements or codes for a missing value.

    Attributes:
        column: The field's name.
        codes: The numbers, before any conversion of units.
        finding: Why they are suspicious and how they are read.
        settings: The site's settings for the column, which a decision must retain.
        guessed: The numbers that the migration of a project's tables declares as missing.
        would_falsify: Whether a number is so unlike the measurements that the table is refused until the site decides.
    """

    column: str
    codes: tuple[str, ...]
    finding: str
    settings: SiteColumnSettings
    guessed: tuple[str, ...] = ()
    would_falsify: bool = False

    def describe(self, settings_file: Path | None) -> str:
        """Return the finding with the two lines of `own.toml` that settle it."""
        name = toml_key(self.column)
        missing = toml_value([*sorted(self.settings.missing_values), *self.codes])
        real = {**self.settings.words, **{code: code for code in self.codes}}
        pairs = ", ".join(f"{toml_string(text)} = {number}" for text, number in real.items())
        return (
            f"{self.column}: {self.finding} If it marks a missing value, set {name}.missing_values = {missing} in "
            f"{settings_file or 'the file own.toml next to the table'}. If it is a real value, set "
            f"{name}.value_map = {{ {pairs} }} instead."
        )


def suspect_undeclared_codes(column: ColumnReadState, values: FloatArray) -> Suspicion | None:
    """Find numbers such as 999 about which neither `constraints` nor the site's settings have decided."""
    isolated = suspicious_numbers.find_missing_codes(values)
    candidates = {*isolated, *suspicious_numbers.find_possible_codes(values), *_find_labeled_codes(column, values)}
    measured = {
        *column.limits.values(),
        *(number.value for number in map(parse_number, column.settings.words.values()) if number),
    }
    measured |= {*column.label_values.values()}
    definition = column.definition
    codes = sorted(
        code for code in candidates - measured if math.isinf(definition.minimum if code < 0 else definition.maximum)
    )
    if not codes:
        return None
    texts = tuple(map(cell_text, codes))
    count = int(np.isin(values, codes).sum())
    guessed = [code for code in codes if code in isolated]
    would_falsify = suspicious_numbers.would_falsify(codes, values)
    consequence = "and would count" if would_falsify else "but is read"
    return Suspicion(
        definition.name,
        texts,
        f"{' or '.join(texts)} looks like a code, {consequence} as a measurement in {format_count(count)} of the rows.",
        column.settings,
        tuple(map(cell_text, guessed)) if suspicious_numbers.has_customary_code(guessed) else (),
        would_falsify,
    )


def _find_labeled_codes(column: ColumnReadState, values: FloatArray) -> list[float]:
    """Return codes such as 99 that have a label in unknown words. A scale may well label its 8 or its -1."""
    codes = (number.value for number in map(parse_number, column.metadata.value_labels) if number)
    return [
        code
        for code in codes
        if code in suspicious_numbers.USUAL_MISSING_CODES and not -9 < code < 10 and code in values
    ]


def suspect_shared_codes(column: ColumnReadState, values: FloatArray, removed: Sequence[float]) -> Suspicion | None:
    """Find which of the numbers that the dictionary has `removed` from `values` seem to be ordinary at this site."""
    if not (texts := tuple(cell_text(code) for code in removed if suspicious_numbers.is_ordinary(code, values))):
        return None
    finding = f"{' or '.join(texts)} lies among your measurements, but is read as missing, because data.toml says so."
    return Suspicion(column.definition.name, texts, finding, column.settings)
