"""Drafting of a data dictionary from one member's table.

All members receive the draft, so it contains no identifiers, no words that few people have, and no limits, because a
column's minimum is one person's value. Every decision is explained in notes, which stay with the member.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np

from swarmp2p.common.toml_output import toml_string
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import (
    SiteSettings,
    normalize_text,
    parse_data_dictionary_text,
    read_site_settings,
)
from swarmp2p.ml.tabular.extreme_values import describe_extreme_columns
from swarmp2p.tables import identifier_detection, suspicious_numbers
from swarmp2p.tables.column_profiles import (
    ColumnProfile,
    profile_table,
)
from swarmp2p.tables.draft_fields import MIN_PERSONS_PER_CATEGORY, format_column_toml, format_restoring_hint
from swarmp2p.tables.draft_fields import MIN_PERSONS_PER_CLASS as MIN_PERSONS_PER_CLASS  # It was released here.
from swarmp2p.tables.identifier_detection import FactorizedColumnCodes
from swarmp2p.tables.reader import find_site_settings, read_table, silence_table_read_warnings
from swarmp2p.tables.reader_interface import explaining_lack_of_memory
from swarmp2p.tables.suspicions import suspect_undeclared_codes

_DRAFT_FILE_HEADER_COMMENT = """\
# This data dictionary describes the table columns that all sites use. It was generated from your table, so review it:
# 1. Delete the lines of any columns that the model should not use.
# 2. For each numeric column, fill in the unit and add the range of possible values, for example:
#    constraints = { minimum = 0, maximum = 120 }
# All settings are described in docs/guides/training/tabular-data.md in the swarmp2p documentation.
"""


@dataclass(frozen=True, slots=True)
class DataDictionaryDraft:
    """A data dictionary that was drafted from a table.

    Attributes:
        text: The content of `data.toml`.
        label: The name of the target column.
        notes: Which columns were left out or treated specially, and why. They may quote cells and must not be shared.
    """

    text: str
    label: str
    notes: tuple[str, ...]


def draft_data_dictionary_from_table(
    path: Path, label: str | None = None, *, for_statistics: bool = False
) -> DataDictionaryDraft:
    """Draft a data dictionary (the column definitions that all members share) from the contents of the table at `path`.

    Args:
        path: The table file. The site's settings in an `own.toml` beside it are respected.
        label: The column to be learned. By default it is the last one that is not an identifier, a date or the site.
        for_statistics: Whether the dictionary is for the built-in statistics, which keep the rows without a label.

    Raises:
        ConfigError: The table cannot be read, has no header, or has no usable label.
    """
    settings = find_site_settings(path)
    with silence_table_read_warnings(), explaining_lack_of_memory(path):
        profiles, notes = profile_table(path, settings)
        person_keys = _exclude_identifiers(profiles, label)
        private = {*map(normalize_text, read_site_settings(settings, None).private_columns)} if settings else set()
        for profile in profiles:
            if normalize_text(profile.name) in private:
                profile.exclusion_reason = "own.toml lists it in `private_columns`"
            if not profile.exclusion_reason:
                if profile.numbers is not None and identifier_detection.is_concept_column(profile.name):
                    profile.mark_missing([0.0])  # This is OMOP's "No matching concept".
                if normalize_text(profile.name) != normalize_text(label or ""):
                    profile.exclusion_reason = _find_reason_to_omit(profile, profiles)
        target = _choose_label_column(profiles, label, path)
        code_notes = [*_describe_suspicious_codes(profiles, settings)]
        lines = [
            line for profile in profiles if (line := format_column_toml(profile, person_keys, profile is target, path))
        ]
        if len(lines) == 1 < len(profiles):
            raise ConfigError(
                f"{path} has no usable columns from which to predict {target.name!r}.",
                " ".join(_format_drafting_notes(profiles)),
            )
        text = f"{_DRAFT_FILE_HEADER_COMMENT}label = {toml_string(target.name)}  # the column that the model predicts\n"
        if for_statistics:
            text += 'unlabeledRows = "keep"  # each analysis counts the rows that it excludes\n'
        else:
            text += 'unlabeledRows = "skip"  # each site sees how many of its rows lack the label\n'
        patient_notes = notes if for_statistics else code_notes
        withheld = () if for_statistics else private
        text += _draft_patient_id(profiles, patient_notes, person_keys, withheld, for_statistics=for_statistics)
        if not for_statistics and (unlabeled := int((target.codes < 0).sum())):
            target.notes.append(
                f"is the label and has no value in {unlabeled} rows, so these rows are skipped (see "
                f"`unlabeledRows` in data.toml)"
            )
        text += "fields = [\n" + "".join(f"  {{ {line} }},\n" for line in lines) + "]\n"
        dictionary = parse_data_dictionary_text(text)
        site = read_site_settings(settings, dictionary) if settings else SiteSettings()
        read_table(path, dictionary, replace(site, tolerates_codes=True))  # The notes have the lines that settle them.
    return DataDictionaryDraft(text, target.name, (*notes, *_format_drafting_notes(profiles), *code_notes))


def _describe_suspicious_codes(profiles: Sequence[ColumnProfile], settings: Path | None) -> Iterator[str]:
    """Yield notes only, because one site's codes and mistyped values do not belong in the shared dictionary."""
    measurements = []
    for profile in (each for each in profiles if not each.exclusion_reason):
        if suspicion := suspect_undeclared_codes(profile.column, profile.values):
            yield f"Check the column {suspicion.describe(settings)}"
        elif profile.numbers is not None and not identifier_detection.is_concept_column(profile.name):
            measurements.append((profile.name, profile.values))
    yield from (f"The {finding}." for finding in describe_extreme_columns(measurements))


def _draft_patient_id(
    profiles: list[ColumnProfile],
    notes: list[str],
    person_keys: Sequence[FactorizedColumnCodes],
    private: Collection[str],
    *,
    for_statistics: bool,
) -> str:
    """Return the line that names the patient identifier, and replace that column's profile with a note."""
    excluded = {profile.name: profile for profile in profiles if profile.exclusion_reason and profile.codes.max() > 0}
    candidates = [name for name in excluded if normalize_text(name) not in private]
    name = identifier_detection.find_patient_id_column(candidates)
    if not for_statistics:  # Keeping a repeated record's rows together does no harm, even if it is only one visit.
        repeated = (each for each in candidates if _has_repeats(excluded[each].codes))
        name = name or next(filter(identifier_detection.is_record_id_column, repeated), "")
    if not name:
        notes.append(
            "No patient identifier was recognized, so each row counts as one patient. If that is wrong, set `patientId` "
            "in data.toml."
        )
        for each in candidates:
            if _has_repeats(codes := excluded[each].codes) and any(codes is key for key in person_keys):
                notes.append(
                    f"The values of {each!r} repeat, so it may be the identifier of patients with several rows."
                )
        return '# patientId = "COLUMN"\n'
    codes = excluded[name].codes
    profiles[:] = [profile for profile in profiles if profile.name != name]
    notes.append(
        f"Column {name!r} is the patient identifier (`patientId` in data.toml). Its values never leave a site."
        + ("" if for_statistics else " They must be the same in every export, because they decide who is tested.")
    )
    if _has_repeats(codes):
        consequence = (
            "Set `repeated_patients` in analysis.toml to say how to treat several rows of a patient."
            if for_statistics
            else "All rows of a patient stay in the same part of the split, and each test patient is tested on one row."
        )
        notes.append(f"The {len(codes):,} rows belong to {codes.max() + 1:,} patients. {consequence}")
    use = "count" if for_statistics else "count and split"
    return f"patientId = {toml_string(name)}  # only used to {use} patients, and never sent\n"


def _has_repeats(codes: FactorizedColumnCodes) -> bool:
    return bool(codes.max() + 1 < (codes >= 0).sum())


def draft_dictionary(path: Path) -> tuple[str, str]:
    """Draft a data dictionary for a table with `draft_data_dictionary_from_table`, and return only its text and label."""
    draft = draft_data_dictionary_from_table(path)
    return draft.text, draft.label


def _format_drafting_notes(profiles: Sequence[ColumnProfile]) -> Iterator[str]:
    """Yield one sentence for each reason why columns were left out of a drafted data dictionary or treated specially,
    naming all columns that it applies to.
    """
    columns: dict[str, list[str]] = {}
    for profile in profiles:
        for note in (
            [f"is left out of data.toml, because {profile.exclusion_reason}"]
            if profile.exclusion_reason
            else profile.notes
        ):
            columns.setdefault(note, []).append(profile.name)
    for note, names in columns.items():
        more = f" and {len(names) - 20:,} more" if names[20:] else ""
        yield f"{'Each of the columns' if names[1:] else 'Column'} {', '.join(map(repr, names[:20]))}{more} {note}."


def _exclude_identifiers(profiles: Sequence[ColumnProfile], label: str | None) -> list[FactorizedColumnCodes]:
    """Exclude the columns that identify people or the study site from the drafted data dictionary. For those by which
    distinct people can be counted, return their values as integer codes.
    """
    named: list[FactorizedColumnCodes] = []
    inferred: list[FactorizedColumnCodes] = []
    patients = [each.codes for each in profiles if identifier_detection.is_certain_patient_id_column(each.name)]
    last = normalize_text(label or profiles[-1].name)
    for profile in profiles:
        name, is_label = profile.name, normalize_text(profile.name) == last
        is_flag = len(profile.words) <= 2 and (profile.numbers is None or profile.codes.max() < 2) and is_label
        if profile.numbers is not None and not profile.words and not identifier_detection.is_person_id_column(name):
            is_flag |= profile.codes.max() == 1 and {*np.unique(profile.numbers)} == {0, 1}  # Such as `sent_email`.
        if is_label and label:
            profile.is_shared = True
            if len(profile.words) > 2 and identifier_detection.is_person_id_column(name):
                named.append(profile.codes)  # Not even a label may list patients' names.
        elif identifier_detection.is_site_column(name):
            profile.exclusion_reason = (
                "it identifies the hospital or site, which does not help to predict outcomes at other sites"
            )
        elif identifier_detection.is_identifier_column(name) and not is_flag:
            profile.exclusion_reason = "its name suggests that it contains identifiers"
            (named if identifier_detection.is_person_id_column(name) else inferred).append(profile.codes)
        elif profile.numbers is not None:
            if identifier_detection.is_serial_number_column(name, profile.numbers) and not is_label:
                profile.exclusion_reason = "it seems to contain row numbers or patient numbers"
            if profile.exclusion_reason or (
                profile is profiles[0] and identifier_detection.are_equal_values_consecutive(profile.codes)
            ):
                inferred.append(profile.codes)
        elif identifier_detection.is_free_text_column(name):
            profile.exclusion_reason = "its name suggests that it contains free text"
        elif kind := _detect_identifying_words(profile, profiles, patients, is_label):
            profile.exclusion_reason = f"it seems to contain {kind}, which must not be shared with other sites"
            if kind != "dates":
                profile.exclusion_reason += f". {format_restoring_hint(profile)}"
                inferred.append(profile.codes)
    keys = [codes for codes in named if codes.max() > 0]
    if any(codes.max() + 1 <= len(codes) / 2 for codes in keys):
        return keys
    repeating = [codes for codes in inferred if MIN_PERSONS_PER_CATEGORY <= codes.max() + 1 <= len(codes) / 2]
    return keys + sorted(repeating, key=np.max)[-1:]


def _detect_identifying_words(
    profile: ColumnProfile, profiles: Sequence[ColumnProfile], patients: Sequence[FactorizedColumnCodes], is_label: bool
) -> str:
    """Return the kind of identifiers in a text column, or an empty string. This also sets `profile.is_shared`.

    The number of patients who share a value counts for more than its spelling or the order of the rows.
    """
    count = len(profile.words)
    kind = identifier_detection.detect_identifier_kind(profile.words[:1000])
    if kind == "dates" or not count:
        return kind
    are_levels = identifier_detection.are_levels(profile.words)
    if kind and not are_levels:  # The note appears only if the column is kept.
        profile.notes.append(f"is kept, although its values resemble {kind}. If they are, delete its line in data.toml")
    attributes = (other.codes for other in profiles[:50] if _may_describe_a_person(other))
    has_attributes = count >= (3 if kind and not are_levels else 5) and identifier_detection.determines_another_column(
        profile.codes, attributes
    )
    if patients:
        profile.is_shared = bool(
            identifier_detection.count_persons_by_value(profile.codes, patients).max() >= MIN_PERSONS_PER_CLASS
        )
    if profile.is_shared or (is_label and (not kind or (kind == "names" and count <= 5))):
        return ""
    is_sorted = count >= (3 if kind else 5) and identifier_detection.are_equal_values_consecutive(profile.codes)
    if has_attributes or (is_sorted and not are_levels):
        return kind or "names or IDs that repeat across rows"
    # A table hardly ever has so few patients, in no order and without any constant attribute.
    return "" if are_levels or (kind == "names" and count < MIN_PERSONS_PER_CATEGORY) else kind


def _may_describe_a_person(profile: ColumnProfile) -> bool:
    """Return False for a column of small integers, which may just number another column's categories."""
    return profile.numbers is None or not np.isin(profile.values, range(12)).all()


def _find_reason_to_omit(profile: ColumnProfile, profiles: Sequence[ColumnProfile]) -> str:
    """Return why a column that is no identifier by name still seems to be no predictor, or an empty string."""
    if standard := identifier_detection.find_standard_concept_column(profile.name, (each.name for each in profiles)):
        return f"it repeats {standard!r} in your site's own coding"
    if profile.numbers is None or identifier_detection.is_concept_column(profile.name):
        return ""
    remedy = f"If they are measurements, add {{ name = {toml_string(profile.name)} }} to `fields`"
    values = profile.values[~np.isin(profile.values, suspicious_numbers.find_missing_codes(profile.values))]
    if suspicious_numbers.are_dates(profile.name, values):
        return f"its numbers seem to be dates. {remedy}"
    if suspicious_numbers.are_record_numbers(values):
        return f"its numbers never repeat, so they seem to be record numbers. {remedy}"
    return ""


def _choose_label_column(profiles: Sequence[ColumnProfile], label: str | None, path: Path) -> ColumnProfile:
    if label is not None:
        chosen = next((profile for profile in profiles if normalize_text(profile.name) == normalize_text(label)), None)
        if chosen is None:
            names = ", ".join(profile.name for profile in profiles)
            raise ConfigError(
                f"{path} has no column {label!r}.",
                f"Choose one of these columns as the label (the value to predict): {names:.500}.",
            )
        return chosen
    usable = (profile for profile in reversed(profiles) if profile.codes.max() >= 0 and not profile.exclusion_reason)
    chosen = next(usable, profiles[-1])
    if chosen is not profiles[-1]:
        chosen.notes.append("is used as the label (the value to predict), because it is the last usable column")
    return chosen
