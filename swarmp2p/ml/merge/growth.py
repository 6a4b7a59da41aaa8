"""The transfer of a trained model into a new one with other classes, columns, tokens or layers.

The new model's untrained weights are the *template*. Each of its tensors copies entries from the old tensor with the same
name. A model file does not say what an axis stands for, so that is inferred from the axis's old and new length:

* If those are the old and the new number of classes, columns or tokens, the entries are matched by name. If they fit two of
  these kinds, and a name has changed its position, the tensor starts untrained.
* Any other axis that has become longer keeps its first entries. If any name has changed its position or was removed, that
  would be a guess, so the whole tensor starts untrained instead. Even so, the entries may belong elsewhere, as with an
  LSTM's stacked gates or a last row for "no object". Such a model therefore needs training before it is served.
* A tensor that is new, or has a shorter axis without names, starts untrained. The training method's state is reset.

For example, the classes change from `card, loan` to `card, fee, loan`, and the head's shape from (2, 64) to (3, 64). Its
first axis has the lengths 2 and 3, as the classes do. Rows 0 and 1 become rows 0 and 2, and row 1 comes from the template.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, NamedTuple

import numpy as np

from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.core.tensor_schema import ModelFileSchema, TensorHeaderEntry, canonical_model_file_schema
from swarmp2p.ml.merge.buffers import is_state_tensor, parse_json_string_list
from swarmp2p.ml.merge.method_tensors import is_method_tensor
from swarmp2p.ml.merge.tensors import (
    copy_tensors,
    read_schema,
    read_weights,
    require_matching_schema,
    tensor_to_little_endian_bytes,
)
from swarmp2p.ml.merge.weights_description import (
    CHAT_TEMPLATE_METADATA_KEY,
    CLASS_NAMES_METADATA_KEY,
    COLUMN_NAMES_METADATA_KEY,
    LABELS_METADATA_KEY,
    OPTIONAL_TENSORS_METADATA_KEY,
    TOKENIZER_METADATA_KEY,
    VOCABULARY_METADATA_KEY,
    compare_model_metadata,
    has_tokens,
)
from swarmp2p.ml.merge.wrapped_names import WRAPPED_METADATA_KEY
from swarmp2p.ml.tabular.data_dictionary import normalize_text

type Tokens = Sequence[tuple[str, int]]

MIN_KEPT_SHARE = 2 / 3
"""The share of the old names that must be kept for the model to work about as well as before."""
_MAX_LISTED_NAMES = 8
_START_ANEW_HINT = "To begin with a new model, omit `start_from`."


@dataclass
class GrowthReport:
    """The differences between a grown model and the one that it started from. `str()` returns a report for the log."""

    added: dict[str, list[str]] = field(default_factory=dict)
    """The added names by kind: "classes", "columns" or "tokens". A kind that was only reordered has an empty list."""
    removed: dict[str, list[str]] = field(default_factory=dict)
    by_name: set[str] = field(default_factory=set)
    """The kinds in `added` that some tensor has an axis for."""
    by_position: list[str] = field(default_factory=list)
    """The tensors that have grown along an axis without names."""
    new_tensors: list[str] = field(default_factory=list)
    dropped_tensors: list[str] = field(default_factory=list)
    needs_training: bool = False
    """Whether the model may be far worse than the old one until it has been trained."""

    def __str__(self) -> str:
        sentences = [f"Its {kind} are matched by name." for kind in self.added if kind in self.by_name]
        for template, names in (
            *((f"These {kind} start untrained: {{}}.", names) for kind, names in self.added.items()),
            *((f"These {kind} are dropped: {{}}.", names) for kind, names in self.removed.items()),
            ("These tensors keep their first entries, and the added ones start untrained: {}.", self.by_position),
            ("These tensors start untrained: {}.", self.new_tensors),
            ("These tensors are dropped: {}.", self.dropped_tensors),
        ):
            if names:
                more = f" and {len(names) - _MAX_LISTED_NAMES} more" if len(names) > _MAX_LISTED_NAMES else ""
                sentences.append(template.format(", ".join(names[:_MAX_LISTED_NAMES]) + more))
        return " ".join(["The model has changed.", *sentences])


class _NamedAxis(NamedTuple):
    """The change of a model's classes, columns or tokens.

    Attributes:
        kind: "classes", "columns" or "tokens".
        lengths: The length of their axis in the old and in the new model.
        old_positions: The indices in the old model of the names that both models have.
        new_positions: The indices of the same names in the new model.
    """

    kind: str
    lengths: tuple[int, int]
    old_positions: list[int]
    new_positions: list[int]

    @property
    def has_moved(self) -> bool:
        """Whether any old name was removed or has another index, so that the change does more than append names."""
        return self.old_positions != self.new_positions or len(self.old_positions) < self.lengths[0]


def _list_network_tensors(schema: ModelFileSchema) -> dict[str, TensorHeaderEntry]:
    return {
        each.name: each for each in schema.tensors if not (is_method_tensor(each.name) or is_state_tensor(each.name))
    }


def has_other_network(own: ModelFileSchema, swarm: ModelFileSchema) -> bool:
    """Return whether two models differ in their network's tensors, or in metadata that both have, such as class names.

    The tensors of the training method and a module's extra state do not count.
    """

    def reduce(schema: ModelFileSchema) -> ModelFileSchema:
        keys = {*(own.metadata.keys() & swarm.metadata.keys()), OPTIONAL_TENSORS_METADATA_KEY, WRAPPED_METADATA_KEY}
        tensors = ((each.name, each.dtype, each.shape) for each in _list_network_tensors(schema).values())
        return canonical_model_file_schema(tensors, {key: text for key, text in schema.metadata.items() if key in keys})

    try:
        require_matching_schema(reduce(own), reduce(swarm))
    except SchemaMismatch:
        return True
    return False


def has_more_classes(own: ModelFileSchema, swarm: ModelFileSchema) -> bool:
    """Return whether `own` has all named classes of `swarm`, and at least one more."""
    new, old = ({*map(normalize_text, _list_classes(schema.metadata))} for schema in (own, swarm))
    return bool(old) and old < new


def _list_classes(metadata: Mapping[str, str]) -> list[str]:
    """Return the stated class names, or else the dataset's labels, unless some of those are missing or hashed."""
    labels = parse_json_string_list(metadata.get(LABELS_METADATA_KEY, "")) or []
    is_complete = all(label and not label.startswith("sha256:") for label in labels)
    return parse_json_string_list(metadata.get(CLASS_NAMES_METADATA_KEY, "")) or (labels if is_complete else [])


def grow_model(
    source: Path, old: ModelFileSchema, template: Path, out: Path, *, old_tokens: Tokens = (), new_tokens: Tokens = ()
) -> GrowthReport:
    """Write a copy of `template` with the entries of `source` that fit. This call blocks, and works tensor by tensor.

    Args:
        source: The trained model.
        old: Its schema, without the state of its merge rule.
        template: The new model.
        out: The file to write.
        old_tokens: The vocabulary of `source`, if it is known. Otherwise, `new_tokens` must begin with it.
        new_tokens: The vocabulary of `template`.

    Raises:
        SchemaMismatch: If the old weights have no meaning in the new model, or it is unclear where they belong.
    """
    new = read_schema(template)
    old_tensors, new_tensors = _list_network_tensors(old), _list_network_tensors(new)
    pairs = [(old_tensors[name], each) for name, each in new_tensors.items() if name in old_tensors]
    pairs = [(before, after) for before, after in pairs if len(before.shape) == len(after.shape)]
    report = GrowthReport(dropped_tensors=sorted(old_tensors.keys() - new_tensors.keys()))
    axes = [*_match_names(old, new, old_tokens, new_tokens, report)]
    _require_same_meaning(old, new, axes)
    for axis in axes:
        _require_clear_axis(axis, axes, pairs)

    positions: dict[str, tuple[list[Sequence[int]], list[Sequence[int]]]] = {}
    for before, after in pairs:
        if (found := _match_tensor(before, after, axes, report)) is not None:
            positions[after.name] = found
    if not positions:
        raise SchemaMismatch("No tensor of the model to start from fits the new model.", _START_ANEW_HINT)
    report.new_tensors = sorted(new_tensors.keys() - positions.keys())
    report.needs_training |= bool(report.new_tensors or report.dropped_tensors or report.by_position)
    old_state, new_state = (
        {each.name: each.shape for each in schema.tensors if is_state_tensor(each.name)} for schema in (old, new)
    )
    if old_state == new_state and not any(axis.kind == "columns" for axis in axes):  # Its parts belong together.
        positions |= {name: ([*map(range, shape)], [*map(range, shape)]) for name, shape in new_state.items()}
    elif new_state:
        report.new_tensors.append("the extra state")
        report.needs_training = True

    def write_grown(file: IO[bytes], tensor: TensorHeaderEntry) -> bool:
        if tensor.name not in positions:
            return False
        trained = read_weights(source, "numpy", [tensor.name])[tensor.name]
        grown = np.array(read_weights(template, "numpy", [tensor.name])[tensor.name])
        taken, placed = (np.ix_(*each[: grown.ndim]) for each in positions[tensor.name])  # A complex pair is one value.
        grown[placed] = trained[taken]
        file.write(tensor_to_little_endian_bytes(grown))
        return True

    copy_tensors(template, out, new, write_grown)
    return report


def _match_names(
    old: ModelFileSchema, new: ModelFileSchema, old_tokens: Tokens, new_tokens: Tokens, report: GrowthReport
) -> Iterator[_NamedAxis]:
    """Yield an axis for the classes, the columns and the tokens, if they have changed, and record that in `report`."""

    def number(names: list[str] | None) -> dict[str, int]:
        return {name: index for index, name in enumerate(names or ())}

    named = {
        "classes": [number(_list_classes(schema.metadata)) for schema in (old, new)],
        "columns": [
            number(parse_json_string_list(schema.metadata.get(COLUMN_NAMES_METADATA_KEY, ""))) for schema in (old, new)
        ],
    }
    vocabularies = {schema.metadata.get(VOCABULARY_METADATA_KEY) for schema in (old, new)}
    if len(vocabularies) > 1 and None not in vocabularies:
        named["tokens"] = [dict(_find_old_tokens(old, old_tokens, new_tokens)), dict(new_tokens)]
    for kind, (before, after) in named.items():
        key = str if kind == "tokens" else normalize_text
        old_index, new_index = ({key(name): index for name, index in each.items()} for each in (before, after))
        if before and after and old_index != new_index:
            common = sorted(old_index.keys() & new_index.keys(), key=old_index.__getitem__)
            report.added[kind] = [name for name in after if key(name) not in old_index]
            report.removed[kind] = [name for name in before if key(name) not in new_index]
            lengths = max(before.values()) + 1, max(after.values()) + 1
            yield _NamedAxis(kind, lengths, [old_index[name] for name in common], [new_index[name] for name in common])


def _find_old_tokens(old: ModelFileSchema, stored: Tokens, new_tokens: Tokens) -> Tokens:
    """Return the old vocabulary, of which the model has only a digest. It is `stored`, or a prefix of `new_tokens`."""
    if new_tokens and has_tokens(old.metadata, stored):
        return stored
    for length in sorted({length for tensor in old.tensors for length in tensor.shape if length < len(new_tokens)}):
        if has_tokens(old.metadata, first := [(word, index) for word, index in new_tokens if index < length]):
            return first
    raise SchemaMismatch(
        "The vocabulary differs from that of the model to start from, and the founder does not have the tokens of both.",
        f"Give the founder a learner whose `vocabulary` lists the old tokens first, in their old order. {_START_ANEW_HINT}",
    )


def _require_same_meaning(old: ModelFileSchema, new: ModelFileSchema, axes: Sequence[_NamedAxis]) -> None:
    """Raise `SchemaMismatch` if the metadata differs in more than the names in `axes`.

    For example, a head that was trained on another frozen base is worthless, although its shape fits.
    """
    matched = {
        "classes": (CLASS_NAMES_METADATA_KEY, LABELS_METADATA_KEY),
        "columns": (COLUMN_NAMES_METADATA_KEY,),
        "tokens": (VOCABULARY_METADATA_KEY, TOKENIZER_METADATA_KEY, CHAT_TEMPLATE_METADATA_KEY),
    }
    ignored = {key for axis in axes for key in matched[axis.kind]}
    own, swarm = ({key: text for key, text in each.metadata.items() if key not in ignored} for each in (new, old))
    try:
        compare_model_metadata(own, swarm, warns_if_unknown=False)
    except SchemaMismatch as error:
        error.hint = f"{error.hint} {_START_ANEW_HINT}"
        raise


def _require_clear_axis(
    axis: _NamedAxis, axes: Sequence[_NamedAxis], pairs: Sequence[tuple[TensorHeaderEntry, TensorHeaderEntry]]
) -> None:
    """Raise `SchemaMismatch` if names have moved, and the shapes in `pairs` do not show which axes are theirs.

    For example, if 64 classes are reordered in a model with 64 hidden units, either axis of the head could be theirs.
    """
    if not axis.has_moved:
        return
    counts = {after.name: [*zip(before.shape, after.shape, strict=True)].count(axis.lengths) for before, after in pairs}
    matrices = [after.name for _, after in pairs if counts[after.name] and len(after.shape) > 1]
    is_clear = True
    if axis.lengths[0] == axis.lengths[1]:  # A hidden layer may be as wide.
        is_clear = sum(each.lengths == axis.lengths for each in axes) == 1
        is_clear &= max(counts.values(), default=0) == 1 and (len(matrices) <= 1 or axis.kind == "tokens")
    elif not any(counts.values()):
        is_clear = any(before.shape != after.shape for before, after in pairs)
    if not is_clear:
        raise SchemaMismatch(
            f"The {axis.kind} differ from those of the model to start from, and no shape shows which rows are theirs.",
            f"Keep the old {axis.kind} in their order, and add the new ones at the end. {_START_ANEW_HINT}",
        )


def _match_tensor(
    before: TensorHeaderEntry, after: TensorHeaderEntry, axes: Sequence[_NamedAxis], report: GrowthReport
) -> tuple[list[Sequence[int]], list[Sequence[int]]] | None:
    """Return the indices to copy from `before` and to fill in `after` along each axis, or None if nothing is copied."""
    taken: list[Sequence[int]] = []
    placed: list[Sequence[int]] = []
    kinds = []
    has_unnamed_growth = False
    for lengths in zip(before.shape, after.shape, strict=True):
        old_length, new_length = lengths
        if fitting := [each for each in axes if each.lengths == lengths]:
            axis = fitting[0]
            is_ambiguous = len(fitting) > 1 and any(each.has_moved for each in fitting)
            if is_ambiguous or not axis.old_positions:
                return None
            taken.append(axis.old_positions)
            placed.append(axis.new_positions)
            kinds.append(axis.kind)
            report.needs_training |= len(axis.old_positions) < MIN_KEPT_SHARE * old_length
            continue
        if old_length != new_length:
            if old_length > new_length or any(each.has_moved for each in axes):
                return None
            has_unnamed_growth = True
        taken.append(range(old_length))
        placed.append(range(old_length))
    report.by_name.update(kinds)
    if has_unnamed_growth:
        report.by_position.append(after.name)
    return taken, placed
