"""Conversion of a collected column to the values that the data dictionary defines, with errors that explain the fix."""

import logging
from collections import Counter
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.common.toml_output import toml_key, toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.metrics import format_count
from swarmp2p.ml.tabular.data_dictionary import compose_accents, normalize_text
from swarmp2p.tables.columns import ColumnReadState, FloatArray, match_known_cell_value
from swarmp2p.tables.number_parsing import (
    OPPOSITE_DECIMAL_MARK,
    UnreadableCell,
    cell_text,
    is_number,
    parse_limit,
    parse_number,
)
from swarmp2p.tables.suspicions import Suspicion, suspect_shared_codes, suspect_undeclared_codes
from swarmp2p.tables.value_labels import contradicts_code

log = logging.getLogger(__name__)

TRUE_WORDS, FALSE_WORDS = {"true", "t", "yes", "y", "1", "1.0"}, {"false", "f", "no", "n", "0", "0.0"}
_BOOLEAN_NUMBER_BY_WORD = dict.fromkeys(TRUE_WORDS - {"1.0"}, 1.0) | dict.fromkeys(FALSE_WORDS - {"0.0"}, 0.0)
_UNIT_NAMES_MEANING_FRACTION = ("1", "fraction", "proportion", "ratio")


def are_unknown_categories_rare(counts: Collection[int], total: int) -> bool:
    """Return whether the values that the data dictionary does not list for a column, which occur `counts` times among
    `total` values, are rare enough for the dictionary's fallback setting `otherValues` to cover them.

    Frequent ones suggest a site that spells the agreed values differently, which must not go unnoticed.
    """
    return sum(counts) < 10 or (sum(counts) <= total / 4 and max(counts) <= max(9, total / 10))


@dataclass(frozen=True, slots=True)
class UnexpectedCells:
    """The cells of one column that the data dictionary does not allow.

    Attributes:
        column: The field's name.
        mask: Which rows have such a cell.
        error: Why the table cannot be trained on, or None if it can.
        replacement: The field's `otherValues`, if the cells are read as that.
    """

    column: str
    mask: NDArray[np.bool_]
    error: ConfigError | None
    replacement: str = ""


class ColumnConverter:
    """A converter from the raw columns of one table file to the types and units of the data dictionary.

    It collects `unexpected` cells and `suspicions`, and leaves their consequences to the caller.

    Args:
        path: The file, for messages.
        rows: The row numbers.
        marks: The decimal marks that any of the file's used columns require.
        hides_formats: Whether percentages cannot be distinguished from plain numbers in this file.
        site_missing_values: The site's missing values for all columns.
    """

    def __init__(
        self,
        path: Path,
        rows: NDArray[np.intp],
        marks: Collection[str],
        hides_formats: bool,
        site_missing_values: frozenset[str],
    ) -> None:
        self._path, self._rows, self._marks, self._hides_formats = path, rows, marks, hides_formats
        self._site_missing_values = site_missing_values
        self._warned_about_inferred_mark = False
        self.unexpected: list[UnexpectedCells] = []
        self.suspicions: list[Suspicion] = []
        self.lost_values = Counter[str]()

    def _location(self, column: ColumnReadState, row: int) -> str:
        return f"{self._path}, row {row}, {column.definition.name}"

    def convert_numbers(self, column: ColumnReadState, values: FloatArray) -> None:
        """Convert `values` in place to the agreed unit, and raise `ConfigError` if their notation is ambiguous."""
        definition, settings = column.definition, column.settings
        if column.unknown:
            is_unknown = np.isinf(values)
            for indices in column.unknown_indices:
                is_unknown[indices] = True
            values[is_unknown] = np.nan
            self.lost_values[definition.name] += sum(bool(parse_limit(cell_text(cell))) for cell in column.unknown)
            error = self._check_unlisted_values(column, column.unknown, int(np.isfinite(values).sum()))
            self.unexpected.append(UnexpectedCells(definition.name, is_unknown, error, definition.other_values))
        self.resolve_marks(column, values)
        if column.percents or self._hides_formats:
            self._resolve_percents(column, values)
        if column.limits:
            self._warn_of_limits(column)
        self._warn_of_contradicting_labels(column, values)
        if suspicion := suspect_undeclared_codes(column, values):
            self.suspicions.append(suspicion)
        is_scaled = settings.factor != 1 or settings.offset != 0
        if (
            not is_scaled
            and definition.type == "number"
            and definition.minimum == -np.inf
            and definition.maximum == np.inf
        ):
            return
        result = values * settings.factor + settings.offset if is_scaled else values
        if definition.type == "integer" and (result != np.round(result)).any():  # 1.13 * 100 is a little less than 113.
            result = np.where(np.isclose(result, np.round(result), 1e-12, 1e-9), np.round(result), result)
        invalid = (result < definition.minimum) | (result > definition.maximum)
        if definition.type == "integer":
            invalid |= np.isfinite(result) & (result != np.round(result))
        if invalid.any():
            error = self._out_of_range_error(column, values, result, invalid)
            self.unexpected.append(UnexpectedCells(definition.name, invalid, error))
        values[:] = result

    def _warn_of_limits(self, column: ColumnReadState) -> None:
        log.warning(
            "%s, %s: %d results beyond a laboratory limit (%.100s) are read as that limit. %s",
            self._path,
            column.definition.name,
            sum(map(len, column.beyond_limits)),
            ", ".join(map(repr, column.limits)),
            format_limits_hint(column.definition.name, [*map(compose_accents, column.limits)]),
        )

    def _warn_of_contradicting_labels(self, column: ColumnReadState, values: FloatArray) -> None:
        for code, label in column.metadata.value_labels.items():
            is_decided = code in column.label_values or column.mapped_value(code) is not None
            number = parse_number(code)
            if number and not is_decided and contradicts_code(label, number.value) and number.value in values:
                log.warning(
                    "%s, %s: the code %s has the label %r, but is read as %s, because not all labels are numbers. Give "
                    "the number for each code with %s.value_map = { %s = … } in own.toml.",
                    self._path,
                    column.definition.name,
                    code,
                    label,
                    code,
                    toml_key(column.definition.name),
                    toml_string(code),
                )
                return

    def resolve_marks(self, column: ColumnReadState, values: FloatArray) -> None:
        """Correct the parsed `values` in place for the column's actual decimal mark (point or comma), and for the
        numeric codes that stand for missing values.
        """
        mark = column.decimal or min(column.mark_evidence, key=column.mark_evidence.__getitem__, default="")
        if mark and OPPOSITE_DECIMAL_MARK[mark] in column.mark_evidence:
            row, text = column.mark_evidence[OPPOSITE_DECIMAL_MARK[mark]]
            reason = "is set in own.toml" if column.decimal else f"is used in row {column.mark_evidence[mark][0]}"
            raise ConfigError(
                f"{self._location(column, row)}: {text!r} does not match the decimal separator {mark!r}, which {reason}.",
                f"Correct the cell. Alternatively, {_missing_value_hint(column, text)}.",
            )
        missing_codes = _missing_value_codes(column, column.missing_values, mark)
        for ambiguous_mark, parts in column.ambiguous.items():
            indices = np.concatenate(parts)
            uncoded = indices[~np.isin(values[indices], missing_codes)]
            if (
                len(uncoded)
                and (mark or self._infer_decimal_mark(column, values, uncoded, ambiguous_mark, missing_codes))
                != ambiguous_mark
            ):
                values[indices] = np.round(values[indices] * 1000)
        if missing_codes:
            is_missing = np.isin(values, missing_codes)
            for beyond in column.beyond_limits:  # ">999" is a result even where 999 is none.
                is_missing[beyond] = False
            confirmed = _missing_value_codes(column, column.settings.missing_values | self._site_missing_values, mark)
            removed = np.setdiff1d(values[is_missing], confirmed).tolist()
            values[is_missing] = np.nan
            self.lost_values[column.definition.name] += len(removed)
            if suspicion := suspect_shared_codes(column, values, removed):
                self.suspicions.append(suspicion)

    def _infer_decimal_mark(
        self, column: ColumnReadState, values: FloatArray, indices: Any, ambiguous_mark: str, missing_codes: list[float]
    ) -> str:
        """Return the decimal mark (point or comma) of a column whose only evidence is numbers such as 1.012, where the
        mark could also separate thousands.

        The mark of the other columns is used only if this column's values are consistent with it. Otherwise
        `ConfigError` is raised.
        """
        magnitudes, name = np.abs(values[indices]), toml_key(column.definition.name)
        is_integer = column.definition.type == "integer" and column.settings.factor == 1
        if (
            is_integer
            and {*self._marks} == {OPPOSITE_DECIMAL_MARK[ambiguous_mark]}
            and (magnitudes != np.round(magnitudes)).any()
        ):
            return OPPOSITE_DECIMAL_MARK[ambiguous_mark]
        where = self._location(column, self._rows[indices[0]])
        text = f"{values[indices[0]]:.3f}".replace(".", ambiguous_mark)
        # Next to a value such as 950, the mark in 1.250 more likely separates thousands.
        has_larger = (np.abs(values[~np.isin(values, missing_codes)]) >= max(100, 10 * magnitudes.max())).any()
        if (
            {*self._marks} != {ambiguous_mark}
            or has_larger
            or (is_integer and (magnitudes != np.round(magnitudes)).any())
        ):
            raise ConfigError(
                f"{where}: {text!r} is ambiguous, because the {ambiguous_mark!r} could be a decimal separator "
                f"or a thousands separator.",
                f'Set the decimal separator in the file own.toml next to the table: {name}.decimal = "." or '
                f'{name}.decimal = ",".',
            )
        if not self._warned_about_inferred_mark:
            message = (
                "%s: %r is read as a decimal number, not as thousands, to match the other columns. To confirm this,"
                ' set decimal = "%s" in the file own.toml next to the table.'
            )
            log.warning(message, where, text, ambiguous_mark)
        self._warned_about_inferred_mark = True
        return ambiguous_mark

    def _resolve_percents(self, column: ColumnReadState, values: FloatArray) -> None:
        definition, settings, name = column.definition, column.settings, toml_key(column.definition.name)
        in_percent = "%" in definition.unit or normalize_text(definition.unit) in ("percent", "pct")
        if not column.percents:
            if (
                in_percent
                and settings.factor == 1
                and not settings.percent
                and 0 < np.nanmax(np.abs(values), initial=0) <= 1
            ):
                raise ConfigError(
                    f"{self._path}, {definition.name}: no value exceeds 1, so this percentage column may hold "
                    f"fractions (such as 0.5 for 50%).",
                    "Save the table as .xlsx, so that the percent formatting of its cells can be detected.",
                )
            return
        indices = np.concatenate(column.percents)
        is_fraction = normalize_text(definition.unit) in _UNIT_NAMES_MEANING_FRACTION or (
            definition.maximum <= 1 and not in_percent
        )
        if (
            not settings.percent
            and settings.factor != 100
            and (settings.factor != 1 or not (in_percent or is_fraction))
        ):
            raise ConfigError(
                f"{self._location(column, self._rows[indices[0]])}: {values[indices[0]]:.15g}% is ambiguous, "
                f"because it could be read as {values[indices[0]]:.15g} or as {values[indices[0]] / 100:.15g}.",
                f'In the file own.toml next to the table, set {name}.percent = "points" to read 50% as 50, or '
                f'{name}.percent = "fraction" to read it as 0.5.',
            )
        if settings.percent == "fraction" or (not settings.percent and (settings.factor == 100 or is_fraction)):
            values[indices] /= 100

    def _out_of_range_error(
        self, column: ColumnReadState, cells: FloatArray, values: FloatArray, invalid: NDArray[np.bool_]
    ) -> ConfigError:
        definition, index = column.definition, np.flatnonzero(invalid)[0]
        shown = f"{cells[index]:.15g}"
        if any(index in beyond for beyond in column.beyond_limits):
            shown = next(
                (compose_accents(text) for text, limit in column.limits.items() if limit == cells[index]), shown
            )
        unit = f" {definition.unit}".rstrip()
        if definition.maximum == np.inf:
            limits = f"(at least {definition.minimum:g}{unit})"
        elif definition.minimum == -np.inf:
            limits = f"(at most {definition.maximum:g}{unit})"
        else:
            limits = f"of {definition.minimum:g} to {definition.maximum:g}{unit}"
        share = invalid.sum() / max(1, int(np.isfinite(values).sum()))
        is_within = definition.minimum <= values[index] <= definition.maximum
        where = f"{self._location(column, self._rows[index])}: {shown}"
        if share > 0.5 and not is_within:
            is_code = invalid.sum() > 1 and np.ptp(cells[invalid]) == 0
            return ConfigError(
                f"{where} is outside the allowed range {limits}. {share:.0%} of the values in this column are invalid.",
                f"To convert the values to {definition.unit or 'the agreed unit'}, set "
                f"{toml_key(definition.name)}.factor = NUMBER in the file own.toml next to the table. If the "
                f"right values are in another column, "
                f'select that column with {toml_key(definition.name)}.column = "…"'
                + (f". Alternatively, {_missing_value_hint(column, shown)}." if is_code else "."),
            )
        problem = "is not a whole number" if is_within else f"is outside the allowed range {limits}"
        return ConfigError(
            f"{where} {problem}.", f"Correct the cell. Alternatively, {_missing_value_hint(column, shown)}."
        )

    def convert_texts(self, column: ColumnReadState) -> Any:
        """Return a column of strings, categories or booleans."""
        definition, codes = column.definition, np.concatenate(column.codes)
        known = _number_allowed_words(column)
        cells = _apply_value_labels(column, known)
        missing_codes = [missing_code for missing_code in column.missing_values if parse_number(missing_code)]
        values: list[Any] = []
        unknown = []
        for code, cell in enumerate(cells):
            text = compose_accents(cell_text(cell))
            word = (
                match_known_cell_value(normalize_text(column.mapped_value(text) or text), [*known]) if known else None
            )
            # A code such as 9 also means a missing value where software has written it as 9.0.
            missing_code = (
                match_known_cell_value(normalize_text(text), missing_codes) if known and missing_codes else None
            )
            if column.is_missing(text) or (
                missing_code
                and column.is_missing(missing_code)
                and (word is None or missing_code in column.settings.missing_values)
            ):
                values.append(None)
            elif isinstance(cell, UnreadableCell) or (known and word is None):
                values.append(known.get(normalize_text(definition.other_values)))
                unknown.append(code)
            else:
                values.append(text if word is None else known[word])
        if known:
            self.lost_values[definition.name] = len(values) - len({*values})
        if unknown:
            _, first_indices, counts = np.unique(codes, return_index=True, return_counts=True)
            unknown_cells = {cells[code]: (int(self._rows[first_indices[code]]), int(counts[code])) for code in unknown}
            listed = np.array([value is not None for value in values])
            listed[unknown] = False
            seen = {value for value, is_listed in zip(values, listed, strict=True) if is_listed}
            other = known.get(normalize_text(definition.other_values))
            has_all = other is not None and len(seen - {other}) > 1 and seen | {other} == {*known.values()}
            error = self._check_unlisted_values(column, unknown_cells, int(counts[listed].sum()), has_all)
            self.unexpected.append(
                UnexpectedCells(definition.name, np.isin(codes, unknown), error, definition.other_values)
            )
        if not known:
            return np.array(values, object)[codes]
        if definition.type == "boolean":
            return np.array(values, float)[codes]
        indices = np.array([-1 if value is None else value for value in values], np.int32)
        return pd.Categorical.from_codes(indices[codes], [*definition.categories])

    def _check_unlisted_values(
        self,
        column: ColumnReadState,
        cells: Mapping[Any, tuple[int, int]],
        known_count: int,
        has_all_categories: bool = False,
    ) -> ConfigError | None:
        """Handle cell values that the data dictionary does not list for a column: warn if the dictionary's fallback
        setting `otherValues` covers them, and return an error if it does not.

        A site that `has_all_categories`, of at least two, spells them as agreed. A minority of further values then only
        gets the warning, because a draft from a small table omits even common categories.
        """
        definition, counts = column.definition, [count for _, count in cells.values()]
        shown = [compose_accents(cell_text(cell)) for cell in cells]
        limits_hint = format_limits_hint(definition.name, shown) if definition.is_numeric else ""
        are_others = has_all_categories and sum(counts) < known_count
        if definition.other_values and (are_others or are_unknown_categories_rare(counts, known_count + sum(counts))):
            words = ", ".join(map(repr, shown[:6])) + (", …" if shown[6:] else "")
            message = (
                "%s, %s: %s cells contain unexpected values and are treated as %r, as configured by `otherValues` in "
                "data.toml. The values are: %s.%s"
            )
            hint = f" {limits_hint}" if limits_hint else ""
            log.warning(
                message, self._path, definition.name, format_count(sum(counts)), definition.other_values, words, hint
            )
            return None
        (first, (row, _)), missing_hint = next(iter(cells.items())), _missing_value_hint(column, shown[0])
        problem, hint = "is not a number", f"Correct the cell. Alternatively, {missing_hint}."
        if isinstance(first, UnreadableCell):
            problem, hint = first.reason, f"{first.hint}. Alternatively, {missing_hint}."
        elif definition.allowed_values:
            words = ", ".join(f'{toml_string(text)} = "…"' for text in shown[:6])
            new = " A new category must be added to data.toml for all sites." if definition.categories else ""
            if definition.type == "boolean" and is_number(shown[0]):
                new = (
                    ' If the column is a count or a score, type = "boolean" must be removed in data.toml for all sites.'
                )
            problem = "is not an allowed value for this column"
            hint = (
                f"Allowed values: {', '.join(definition.allowed_values)}.{new} To translate your values into "
                f"allowed ones, set {toml_key(definition.name)}.value_map = {{ {words} }} in own.toml. "
                f"Alternatively, {missing_hint}."
            )
        elif parse_limit(shown[0]):
            hint = f"{limits_hint} Leaving out real results biases the column, but {missing_hint}."
        others = f". Other invalid values in this column: {', '.join(map(repr, shown[1:6]))}" if shown[1:] else ""
        too_many = (
            f" The `otherValues` setting in data.toml covers only rare values, but {format_count(sum(counts))} of "
            f"{known_count + sum(counts):,} cells are affected. They may be a different spelling of an allowed value."
        ) * bool(definition.other_values)
        return ConfigError(f"{self._location(column, row)}: {shown[0]!r} {problem}{others}.{too_many}", hint)


def _number_allowed_words(column: ColumnReadState) -> dict[str, float]:
    """Return the category index or the Boolean value for each normalized word or code that a column allows."""
    definition = column.definition
    known = {normalize_text(word): float(index) for index, word in enumerate(definition.categories)}
    if definition.type == "boolean":  # Where 1 is no and 2 is yes, a 0 reveals another coding.
        known = {
            word: value for word, value in _BOOLEAN_NUMBER_BY_WORD.items() if not (definition.codes and is_number(word))
        }
    return {code: known[normalize_text(value)] for code, value in definition.codes} | known


def _apply_value_labels(column: ColumnReadState, known: Mapping[str, float]) -> list[Any]:
    """Return a text column's distinct cells, with the file's labels unless the dictionary lists just its bare codes.

    Labels take precedence, because two sites may number the same categories differently.
    """
    labels = {normalize_text(code): label for code, label in column.metadata.value_labels.items()}
    meanings = {code: normalize_text(column.mapped_value(label) or label) for code, label in labels.items()}
    lists_codes = not column.definition.codes and all(
        known[word] == known.get(code) for code, word in meanings.items() if word in known
    )
    if not labels:
        return [*column.words]
    return [
        text
        if (lists_codes and normalize_text(text) in known)
        or (column.is_missing(text) and meanings.get(normalize_text(text)) not in known)
        else column.labeled_text(text)
        for text in map(cell_text, column.words)
    ]


def format_limits_hint(name: str, texts: Collection[str]) -> str:
    """Return the advice on how to read those `texts` that are laboratory limits, or an empty string if none is."""
    words = [
        f"{toml_string(text)} = {'…' if limit.ambiguous_mark else cell_text(limit.value)}"
        for text in texts
        if (limit := parse_limit(text))
    ]
    line = f"{toml_key(name)}.value_map = {{ {', '.join(words[:6])} }}"
    return f"To choose the number for a result beyond a laboratory limit, set {line} in own.toml." if words else ""


def _missing_value_hint(column: ColumnReadState, text: str) -> str:
    return (
        f"if {text!r} marks a missing value, set {toml_key(column.definition.name)}.missing_values = "
        f"[{toml_string(text)}] in the file own.toml next to the table"
    )


def _missing_value_codes(column: ColumnReadState, texts: Collection[str], mark: str) -> list[float]:
    """Return the numbers among the missing values `texts`, except those that the site declares real by mapping them to
    themselves. Text cells have been compared by their spelling already.
    """
    codes = (
        text
        for text in texts
        if text in column.settings.missing_values or not match_known_cell_value(text, [column.mapped_value(text) or ""])
    )
    numbers = filter(None, map(parse_number, codes))
    return [
        round(number.value * 1000) if number.ambiguous_mark == "," and mark == "." else number.value
        for number in numbers
        if not number.is_percent
    ]
