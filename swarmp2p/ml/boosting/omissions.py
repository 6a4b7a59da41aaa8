"""A finished model's record of the sites, classes and columns that it did not learn from. It has no counts.

It also says which bounds a numeric outcome has kept to at every site. No site sends its own lowest or highest value.

The sites write it into the gradients of the last round, which no version of the format uses otherwise. A stored model
may have zeros there, and so no record.
"""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, Self

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.ml.boosting import slots
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR, Tensors
from swarmp2p.ml.boosting.model import (
    TARGET_PREFIX,
    Stage,
    describe_failed_fit,
    is_fixed_fit,
    is_masked_fit,
    read_stage,
)
from swarmp2p.ml.disclosure.training_rows import quote_names
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.weights_description import (
    CLASS_NAMES_METADATA_KEY,
    COLUMN_NAMES_METADATA_KEY,
    TABLE_METADATA_KEY,
)
from swarmp2p.ml.tabular.declared_ranges import UNBOUNDED, Range

RECORD_TENSOR = "sums.gradients"
_THRESHOLD = 5e-5
"""The value up to which an entry may be a rounding error of secure aggregation."""


class Fact(IntEnum):
    """The first entries of the record."""

    RECORDED = 0
    """Every site writes 1, so the mean is the share of those that keep the record."""
    SITE_LEFT_OUT = 1
    PATIENTS_LEFT_OUT = 2
    MUST_STAY_PRIVATE = 3
    """One site has trained the model alone, on rows whose sums it has not agreed to send."""
    CONSENT_ASSUMED = 4


class Note(IntEnum):
    """The entries after the gaps. They are no reason for a warning."""

    CONSENTED = 0
    TREES_SKIPPED = 1
    TREES_WITHHELD = 2


class Outcome(IntEnum):
    """The last entries, which only a numeric outcome has."""

    CHECKED = 0
    HAS_NEGATIVE_VALUE = 1
    LEAVES_DECLARED_RANGE = 2
    """A script has transformed the outcome, so the data dictionary's range does not apply to it."""


_NOTE_TEXTS = {
    Note.TREES_SKIPPED: "No trees were grown, because the validation data had too few cases to judge them.",
    Note.TREES_WITHHELD: "At least one site sent no trees, because few of its patients have one of the outcomes.",
}


@dataclass(frozen=True, slots=True)
class Omissions:
    """One flag for each `Fact`, each class, each input's values, each input's gaps, each `Note` and each `Outcome`.

    `learned` marks the inputs whose values the linear fit has used at some site.
    """

    facts: NDArray[np.bool_]
    classes: NDArray[np.bool_]
    values: NDArray[np.bool_]
    gaps: NDArray[np.bool_]
    notes: NDArray[np.bool_]
    learned: NDArray[np.bool_]
    outcome: NDArray[np.bool_]

    @classmethod
    def read(cls, model: Tensors) -> Self:
        """Return the flags that any site has set. An unfinished model has none."""
        _, terms, outputs = model[RECORD_TENSOR].shape
        classes = 0 if f"{TARGET_PREFIX}scaler.mean" in model else max(2, outputs)
        flags = (model[RECORD_TENSOR].ravel() > _THRESHOLD) & (read_stage(model) is Stage.FINISHED)
        sizes = [len(Fact), classes, terms - 1, terms - 1, len(Note), terms - 1, 0 if classes else len(Outcome)]
        return cls(*np.split(flags, np.cumsum(sizes))[:-1])

    def check_outcomes(self, targets: NDArray[Any], declared: Range) -> None:
        """Record the bounds that the numeric outcomes of a site's training rows keep to."""
        if len(self.outcome):
            self.outcome[Outcome.CHECKED] = True
            self.outcome[Outcome.HAS_NEGATIVE_VALUE] = (targets < 0).any()
            self.outcome[Outcome.LEAVES_DECLARED_RANGE] = (targets != targets.clip(*declared)).any()

    def write(self, state: Tensors, rng: np.random.Generator, *, is_masked: bool) -> Tensors:
        """Return a site's part. Each flag has a random size, so that the mean does not give the site's weight."""
        parts = [self.facts, self.classes, self.values, self.gaps, self.notes, self.learned, self.outcome]
        flags = np.concatenate(parts)
        record = np.zeros_like(state[RECORD_TENSOR])
        record.flat[: len(flags)] = flags * rng.uniform(1, 3.9 if is_masked else 1000, len(flags))
        record.flat[Fact.RECORDED] = 1
        return {RECORD_TENSOR: record}


def read_declared_range(metadata: Mapping[str, str]) -> Range:
    """Return the data dictionary's range of the outcome in a model's untrusted metadata."""
    with suppress(LookupError, TypeError, ValueError, OverflowError):
        lowest, highest = map(float, parse_untrusted_json(metadata[TABLE_METADATA_KEY])["range"])
        if lowest <= highest and lowest < np.inf and highest > -np.inf:
            return lowest, highest
    return UNBOUNDED


def find_outcome_range(model: Tensors, declared: Range) -> Range:
    """Return the range to which a model's predictions are clipped. It includes every outcome of the training."""
    outcome = Omissions.read(model).outcome
    if not (len(outcome) and outcome[Outcome.CHECKED] and _is_complete(model)):
        return UNBOUNDED
    lowest, highest = UNBOUNDED if outcome[Outcome.LEAVES_DECLARED_RANGE] else declared
    if lowest == -np.inf and not outcome[Outcome.HAS_NEGATIVE_VALUE]:
        lowest = min(0.0, highest)
    return lowest, highest


def must_stay_private(model: Mapping[str, Any]) -> bool:
    """Return whether a local model has sums that its site may not send. Only a finished one can rule that out."""
    if "sums.slots" not in model:
        return False
    tensors = dict(model)
    return read_stage(tensors) is not Stage.FINISHED or bool(Omissions.read(tensors).facts[Fact.MUST_STAY_PRIVATE])


def describe_failures(model: Tensors, metadata: Mapping[str, str]) -> list[str]:
    """Return a clause about "the model" for each reason not to rely on it."""
    failures = describe_failed_fit(model)
    if read_stage(model) is not Stage.FINISHED or not slots.has_training_site(model["sums.slots"]):
        return failures
    record = Omissions.read(model)
    has_unrecorded_site = (
        not is_masked_fit(model) and not _is_complete(model) and slots.has_idle_site(model["sums.slots"])
    )
    if record.facts[Fact.SITE_LEFT_OUT] or has_unrecorded_site:
        failures.append("the model lacks the patients of at least one site, which only evaluated it")
    if record.classes.any():
        names = _read_names(metadata, CLASS_NAMES_METADATA_KEY, len(record.classes))
        listed = quote_names(names[index] for index in np.flatnonzero(record.classes))
        where = "in total" if is_masked_fit(model) and not is_fixed_fit(model) else "at some sites"
        failures.append(
            f"the model underestimates the outcome {listed}, whose patients were too few {where} to be used"
        )
    return failures


def describe_omissions(model: Tensors, metadata: Mapping[str, str]) -> list[str]:
    """Return a sentence for each omission that is not among the failures."""
    if read_stage(model) is not Stage.FINISHED:
        return []
    record = Omissions.read(model)
    too_few = "which would describe too few patients"
    if is_fixed_fit(model):
        is_lost = record.values & find_unlearned_inputs(model)
        listed = {
            f"The linear model did not learn from these columns or categories at any site, {too_few}": is_lost,
            f"Some sites withheld values of these columns or categories, {too_few}": record.values & ~is_lost,
            "Some sites filled in a few missing values in these columns": record.gaps,
        }
    else:
        subject = (
            "At some or all sites, the linear model did not learn from"
            if is_masked_fit(model)
            else "At some sites, the model did not fully learn from"
        )
        listed = {
            f"{subject} these columns or categories, {too_few}": record.values,
            f"{subject} the gaps in these columns, {too_few}": record.gaps,
        }
    sentences = [f"{text}: {_name_inputs(flags, metadata)}." for text, flags in listed.items() if flags.any()]
    others = {
        "Some sites left out a few patients whom their values single out.": record.facts[Fact.PATIENTS_LEFT_OUT],
        "The model is from a simulation that assumed consent. Real sites would be asked, and may stay out.": record.facts[
            Fact.CONSENT_ASSUMED
        ],
        "Rare classes and values may have been left out without a record, by a site that kept none or missed the "
        "last round.": "version" in model and not _is_complete(model),
    }
    return sentences + [sentence for sentence, applies in others.items() if applies]


def describe_notes(model: Tensors) -> list[str]:
    """Return a sentence for each reason why the model has fewer trees than it might have."""
    notes = Omissions.read(model).notes
    return [text for note, text in _NOTE_TEXTS.items() if notes[note]]


def find_unlearned_inputs(model: Tensors) -> NDArray[np.bool_]:
    """Return the inputs that a finished linear model ignores, because they were withheld or empty at every site."""
    record = Omissions.read(model)
    numeric = len(model["scaler.present"])
    is_suspect = record.values.copy()
    if is_fixed_fit(model) and read_stage(model) is Stage.FINISHED and _is_complete(model):
        is_suspect[numeric:] = True
        is_suspect[:numeric] |= model["scaler.present"] < slots.MIN_SHARE
        return is_suspect & ~record.learned
    return np.asarray(is_suspect & (np.abs(model[COEFFICIENTS_TENSOR][1:]) < _THRESHOLD).all(axis=1))


def _is_complete(model: Tensors) -> bool:
    has_all_rows = np.log10(slots.count_rows(model["sums.slots"])) > model["log_rows"][0] - 1e-3
    return bool(has_all_rows and model[RECORD_TENSOR].flat[Fact.RECORDED] > 1 - _THRESHOLD)


def _read_names(metadata: Mapping[str, str], key: str, count: int) -> list[Any]:
    names = parse_json_string_list(metadata.get(key, "")) or []
    return [*names] if len(names) == count else [*range(count)]


def _name_inputs(flags: NDArray[np.bool_], metadata: Mapping[str, str]) -> str:
    """Name the flagged inputs. A column stands for all of its categories."""
    names = np.array(_read_names(metadata, COLUMN_NAMES_METADATA_KEY, len(flags)), object)
    with suppress(LookupError, TypeError, ValueError):
        table = parse_untrusted_json(metadata[TABLE_METADATA_KEY])
        start = len(table["numeric"])
        for column, categories in table["categories"]:
            positions = slice(start, start := start + len(categories))
            if flags[positions].all():
                names[positions] = str(column)
    return quote_names([*dict.fromkeys(names[flags])])
