"""Recognizes columns that identify a person or a site, which a drafted dictionary has to leave out.

These are heuristics that prefer leaving out a useful column to disclosing a name. The notes explain each decision.
"""

import re
from collections import Counter
from collections.abc import Iterable, Sequence

import numpy as np
import pandas as pd
from numpy.typing import NDArray

FactorizedColumnCodes = NDArray[np.intp]
"""The index of each row's value among the distinct ones, or -1 for a missing value."""

MAX_CATEGORIES_PER_COLUMN = 20
_PERSON_SYNONYMS_REGEX = (
    r"(patients?|patienten|paciente|pat|pt|subject|subj|participant|proband|person|case|fall|donor|record)"
)
_ID_SYNONYMS_REGEX = r"(id|nr|no|num|number|nummer|code|key|name)"
_PERSON_ID_COLUMN_PATTERN = re.compile(
    rf"{_PERSON_SYNONYMS_REGEX} "
    rf"?{_ID_SYNONYMS_REGEX}|patient|subject|participant|person|id|pid(num)?|eid|u?subjid|mrn|ssn|nhs ?{_ID_SYNONYMS_REGEX}"
    r"|(first|last|full|family|given|sur|vor|nach)? ?name|nom|nombre|person source value"
)
_PATIENT_ID_PATTERNS = (
    "usubjid",
    rf"(?!case|fall|record|.*name){_PERSON_SYNONYMS_REGEX} ?{_ID_SYNONYMS_REGEX}",
    f"subjid|mrn|pid(num)?|eid|nhs ?{_ID_SYNONYMS_REGEX}|patient|subject|participant|person( source value)?",
    rf"(?!.*name){_PERSON_SYNONYMS_REGEX} ?{_ID_SYNONYMS_REGEX}|id",
)
"""The names of patient numbers, from the most to the least certain. A case or a record may also be one visit."""
_IDENTIFIER_COLUMN_NAME_PATTERN = re.compile(
    r"(.* )?(id|uid|uuid|identifier|pseudonym|initials|barcode|accession)|unnamed \d+"
    r"|index( level \d+)?|row ?(names?|number)?|(month|day) of birth"
    r"|(visit|provider|care site|location) source value"
    r"|(.* )?(e ?mail|phone|telephone|address|street|zip|zip ?code|post(al)? ?code|plz)( number| no)?"
    r"|(.* )?(doctor|physician|surgeon|nurse|attending|consultant|clinician|arzt)( name)?"
)
_SERIAL_NUMBER_COLUMN_PATTERN = re.compile(r"(.* )?(nr|no|number|nummer)")
_BIRTH_DATE_PATTERN = re.compile(r"dob|born|birth ?(date|datetime|day)|date of birth|geburts(datum|tag)")
_STUDY_SITE_COLUMN_PATTERN = re.compile(
    r"((study|source|recruiting|treating) )?(hospital|site|cent(er|re|ro)|clinic|inst(itution)?|facility|klinik|klinikum"
    r"|krankenhaus|zentrum|standort|hôpital|dataset|data access group)( ?(id|name|code|no|nr|number))?"
    r"|redcap data access group"
)
_DATE_PATTERN = re.compile(
    r"\d{1,4}([-./])\d{1,2}\1\d{2,4}|\d{1,2}[-. ]*[^\W\d]{3,}[-., ]*\d{2,4}$|[^\W\d]{3,} \d{1,2}, \d{4}"
)
_CASE_NUMBER_PATTERN = re.compile(r"\d{4}|[^\W\d][-_ ]?\d{3}")
_QUANTITY_PATTERN = re.compile(r"^\d+ ?[-–] ?\d+$|[<>≤≥]=? ?\d+|\d+ ?(\+|%|([mµuk]?g|mcg|m[lLm]|mmHg|I[UE]|Gy|days)\b)")
_PERSON_WORD_PATTERN = re.compile(rf"{_PERSON_SYNONYMS_REGEX}|id|p|s|dr|prof|mr|ms|herr|frau")
_MAX_LEVELS = 11
_FULL_NAME_PATTERN = re.compile(r"[^\W\d]+[-'.]?[^\W\d]*(,? [^\W\d][-'.\w]*){1,3}")


def split_column_name(name: str) -> str:
    """Return the words of a column's name in lower case, separated by spaces."""
    return " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name))).lower()


def is_person_id_column(name: str) -> bool:
    """Return whether a column's name suggests that it distinguishes people, as an ID, a name or a birth date does."""
    return bool(
        _PERSON_ID_COLUMN_PATTERN.fullmatch(split_column_name(name))
        or _BIRTH_DATE_PATTERN.fullmatch(split_column_name(name))
    )


def find_patient_id_column(names: Iterable[str]) -> str:
    """Return the column whose name most clearly means a patient's number, or an empty string.

    Names and birth dates do not count, because patients can share them.
    """
    words = {name: split_column_name(name) for name in names}
    return next((name for pattern in _PATIENT_ID_PATTERNS for name in words if re.fullmatch(pattern, words[name])), "")


def is_record_id_column(name: str) -> bool:
    """Return whether a column's name means the number of a case or a record, which may be a patient or one visit."""
    return bool(re.fullmatch(rf"(?!.*name)(case|fall|record) ?{_ID_SYNONYMS_REGEX}", split_column_name(name)))


def is_free_text_column(name: str) -> bool:
    """Return whether a column's name suggests that it holds free text."""
    return bool(
        re.fullmatch(r"(.* )?(remarks?|comments?|notes?|bemerkung(en)?|kommentar|free text)", split_column_name(name))
    )


def are_equal_values_consecutive(codes: FactorizedColumnCodes) -> bool:
    """Return whether all rows with the same value are consecutive."""
    present = codes[codes >= 0]
    return bool(np.count_nonzero(np.diff(present)) == present.max(initial=0))


def is_site_column(name: str) -> bool:
    """Return whether a column's name suggests that it holds the hospital or study site."""
    return bool(_STUDY_SITE_COLUMN_PATTERN.fullmatch(split_column_name(name)))


def is_concept_column(name: str) -> bool:
    """Return whether a column holds the numbers of OMOP concepts, which are categories."""
    return split_column_name(name).endswith("concept id")


def find_standard_concept_column(name: str, names: Iterable[str]) -> str:
    """Return the OMOP column that has the standard form of the source column `name`, or an empty string."""
    standard, is_source = re.subn(r" source (value|concept id)$", " concept id", split_column_name(name))
    return next((other for other in names if split_column_name(other) == standard), "") if is_source else ""


def is_identifier_column(name: str) -> bool:
    """Return whether a column's name suggests that it holds identifiers or contact details."""
    if is_concept_column(name):
        return False
    return is_person_id_column(name) or bool(_IDENTIFIER_COLUMN_NAME_PATTERN.fullmatch(split_column_name(name)))


def is_serial_number_column(name: str, values: NDArray[np.float64]) -> bool:
    """Return whether a numeric column seems to be a serial number."""
    if len(values) < 10 or not (
        _SERIAL_NUMBER_COLUMN_PATTERN.fullmatch(split_column_name(name)) or name in ("X", "#", "...1")
    ):
        return False
    return bool((values == np.round(values)).all() and (len(np.unique(values)) == len(values) or values.min() >= 1000))


def is_date(text: str) -> bool:
    """Return whether `text` starts with a calendar date."""
    return bool(_DATE_PATTERN.match(text))


def looks_like_identifying_text(text: str, *, is_shared: bool = False) -> bool:
    """Return whether `text` looks like a date, an email address or, unless many patients share it, a case number."""
    rest = _QUANTITY_PATTERN.sub("", text)
    return is_date(text) or "@" in text or (not is_shared and bool(_CASE_NUMBER_PATTERN.search(rest)))


def _is_full_name(text: str) -> bool:
    return bool(_FULL_NAME_PATTERN.fullmatch(text)) and all(word[0].isupper() for word in text.split())


def detect_identifier_kind(words: Sequence[str]) -> str:
    """Classify a column's distinct words as "dates", "case numbers" or "names", or return an empty string."""
    if sum(map(is_date, words)) * 2 > len(words):
        return "dates"
    stems = {re.sub(r"\d+$", "", word) for word in words}
    if sum(map(looks_like_identifying_text, words)) * 2 > len(words) or (len(words) > 5 and len(stems) == 1):
        return "case numbers"
    return "names" if len(words) > 2 and sum(map(_is_full_name, words)) >= 0.8 * len(words) else ""


def are_levels(words: Sequence[str]) -> bool:
    """Return whether a few values have a word in common, as "Stage I" to "Stage IV" or "mRS 0" to "mRS 6" do."""
    if len(words) > _MAX_LEVELS or any(map(looks_like_identifying_text, words)):
        return False
    counts = Counter(part for word in words for part in {*re.findall(r"[^\W\d_]+", word.lower())})
    common = [part for part, count in counts.items() if count > max(1, len(words) / 2)]
    return bool(common) and not any(map(_PERSON_WORD_PATTERN.fullmatch, common))


def is_certain_patient_id_column(name: str) -> bool:
    """Return whether a column's name means a patient's number, and cannot mean that of a row or a visit."""
    return any(re.fullmatch(pattern, split_column_name(name)) for pattern in _PATIENT_ID_PATTERNS[:-1])


def determines_another_column(codes: FactorizedColumnCodes, others: Iterable[FactorizedColumnCodes]) -> bool:
    """Return whether a column's values determine another column with many values, as a patient determines the age."""
    count = int(codes.max(initial=-1)) + 1
    for other in others:
        both = (codes >= 0) & (other >= 0)
        if other is not codes and count / 2 <= other.max() + 1 and both.sum() > 2 * count:
            pairs = pd.unique(other[both] * count + codes[both])
            if len(pairs) == len(pd.unique(codes[both])):
                return True
    return False


def count_persons_by_value(codes: FactorizedColumnCodes, keys: Iterable[FactorizedColumnCodes]) -> NDArray[np.intp]:
    """Return how many distinct people have each value of a column. Of the columns in `keys`, which identify people, the
    one that gives the lowest count is used.
    """
    present = codes >= 0
    counts = np.bincount(codes[present])
    for key in keys:
        # A row without a key may continue the person above it.
        persons = key[np.maximum.accumulate(np.where(key >= 0, np.arange(len(key)), 0))]
        pairs = pd.unique((persons[present] + 1) * len(counts) + codes[present])
        counts = np.minimum(counts, np.bincount(pairs % max(1, len(counts)), minlength=len(counts)))
    return counts
