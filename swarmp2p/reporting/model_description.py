"""The report's description of a model and its predictors, from the model's header and the agreed data dictionary."""

import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.file_names import BEST_MODEL_FILE, DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.common.home import CONTENT_STORE_FOLDER
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, compute_data_dictionary_bundle_cid
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema, parse_header_length, parse_schema
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.method_tensors import without_method_tensors
from swarmp2p.ml.merge.weights_description import CLASS_NAMES_METADATA_KEY, COLUMN_NAMES_METADATA_KEY
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary, parse_data_dictionary_text
from swarmp2p.programs.project_dir import STATEFUL_BEST_MODEL_FILE, TRAINING_SCRIPT_VERSIONS_DIR
from swarmp2p.programs.table_program import uses_default_model
from swarmp2p.reporting.fitted_model import FittedModel
from swarmp2p.reporting.model_kind import UNKNOWN_MODEL_KIND, describe_model_kind
from swarmp2p.reporting.site_tables import EMPTY_CELL
from swarmp2p.reporting.tables import DisplayTable
from swarmp2p.tables.script_label import with_script_label

MAX_LISTED_NAMES = 12
"""The number of tensors, classes or categories above which only their number is given."""
MAX_LISTED_COEFFICIENTS = 200
MAX_READ_MODEL_BYTES = 64 << 20
_NOT_LEARNED = "not learned"


@dataclass(frozen=True, slots=True)
class ModelDescription:
    """The facts about a swarm's model that a member's files provide. A part is None if the files lack it."""

    schema: ModelFileSchema | None = None
    dictionary: DataDictionary | None = None
    script: bytes = b""
    """The training script that the founders signed."""
    fitted: FittedModel = FittedModel()  # noqa: RUF009 - it is immutable
    is_public: bool | None = None
    """The manifest's setting. False forbids publishing the model, and None leaves that to each member."""
    shows_full_equation: bool = False

    @classmethod
    def read(
        cls, manifest: Manifest, home: Path, project: Path, models: Iterable[Digest], best: Digest | None = None
    ) -> "ModelDescription":
        """Read the description from a member's files.

        Args:
            manifest: The swarm's manifest.
            home: The member's home directory.
            project: The directory that contains the manifest.
            models: The digests of merged models, which all have the same header. The first that the home holds is read.
            best: The digest of the best model.
        """
        files = _read_agreed_files(manifest, home, project)
        schema, dictionary = _read_model_header(manifest, home, models), None
        has_warnings = uses_default_model(files) or (schema is not None and COEFFICIENTS_TENSOR in schema.by_name())
        content = (
            _read_model(manifest, home, project, best) if has_warnings or manifest.size <= MAX_READ_MODEL_BYTES else b""
        )
        fitted = FittedModel()
        with suppress(SwarmError):
            if content:
                schema = parse_schema(content[: parse_header_length(content[:8], manifest.size)], manifest.size)
                fitted = FittedModel.parse(schema, content)
        with suppress(SwarmError, ValueError):
            if text := files.get(DATA_DICTIONARY_FILE):
                dictionary = with_script_label(parse_data_dictionary_text(text.decode("utf-8-sig")), files)
        schema = None if schema is None else without_method_tensors(schema)
        return cls(schema, dictionary, files.get(TRAINING_SCRIPT_FILE, b""), fitted, manifest.public)

    def headline(self) -> dict[str, str]:
        """Return the kind of model, its outcome and its predictors by topic, as far as they are known."""
        classes, outcome = self._names(CLASS_NAMES_METADATA_KEY), ""
        if self.dictionary is not None and (label := self._fields().get(self.dictionary.label)):
            outcome, classes = label.title or label.name, classes or [*label.allowed_values]
        listed = _list_or_count(classes, "classes")
        facts = {
            "Model": describe_model_kind(self.schema, len(classes), self.script, self.fitted.trees)
            if self.schema
            else UNKNOWN_MODEL_KIND,
            "Outcome": f"{outcome} ({listed})" if outcome and listed else outcome or listed,
            "Predictors" if self._names(COLUMN_NAMES_METADATA_KEY) else "Candidate predictors": _list_or_count(
                (field.title or field.name for field in self._predictors()), "columns"
            ),
        }
        return {topic: text for topic, text in facts.items() if text}

    def sentences(self) -> Iterator[str]:
        """Yield the sentences on the model's outcome."""
        if self.dictionary is not None and self.dictionary.label:
            yield f"The outcome is the column “{self.dictionary.label}”."
        if classes := self._names(CLASS_NAMES_METADATA_KEY):
            yield f"The model predicts these classes: {_list_or_count(classes, 'classes')}."

    def warnings(self) -> list[str]:
        """Return a sentence for each reason not to rely on the model, and for what it did not learn."""
        return self.fitted.warnings

    def describe_tensors(self) -> str:
        """Describe the model's size and tensors, or return an empty string if they are unknown."""
        if self.schema is None:
            return ""
        values = sum(math.prod(tensor.shape) for tensor in self.schema.tensors)
        tensors = [f"{tensor.name} {list(tensor.shape)}" for tensor in self.schema.tensors]
        return f"{values:,} values in {_list_or_count(tensors, 'tensors')}"

    def predictor_table(self) -> DisplayTable | None:
        """Return the table of predictors, or None if neither the model nor a data dictionary names any."""
        rows = []
        for field in self._predictors():
            texts = field.type, field.unit, _list_or_count(field.categories, "categories")
            rows.append([(field.name, field.title), *((text, "") if text else EMPTY_CELL for text in texts)])
        note = (
            "The model's file names these columns as its inputs."
            if self._names(COLUMN_NAMES_METADATA_KEY)
            else "These are the columns of the data dictionary. The training script may not use all of them."
        )
        if self.dictionary is not None:
            note += " The definitions are those that the members agreed on when they created the swarm."
        return DisplayTable("Predictors", note, ["column", "type", "unit", "categories"], rows) if rows else None

    def coefficient_table(self) -> DisplayTable | None:
        """Return the coefficients of the best model, or None unless its inputs and outputs all have names."""
        terms, classes = ["intercept", *(term for term, _ in self._inputs())], self._names(CLASS_NAMES_METADATA_KEY)
        gaps = [f"{term} is missing" for index, term in enumerate(terms[1:]) if index in self.fitted.inputs_with_gaps]
        terms += gaps
        head = [f"coefficient for “{name}”" for name in (classes[1:] if len(classes) == 2 else classes)] or [
            "coefficient"
        ]
        coefficients = self.fitted.coefficients
        is_too_long = len(terms) * len(head) > MAX_LISTED_COEFFICIENTS and not self.shows_full_equation
        if self.is_public is False or is_too_long or [*map(len, coefficients)] != [len(terms)] * len(head):
            return None
        shows_all = self.is_public or self.shows_full_equation
        withheld = set() if shows_all else {*gaps, *(term for term, field in self._inputs() if not field.is_numeric)}
        unlearned = {terms[1 + index] for index in self.fitted.unlearned_inputs if 1 + index < len(terms)}
        withheld -= unlearned
        hidden = dict.fromkeys(withheld, "withheld") | dict.fromkeys(unlearned, _NOT_LEARNED)
        digits = 3 if self.fitted.trees is None else 6  # In a column's own unit, large terms may cancel.
        rows = [
            [
                (term, ""),
                *((hidden.get(term, f"{value:z.{digits}g}".replace("-", "−")), "") for value in values),
            ]
            for term, *values in zip(terms, *coefficients, strict=True)
        ]
        if self.fitted.trees is None:
            note = (
                "The coefficients apply after the training script's preprocessing, so a standardized predictor or "
                "outcome is in standard deviations."
            )
        else:
            result = {0: "the prediction", 2: "the log-odds"}.get(len(classes), "each class's score for the softmax")
            note = (
                f"The intercept plus the sum of each coefficient times its column, in the column's own unit, gives {result}. "
                "A category, a “yes” or a missing value counts as 1 if it applies, and otherwise as 0."
            ) + " A number is first clipped to its lowest and highest value." * bool(self.fitted.limits)
            for side, bound in zip(("below", "above"), self.fitted.outcome_range, strict=True):
                if math.isfinite(bound):
                    note += f" A prediction {side} {bound:g} is replaced by {bound:g}."
            if shows_all:  # The mean of a yes-or-no column could reveal a small count.
                columns = {"value if missing": self.fitted.means}
                columns |= zip(("lowest", "highest"), zip(*self.fitted.limits, strict=True), strict=False)
                head += columns
                for values in columns.values():
                    cells = {index: (f"{value:z.6g}".replace("-", "−"), "") for index, value in enumerate(values, 1)}
                    for index, row in enumerate(rows):
                        row.append(cells.get(index, EMPTY_CELL))
        note += " The values may be penalized, so they do not estimate effects."
        if unlearned:
            note += (
                f" A term that is “{_NOT_LEARNED}” counts as 0, because too few patients had it to use their values."
            )
        if withheld:
            note += (
                " Those of categories and missing values are withheld, because a rare one's coefficient would reveal the "
                "outcomes of its few cases. If the sites agree, “swarmp2p report --full-equation” shows them."
            )
        return DisplayTable("Coefficients", note, ["term", *head], rows)

    def importance_table(self) -> DisplayTable | None:
        """Return each predictor's share of the total importance, or None if the model has none or is private."""
        inputs = self._inputs()
        total = sum(self.fitted.importance)
        if (
            self.is_public is False
            or self.fitted.is_unfinished
            or not total
            or len(inputs) != len(self.fitted.importance)
        ):
            return None
        shares = defaultdict[str, float](float)
        for (_, field), value in zip(inputs, self.fitted.importance, strict=True):
            shares[field.name] += value / total
        names = sorted(shares, key=lambda name: -shares[name])[:MAX_LISTED_COEFFICIENTS]
        note = (
            "A predictor's importance is the mean absolute change of the model's score when its values are shuffled "
            "among a site's training rows, as a share of the total. It does not measure a causal effect."
        ) + f" Only the first {len(names)} predictors are listed." * (len(names) < len(shares))
        learned = {field.name for index, (_, field) in enumerate(inputs) if index not in self.fitted.unlearned_inputs}
        texts = {
            name: f"{shares[name]:.0%}" if name in learned or shares[name] >= 0.005 else _NOT_LEARNED for name in names
        }
        rows = [[(name, ""), (texts[name], "")] for name in names]
        return DisplayTable("Importance", note, ["predictor", "share"], rows)

    @property
    def is_selected_on_test_data(self) -> bool:
        """Whether the sites' test metrics chose the best round. `BoostingLearner` uses validation rows instead."""
        return self.fitted.trees is None

    @property
    def predicts_risks(self) -> bool:
        """Whether this is the default model for tables, with an outcome of two classes."""
        return self.fitted.trees is not None and len(self._names(CLASS_NAMES_METADATA_KEY)) == 2

    def _fields(self) -> dict[str, ColumnDefinition]:
        return {} if self.dictionary is None else {field.name: field for field in self.dictionary.fields}

    def _predictors(self) -> list[ColumnDefinition]:
        if (inputs := self._inputs()) or self.dictionary is None:
            return [*{field.name: field for _, field in inputs}.values()]
        return [field for field in self.dictionary.fields if field.name != self.dictionary.label]

    def _inputs(self) -> list[tuple[str, ColumnDefinition]]:
        """Return a readable name and the column for each input, which scikit-learn names `STEP__COLUMN_CATEGORY`.

        An input that matches no column of the dictionary, or several, keeps its name and has no definition.
        """
        known = defaultdict[str, list[tuple[str, ColumnDefinition]]](list)
        for name, field in self._fields().items():
            known[name].append((name, field))
            for value in field.allowed_values:
                known[f"{name}_{value}"].append((f"{name} = {value}", field))
        inputs = []
        for name in self._names(COLUMN_NAMES_METADATA_KEY):
            matches = known[name] or known[name.partition("__")[2]]
            inputs.append(matches[0] if len(matches) == 1 else (name, ColumnDefinition(name, "")))
        return inputs

    def _names(self, key: str) -> list[str]:
        return [] if self.schema is None else parse_json_string_list(self.schema.metadata.get(key, "")) or []


def _list_or_count(names: Iterable[str], plural: str) -> str:
    listed = [*names]
    return f"{len(listed):,} {plural}" if len(listed) > MAX_LISTED_NAMES else join_with_and(listed) if listed else ""


def _read_model_header(manifest: Manifest, home: Path, models: Iterable[Digest]) -> ModelFileSchema | None:
    store = StoreDirectoryReader(home / CONTENT_STORE_FOLDER)
    for digest in filter(store.has, models):
        with suppress(SwarmError, OSError):
            length = parse_header_length(store.read_chunk(digest, 0)[:8], manifest.size)
            start = b"".join(store.read_chunk(digest, index) for index in range(math.ceil(length / CHUNK_SIZE)))
            return parse_schema(start[:length], manifest.size)
    return None


def _read_model(manifest: Manifest, home: Path, project: Path, digest: Digest | None) -> bytes:
    """Return a model, or no bytes if the home lacks it. A study's finished run has only the exported file."""
    if digest is None:
        return b""
    with suppress(SwarmError, OSError):
        store = StoreDirectoryReader(home / CONTENT_STORE_FOLDER)
        return b"".join(store.read_chunk(digest, index) for index in range(math.ceil(manifest.size / CHUNK_SIZE)))
    for path in (project / BEST_MODEL_FILE, home / STATEFUL_BEST_MODEL_FILE):
        with suppress(SwarmError, OSError):
            if hash_file(path).digest == digest:
                return path.read_bytes()
    return b""


def _read_agreed_files(manifest: Manifest, home: Path, project: Path) -> Mapping[str, bytes]:
    """Return the program's files as the founders signed them. Local files that differ are ignored."""
    if manifest.program is None:
        return {}
    digest = bytes(manifest.program.raw_digest)
    for folder in (home / TRAINING_SCRIPT_VERSIONS_DIR / digest.hex(), project / TRAINING_SCRIPT_DIR):
        with suppress(SwarmError, OSError):
            if (bundle := TrainingScriptBundle.read(folder, digest)).digest == digest:
                return bundle.files
    with suppress(OSError):
        dictionary = (project / DATA_DICTIONARY_FILE).read_bytes()
        if compute_data_dictionary_bundle_cid(dictionary) == manifest.program:
            return {DATA_DICTIONARY_FILE: dictionary}
    return {}
