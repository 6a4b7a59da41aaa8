"""Drafts the definition of one column for a data dictionary, and notes each choice that the member should check."""

import re
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path

import numpy as np

from swarmp2p.common.toml_output import toml_key, toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import (
    UNLISTED_VALUES_AS_MISSING,
    compose_accents,
    normalize_text,
)
from swarmp2p.tables import identifier_detection, suspicious_numbers
from swarmp2p.tables.column_profiles import (
    MISSING_VALUE_PLACEHOLDERS,
    NUMERIC_MISSING_VALUE_WORDS,
    STANDARD_BINARY_CATEGORY_PAIRS,
    ColumnProfile,
)
from swarmp2p.tables.columns import ColumnReadState
from swarmp2p.tables.identifier_detection import MAX_CATEGORIES_PER_COLUMN, FactorizedColumnCodes
from swarmp2p.tables.number_parsing import UnreadableCell, cell_text, is_number, parse_limit, parse_number
from swarmp2p.tables.value_conversion import (
    FALSE_WORDS,
    TRUE_WORDS,
    are_unknown_categories_rare,
    format_limits_hint,
)

MIN_PERSONS_PER_CATEGORY, MIN_PERSONS_PER_CLASS = 10, 3
"""The number of people who must share a word before the draft lists it, since rarer words may reveal who is in the
table.

The lower threshold applies to a label that needs its rare classes.
"""
_FORM_OPTION_PATTERN = re.compile(r"yes|no|\d(_(?!.*(@|\d{4})).{1,40})?")
"""Answers that a form offers anyway, such as "2" or "2_fair". The draft lists them however few people have them."""
_NO_EVENT_PATTERN = re.compile(
    r"(no|not|non|without)[ _-].+|no|none|absent|neg|negative|normal|healthy|benign|controls?|censored"
    r"|alive|living|lived|survived|survival|survivor|discharged|recovered|.+[ _-]free"
)
"""Classes that mean that the outcome has not occurred. Reports take the second of two classes as the event."""


class _UnusableColumn(Exception):
    """The error for a table column that cannot be included in the automatically drafted data dictionary. Its message
    gives the reason.
    """


def format_column_toml(
    profile: ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool, path: Path
) -> str:
    """Return a column's TOML settings for the dictionary, or an empty string if the column is left out."""
    try:
        if profile.exclusion_reason or profile.error:
            raise _UnusableColumn(profile.exclusion_reason or profile.error)
        if not (profile.words or (profile.numbers is not None and np.isfinite(profile.numbers).any())):
            raise _UnusableColumn("it is empty")
        describe = _draft_text_column_toml_lines if profile.numbers is None else _draft_numeric_column_toml_lines
        settings = describe(profile, person_keys, is_label)
    except _UnusableColumn as reason:
        if is_label:
            hint = "Correct that column, or choose the column that the model should predict with --label."
            raise ConfigError(
                f"{path}: the column {profile.name!r} cannot be used as the prediction target, because {reason}.",
                hint,
            ) from None
        profile.exclusion_reason = str(reason)
        return ""
    title = " ".join(profile.column.metadata.title.split())
    titles = [f"title = {toml_string(title)}"] if title not in ("", profile.name) else []
    return ", ".join([f"name = {toml_string(profile.name)}", *titles, *settings, *_draft_missing_values(profile)])


def _draft_missing_values(profile: ColumnProfile) -> list[str]:
    metadata, words = profile.column.metadata, sorted({*profile.missing_values})
    if words:
        profile.notes.append(f"contains {_format_word_list(words)}, which is treated as a missing value")
    if metadata.missing_values:
        profile.notes.append("has missing values that the file declares, which are listed in its `missingValues`")
    coded = [
        code
        for code, label in metadata.value_labels.items()
        if label in words and code not in profile.column.label_values
    ]
    missing = sorted({*words, *coded, *profile.missing_codes, *metadata.missing_values})
    return [f"missingValues = {_toml_array(missing)}"] if missing else []


def _draft_numeric_column_toml_lines(
    profile: ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool
) -> list[str]:
    values, column = profile.values, profile.column
    labels = column.metadata.value_labels
    profile.missing_values += [labels[code] for code, value in column.label_values.items() if np.isnan(value)]
    non_numeric = Counter[str]()
    for cell, (_, count) in column.unknown.items():
        if normalize_text(text := compose_accents(cell_text(cell))) in NUMERIC_MISSING_VALUE_WORDS:
            profile.missing_values.append(text)
        else:
            non_numeric[text] += count
    if non_numeric and not are_unknown_categories_rare(non_numeric.values(), len(values) + non_numeric.total()):
        raise _UnusableColumn(f"many of its cells are not numbers, such as {_format_word_list(non_numeric)}")
    other = [f"otherValues = {toml_string(UNLISTED_VALUES_AS_MISSING)}"] if non_numeric else []
    if non_numeric:
        profile.notes.append(
            f"contains text among its numbers ({_format_word_list(non_numeric)}), which is treated as a missing "
            f"value (see `otherValues` in data.toml)"
        )
    if column.limits:
        other.append("acceptLimits = true")  # A release that would misread them refuses this key.
        profile.notes.append(
            f"has results such as {_format_word_list(column.limits)}. They are read as the limit itself, "
            f"which understates the column's spread. "
            f"{format_limits_hint(profile.name, [*map(compose_accents, column.limits)]).removesuffix('.')}"
        )
    elif not column.percents and not profile.unit:
        is_sparse = len(values) < min(20, len(profile.codes) / 2)  # So few values do not rule out a count.
        if (
            not (is_label or is_sparse)
            and values.min() >= 0
            and values.max() <= 1
            and (values == np.round(values)).all()
        ):
            profile.notes.append(
                "has only 0 and 1, and is read as no and yes. For a count or a score that may be higher at another site, "
                'remove type = "boolean" in data.toml'
            )
            return ['type = "boolean"', *other]
        if is_label and (classes := _numeric_label_classes(profile, person_keys)):
            return ['type = "string"', f"categories = {_toml_array(classes)}", *other]
        if identifier_detection.is_concept_column(profile.name) or (
            not non_numeric and suspicious_numbers.are_category_codes(profile.name, values)
        ):
            return _draft_coded_column(profile, person_keys, is_label)
    _note_doubtful_numbers(profile)
    return [f"unit = {toml_string(profile.unit or '%' * bool(column.percents))}", *other]


def _draft_coded_column(
    profile: ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool
) -> list[str]:
    profile.convert_to_words()
    if identifier_detection.is_concept_column(profile.name):
        profile.notes.append("holds OMOP concepts, which are treated as categories, with 0 as a missing value")
    else:
        profile.notes.append(
            "seems to hold codes, which are treated as categories. If they are measurements, replace its line in "
            f"data.toml with {{ name = {toml_string(profile.name)} }}"
        )
    return _format_categories(profile, *_choose_categories(profile, person_keys, is_label, profile.words))


def _note_doubtful_numbers(profile: ColumnProfile) -> None:
    """Point out numbers that may be codes, but stay measurements because a count or a score looks the same."""
    values = profile.values
    if (
        not (profile.unit or profile.column.limits)
        and suspicious_numbers.has_few_integers(values)
        and len(distinct := np.unique(values)) > 2
    ):
        profile.notes.append(
            'has few different integers, which are read as a measurement. If they are codes, replace unit = "" in '
            f'data.toml with type = "string", categories = {_toml_array([*map(cell_text, distinct.tolist())])}'
        )
    if labels := [
        f"{code} = {label}"
        for code, label in profile.column.metadata.value_labels.items()
        if code not in profile.column.label_values
    ]:
        profile.notes.append(
            f"is read as a measurement, because only some values have labels: {_format_word_list(labels)}. Add any "
            f"that marks a missing value to its `missing_values` in own.toml"
        )


def _numeric_label_classes(profile: ColumnProfile, person_keys: Sequence[FactorizedColumnCodes]) -> list[str]:
    """Return the classes of a numeric label column, or an empty list if the label is a measurement, whose values are
    patient data and must not be listed.
    """
    distinct = np.unique(profile.values)
    if len(distinct) > 10 or (distinct != np.round(distinct)).any() or profile.column.ambiguous:
        return []
    if (
        np.abs(distinct).max() > 10
        and identifier_detection.count_persons_by_value(profile.codes, person_keys).min() < MIN_PERSONS_PER_CATEGORY
    ):
        return []
    profile.notes += [
        "is the label, and its numbers are treated as classes. If they are measurements, remove the column's "
        "`type` and `categories` from data.toml"
    ] * (len(distinct) > 2)
    return [str(int(value)) for value in ((0, 1) if {*distinct} <= {0, 1} else distinct)]


def _draft_text_column_toml_lines(
    profile: ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool
) -> list[str]:
    spelled = {normalize_text(word): word for word in profile.words}
    if unreadable := next((cell for cell in profile.column.words if _is_unreadable_cell(cell, profile.column)), None):
        raise _UnusableColumn(f"{unreadable.text!r} {unreadable.reason}")
    known = spelled.keys() - {"none"}
    is_female = known == {"f"} and re.search("sex|gender|geschl|geslacht|sesso", profile.name, re.IGNORECASE)
    if known and known <= TRUE_WORDS | FALSE_WORDS and not is_female and not is_label:
        answers = dict.fromkeys(TRUE_WORDS, "yes") | dict.fromkeys(FALSE_WORDS, "no")
        return ['type = "boolean"', *_draft_codes(profile, answers)]
    if pair := next(
        (pair for pair in STANDARD_BINARY_CATEGORY_PAIRS if known and known <= {*map(normalize_text, pair)}), None
    ):
        categories = [spelled.get(normalize_text(word), word) for word in pair]
        return _format_categories(profile, categories, "" if is_label else UNLISTED_VALUES_AS_MISSING)
    categories, other = _choose_categories(profile, person_keys, is_label)
    if is_label:
        categories = _put_event_second(categories)
    return _format_categories(profile, categories, other)


def _put_event_second(classes: list[str]) -> list[str]:
    """Return two classes with the one first that means no event, such as "survived". Others keep their order."""
    if len(classes) != 2:
        return classes
    return sorted(classes, key=lambda word: not _NO_EVENT_PATTERN.fullmatch(word.casefold()))


def _format_categories(profile: ColumnProfile, categories: Sequence[str], other: str) -> list[str]:
    codes = _draft_codes(profile, {normalize_text(word): word for word in categories})
    others = [f"otherValues = {toml_string(other)}"] if other else []
    return ['type = "string"', f"categories = {_toml_array(categories)}", *codes, *others]


def _draft_codes(profile: ColumnProfile, allowed: Mapping[str, str]) -> list[str]:
    """Return the setting with which a file without value labels is read. `allowed` maps normalized labels to values."""
    labels = profile.column.metadata.value_labels
    pairs = [
        f"{toml_key(code)} = {toml_string(value)}"
        for code, label in labels.items()
        if (value := allowed.get(normalize_text(label)))
    ]
    # With labels such as "0", "1" and "2 or more", a number in another site's file could be a code or a label.
    if not pairs or any(is_number(label) and label != code for code, label in labels.items()):
        return []
    profile.notes.append(
        "is read by its value labels. Partners' files may have these labels, or the same `codes` as yours"
    )
    return [f"codes = {{ {', '.join(pairs)} }}"]


def _choose_categories(
    profile: ColumnProfile, person_keys: Sequence[FactorizedColumnCodes], is_label: bool, codes: Sequence[str] = ()
) -> tuple[list[str], str]:
    """Return the categories that enough people have, and the one that replaces any others.

    `codes` are words that identify nobody, although they are numbers. They keep their order, as value labels do.
    """
    words, spelled = profile.words, {normalize_text(word): word for word in profile.words}
    labels = [
        label for code, label in profile.column.metadata.value_labels.items() if code not in profile.column.label_values
    ]
    ordered = codes or labels or profile.column.metadata.category_order or _sort_numeric_groups(words)
    order = {word: position for position, word in enumerate(ordered)}
    if len(words) == 1:
        raise _UnusableColumn("it has the same value in every row, which may be the name of your site")
    persons = identifier_detection.count_persons_by_value(profile.indices, person_keys)
    rows, needed = np.bincount(profile.indices[profile.indices >= 0]), MIN_PERSONS_PER_CATEGORY
    if is_label and (
        (persons >= MIN_PERSONS_PER_CATEGORY).sum() < 2
        or not are_unknown_categories_rare(rows[persons < MIN_PERSONS_PER_CATEGORY], int(rows.sum()))
    ):
        needed = MIN_PERSONS_PER_CLASS
        profile.notes.append(
            f"is the label, so its classes are listed in data.toml even though some have fewer than "
            f"{MIN_PERSONS_PER_CATEGORY} patients"
        )
    is_listed = persons >= needed
    for index in np.flatnonzero(is_listed):
        is_listed[index] = bool(codes) or not identifier_detection.looks_like_identifying_text(
            words[index], is_shared=profile.is_shared
        )
    if persons.max() >= MIN_PERSONS_PER_CLASS:
        is_listed |= [bool(_FORM_OPTION_PATTERN.fullmatch(normalize_text(word))) for word in words]
    common = sorted(word for word, listed in zip(words, is_listed, strict=True) if listed)
    common.sort(key=lambda word: order.get(word, len(order)))
    rare = {
        word: int(rows[position])
        for position, word in enumerate(words)
        if not is_listed[position] and normalize_text(word) != "none"
    }
    if not common or (
        rare and not are_unknown_categories_rare(rare.values(), int(rows[is_listed].sum()) + sum(rare.values()))
    ):
        raise _UnusableColumn(
            f"too many of its values occur in fewer than {needed} patients each, so it may contain names or notes. "
            f"{format_restoring_hint(profile)}"
        )
    if len(common) > MAX_CATEGORIES_PER_COLUMN and not is_label:
        raise _UnusableColumn(
            f"it has more than {MAX_CATEGORIES_PER_COLUMN} different text values, which may identify patients. "
            f"{format_restoring_hint(profile)}"
        )
    if "none" in spelled and spelled["none"] not in common:
        common.append(spelled["none"])
    profile.notes += ["contains the value 'None', which is treated as a category and not as a missing value"] * (
        "none" in spelled
    )
    if not is_label:  # Other sites may use a label that no row here has.
        unused = (
            label for label in labels if normalize_text(label) not in spelled and label not in profile.missing_values
        )
        rare |= dict.fromkeys(unused, 0)
    if not rare:  # Another site may have a rare value that this one lacks.
        return common, "" if is_label else spelled.get("other", UNLISTED_VALUES_AS_MISSING)
    other = next((word for word in common if normalize_text(word) == "other"), "other")
    profile.notes.append(
        f"has rare values that occur in fewer than {needed} patients: {_format_word_list(rare)}. To protect "
        f"privacy, they are not listed in data.toml and are treated as {other!r}. If other sites may see a "
        f"value, you can add it to the column's `categories`"
    )
    return [*dict.fromkeys([*common, other])], other


def format_restoring_hint(profile: ColumnProfile) -> str:
    """Return the advice on how to use a text column that the draft leaves out."""
    words = _toml_array(sorted(profile.words)) if len(profile.words) <= MAX_CATEGORIES_PER_COLUMN else "[…]"
    line = f'{{ name = {toml_string(profile.name)}, type = "string", categories = {words} }}'
    return f"If these are categories that all sites may see, add {line} to `fields`"


def _sort_numeric_groups(words: Sequence[str]) -> list[str]:
    """Return groups such as "<7", "7" and ">7" in order, or nothing if any word is of another kind."""
    keys = {
        word: (number.value, (word[0] in ">≥") - (word[0] in "<≤"))
        for word in words
        if (number := parse_number(word) or parse_limit(word))
    }
    return sorted(words, key=keys.__getitem__) if len(keys) == len(words) else []


def _is_unreadable_cell(cell: object, column: ColumnReadState) -> bool:
    return (
        isinstance(cell, UnreadableCell)
        and not column.is_missing(cell.text)
        and normalize_text(cell.text) not in MISSING_VALUE_PLACEHOLDERS
    )


def _toml_array(words: Sequence[str]) -> str:
    return f"[{', '.join(map(toml_string, words))}]"


def _format_word_list(words: Iterable[str]) -> str:
    listed = [*words]
    return ", ".join(f"{word!r:.40}" for word in listed[:10]) + (f" and {len(listed) - 10} more" if listed[10:] else "")
