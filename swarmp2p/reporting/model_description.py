"""The report's description of a model and its predictors, from the model's header and the agreed data dictionary."""

import math
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from swarmp2p.common.home import CONTENT_STORE_FOLDER
from swarmp2p.common.project_dir import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_VERSIONS_DIR
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, compute_data_dictionary_bundle_cid
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.tensor_schema import ModelFileSchema, parse_header_length, parse_schema
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.tensors import CLASS_NAMES_METADATA_KEY, COLUMN_NAMES_METADATA_KEY
from swarmp2p.ml.tabular.data_dictionary import DataDictionary, parse_data_dictionary_text
from swarmp2p.reporting.site_tables import EMPTY_CELL
from swarmp2p.reporting.tables import DisplayTable

MAX_LISTED_NAMES = 12
"""The number of tensors, classes or categories above which only their number is given."""


@dataclass(frozen=True, slots=True)
class ModelDescription:
    """The facts about a swarm's model that a member's files provide. A part is None if the files lack it."""

    schema: ModelFileSchema | None = None
    dictionary: DataDictionary | None = None

    @classmethod
    def read(cls, manifest: Manifest, home: Path, project: Path, models: Iterable[Digest]) -> "ModelDescription":
        """Read the description from a member's files.

        Args:
            manifest: The swarm's manifest.
            home: The member's home directory.
            project: The directory that contains the manifest.
            models: The digests of merged models, which all have the same header. The first that the home holds is read.
        """
        return cls(_read_model_header(manifest, home, models), _read_agreed_dictionary(manifest, home, project))

    def sentences(self) -> Iterator[str]:
        """Yield the sentences on the model's size and its outcome."""
        if self.schema is not None:
            values = sum(math.prod(tensor.shape) for tensor in self.schema.tensors)
            tensors = [f"{tensor.name} {list(tensor.shape)}" for tensor in self.schema.tensors]
            yield f"The members shared {values:,} values in these tensors: {_list_or_count(tensors, 'tensors')}."
        if self.dictionary is not None and self.dictionary.label:
            yield f"The outcome is the column “{self.dictionary.label}”."
        if classes := self._names(CLASS_NAMES_METADATA_KEY):
            yield f"The model predicts these classes: {_list_or_count(classes, 'classes')}."

    def predictor_table(self) -> DisplayTable | None:
        """Return the table of predictors, or None if neither the model nor a data dictionary names any."""
        label = "" if self.dictionary is None else self.dictionary.label
        fields = {} if self.dictionary is None else {field.name: field for field in self.dictionary.fields}
        columns = self._names(COLUMN_NAMES_METADATA_KEY)
        rows = []
        for name in columns or [name for name in fields if name != label]:
            field = fields.get(name)
            texts = (field.type, field.unit, _list_or_count(field.categories, "categories")) if field else ("", "", "")
            rows.append([(name, ""), *((text, "") if text else EMPTY_CELL for text in texts)])
        note = (
            "The model's file names these columns as its inputs."
            if columns
            else "These are the columns of the data dictionary. The training script may not use all of them."
        )
        note += " The definitions are those that the members agreed on when they created the swarm." * bool(fields)
        return DisplayTable("Predictors", note, ["column", "type", "unit", "categories"], rows) if rows else None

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


def _read_agreed_dictionary(manifest: Manifest, home: Path, project: Path) -> DataDictionary | None:
    """Return the data dictionary that the founders signed. A local file that differs from it is ignored."""
    if manifest.program is None:
        return None
    digest, text = bytes(manifest.program.raw_digest), None
    for folder in (home / TRAINING_SCRIPT_VERSIONS_DIR / digest.hex(), project / TRAINING_SCRIPT_DIR):
        with suppress(SwarmError, OSError):
            if (bundle := TrainingScriptBundle.read(folder, digest)).digest == digest:
                text = bundle.files.get(DATA_DICTIONARY_FILE)
    with suppress(OSError):
        if (
            compute_data_dictionary_bundle_cid(alone := (project / DATA_DICTIONARY_FILE).read_bytes())
            == manifest.program
        ):
            text = alone
    with suppress(SwarmError, ValueError):
        return parse_data_dictionary_text(text.decode("utf-8-sig")) if text else None
    return None
