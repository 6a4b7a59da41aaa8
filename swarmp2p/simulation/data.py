"""Helpers for datasets of any kind, and for a simulated swarm's models and metrics.

Models are files in a directory, and are merged by the same code that real peers run.
"""

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.core.mask_groups import partition_into_masking_groups
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.core.types import abi_word
from swarmp2p.dataplane.content.unixfs import cid_text, hash_file
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule
from swarmp2p.ml.merge.chunk_layout import make_file_chunk_reader
from swarmp2p.ml.merge.rule import RoundInputs, Rule
from swarmp2p.ml.merge.secure_aggregation import MaskedCodec
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.ml.privacy.trial import Spending
from swarmp2p.ml.update_guard import UpdateMagnitude
from swarmp2p.peer import learner as peer_learner
from swarmp2p.peer.metric_choice import list_metric_names
from swarmp2p.peer.training.turn import MemberTurn


def sample_count(data: Any) -> int:
    """Return the number of samples in a dataset.

    Raises:
        ConfigError: If the data has no length, or its arrays have different numbers of samples.
    """
    if isinstance(data, tuple | Mapping):
        parts = data.values() if isinstance(data, Mapping) else data
        counts = {sample_count(part) for part in parts}
        if len(counts) != 1:
            numbers = " and ".join(map(str, sorted(counts))) or "no"
            raise ConfigError(
                f"The arrays in `data` must all have the same length, but they have {numbers} samples.",
                "Pass arrays with one entry per sample.",
            )
        return counts.pop()
    if isinstance(data, str | Path):
        raise ConfigError(
            f"Expected a dataset for `data`, but got the string or path {str(data)!r:.60}.",
            "Load the file first, for example with pandas.read_csv.",
        )
    if hasattr(data, "dataset") and not hasattr(data, "__getitem__"):
        raise ConfigError(
            f"Expected a dataset for `data`, but got a {type(data).__name__}.",
            "Pass its `dataset` attribute instead, because each learner batches its own part of the data.",
        )
    try:
        return int(data.shape[0]) if hasattr(data, "shape") else len(data)
    except (TypeError, IndexError):
        raise ConfigError(
            f"Cannot count the samples in `data`: an object of type {type(data).__name__} has no length.",
            "Pass arrays, a DataFrame, a PyTorch dataset or a list. Alternatively, omit `data` and load it in "
            "`make_learner`.",
        ) from None


def select_rows(data: Any, rows: NDArray[np.int64]) -> Any:
    """Return the given rows of a dataset as data of the same kind. A PyTorch dataset gives a `Subset`, without copying."""
    if isinstance(data, tuple):
        return tuple(select_rows(part, rows) for part in data)
    if isinstance(data, Mapping):
        return {name: select_rows(part, rows) for name, part in data.items()}
    if hasattr(data, "iloc"):
        return data.iloc[rows]
    # This is a Hugging Face dataset, which also has a shape.
    if hasattr(data, "select") and hasattr(data, "column_names"):
        return data.select(rows)
    if hasattr(data, "shape"):
        return data[rows]
    torch = sys.modules.get("torch")
    if torch is not None and isinstance(data, torch.utils.data.Dataset):
        return torch.utils.data.Subset(data, rows.tolist())
    return [data[row] for row in rows.tolist()]


def get_labels(data: Any, source: Any = None) -> NDArray[Any]:
    """Return one label per sample.

    Args:
        data: The dataset.
        source: The labels, the name of the column that holds them, or None to find them in `data`.

    Raises:
        ConfigError: If the labels cannot be found, or there is not exactly one per sample.
    """
    if isinstance(source, str):
        return get_column(data, source)
    labels = source
    if labels is None:
        labels = data[-1] if isinstance(data, tuple) and len(data) > 1 else getattr(data, "targets", None)
    if labels is None and hasattr(data, "tensors"):  # This is a TensorDataset.
        labels = data.tensors[-1]
    if labels is None:
        raise ConfigError(
            f"Cannot find the labels in `data` of type {type(data).__name__}.",
            "Pass them to the partition explicitly, for example `labels=y`.",
        )
    return _require_one_value_per_sample(data, labels, "label")


def get_column(data: Any, column: Any) -> NDArray[Any]:
    """Return one value per sample, from `column`, which is either a column name or the values themselves.

    Raises:
        ConfigError: If there is no such column, or there is not exactly one value per sample.
    """
    if not isinstance(column, str):
        return _require_one_value_per_sample(data, column, "column value")
    tables = data if isinstance(data, tuple) else (data,)
    for table in tables:
        if column in getattr(table, "columns", ()) or column in getattr(table, "column_names", ()):
            return _require_one_value_per_sample(data, table[column], "column value")
        if isinstance(table, Mapping) and column in table:
            return _require_one_value_per_sample(data, table[column], "column value")
    raise ConfigError(
        f"The data has no column {column!r}.",
        "Check the column name, or pass the column's values as an array with one value per sample, for example "
        "`by_column(hospitals)`.",
    )


def _require_one_value_per_sample(data: Any, values: Any, description: str) -> NDArray[Any]:
    array = np.asarray(values)
    if array.ndim == 2 and array.shape[1] == 1:
        array = array[:, 0]
    if array.ndim != 1 or len(array) != sample_count(data):
        shape = " x ".join(map(str, array.shape))
        raise ConfigError(
            f"Expected one {description} for each of the {sample_count(data)} samples, but got an array of shape ({shape}).",
            "Pass a one-dimensional array with one entry per sample.",
        )
    missing = sum(value is None or value != value for value in array.tolist()) if array.dtype.kind in "fO" else 0
    if missing:
        raise ConfigError(
            f"{missing} of {len(array)} samples have no {description}.",
            "Remove those samples, or fill in the missing values.",
        )
    return array


@dataclass(frozen=True, slots=True)
class ModelMergeSettings:
    """The swarm settings that determine its models: the aggregation algorithm (merge rule), how members derive the
    weights to resume training from after a merge (apply rule), the limit on parameter values, and the tensor schema.
    """

    rule: Rule
    apply: MergedModelAdoptionRule
    max_abs: float
    schema: ModelFileSchema
    """The schema of the swarm's model files."""
    limits_updates: bool = True
    """Whether members scale down their oversized updates."""

    @property
    def turn(self) -> MemberTurn:
        return MemberTurn(self.rule, self.apply)

    @property
    def weights_schema(self) -> ModelFileSchema:
        return self.rule.weights_schema(self.schema)

    @property
    def update_schema(self) -> ModelFileSchema:
        return self.rule.update_schema(self.schema)


@dataclass(frozen=True, slots=True)
class SimulatedModelUpdate:
    """A simulated member's update: the file of its trained weights, and its weight in the merge."""

    path: Path
    weight: int
    trained: bool = True
    """False if the learner had already finished training."""
    magnitude: UpdateMagnitude | None = None
    """What the member tells one whose update is unusually large, or None if it trains on nothing."""
    is_held: bool = False
    """Whether the update is unusually large, so that the member must `release` it before it can be merged."""
    is_limited: bool = False
    """Whether the update was scaled down."""
    has_ended_loop: bool = False
    """Whether the member's training loop has run out of batches."""
    spending: tuple[Spending, ...] = ()
    """What the member has spent so far under named privacy budgets."""
    sit_out_reason: str = ""
    """Why the member has too few rows, so that the update is only the unchanged model."""
    unit_weight_report: RowReport | None = None
    """The learner's report, if only the other members' weights can tell whether the weight stands for one row."""


def _transmitted_size(padded_chunk: bytes | bytearray | memoryview) -> int:
    """Return the number of bytes in which a peer sends a padded chunk on a fast link. On slow links, it needs fewer."""
    # This imports libp2p, which a sandboxed script cannot do.
    from swarmp2p.dataplane.content.exchange.compression import ZSTD_ZEROS_ONLY_ENCODING, compress_chunk

    return len(compress_chunk(memoryview(padded_chunk), ZSTD_ZEROS_ONLY_ENCODING))


class MergedModelSequence:
    """A simulated swarm's sequence of merged model files. Only those that are still needed for aggregation, or for
    deriving the weights from which members resume training, are kept.
    """

    def __init__(self, terms: ModelMergeSettings, genesis: Path, folder: Path) -> None:
        self._terms = terms
        self._folder, self._merge_count = folder, 0
        self._heads = [genesis] * max(1, terms.rule.heads, 1 + terms.apply.heads)
        """The most recent models, newest first, padded with the genesis model."""
        self._genesis = genesis
        self.cid = _file_cid(genesis)
        """The CID of the head, which is the latest model."""
        self.start: Path | None = None
        """The model from which members continue training, if the apply rule derives it from the last two heads."""
        self.sparse_delta_bytes: int | None = None
        """The number of bytes in which a peer would transmit the head, if the swarm sends sparse differences."""
        self.sparse_update_bytes: int | None = None
        """The mean number of bytes in which peers of such a swarm would transmit the updates that led to the head."""

    @property
    def head(self) -> Path:
        return self._heads[0]

    def merge(self, updates: Sequence[SimulatedModelUpdate]) -> None:
        """Merge the members' updates into the next global model. The updates must be in ascending order of their
        members' addresses.
        """
        rule, schema, merged = (
            self._terms.rule,
            self._terms.schema,
            self._folder / f"merged-{self._merge_count}.safetensors",
        )
        self._merge_count += 1
        rows = sum(update.weight for update in updates)
        groups = self._mask_groups(len(updates))
        if isinstance(rule.wire, MaskedCodec):
            updates = self._encode_for_masking(updates, groups, rule.wire)
        with ExitStack() as stack:
            files = [stack.enter_context(update.path.open("rb")) for update in updates]
            heads = [stack.enter_context(head.open("rb")) for head in self._heads[: rule.heads]]
            out = stack.enter_context(merged.open("wb"))
            weights = [update.weight for update in updates]
            inputs = RoundInputs(
                schema, [*map(make_file_chunk_reader, files)], weights, [*map(make_file_chunk_reader, heads)], groups
            )
            merge = rule.begin(inputs)
            steps, delta_bytes = rule.steps(schema), 0
            for index in range(schema.chunks):
                out.write(chunk := merge.chunk(index))
                if steps is not None and steps.padded:
                    delta_bytes += _transmitted_size(steps.encode(index, chunk, inputs.heads[0](index)))
            if delta_bytes and rule.wire.padded:
                chunks = range(self._terms.update_schema.chunks)
                sizes = (_transmitted_size(read(index)) for read in inputs.updates for index in chunks)
                self.sparse_update_bytes = sum(sizes) // len(updates)
        self.sparse_delta_bytes = delta_bytes or None
        self._heads = [merged, *self._heads]
        oldest = self._heads.pop()
        if oldest not in (*self._heads, self._genesis):
            oldest.unlink()
        if self._terms.apply.heads:
            self.start = self._folder / "start.safetensors"
            ancestors = self._heads[1 : 1 + self._terms.apply.heads]
            self._terms.apply.extrapolate(ancestors, merged, self.start, rows=rows)
        self.cid = _file_cid(merged)

    def _mask_groups(self, members: int) -> Sequence[Sequence[int]]:
        """Return, for each group of members whose secure aggregation masks cancel out, the positions of their updates.
        Without secure aggregation, there are no groups.
        """
        codec = self._terms.rule.wire
        if not isinstance(codec, MaskedCodec):
            return ()
        return [
            sorted(group)
            for group in partition_into_masking_groups((1 << members) - 1, abi_word(self._merge_count), codec.group)
        ]

    def _encode_for_masking(
        self, updates: Sequence[SimulatedModelUpdate], groups: Sequence[Sequence[int]], codec: MaskedCodec
    ) -> list[SimulatedModelUpdate]:
        """Return the updates as peers would send them, but without the masks, which cancel in the sum."""
        head = memory_map_model_file(self.head)
        trained = [memory_map_model_file(update.path) for update in updates]
        declared = [codec.declare(update.weight, own, head) for update, own in zip(updates, trained, strict=True)]
        sent = [*updates]
        for positions in groups:
            group = [declared[position] for position in positions]
            for position in positions:
                path = self._folder / f"sent-{position}.safetensors"
                codec.write(trained[position], head, path, declared[position], group)
                sent[position] = replace(updates[position], path=path, weight=codec.weigh(declared[position], group))
        return sent


def _file_cid(path: Path) -> str:
    hashed = hash_file(path)
    return cid_text(hashed.digest, hashed.size)


Metrics: TypeAlias = Mapping[str, float]
"""Metric values by name. The first entry is the primary metric."""
UNNAMED_METRIC = "metric"
"""The name under which a simulation records the result of an `evaluate` that returns a single number."""


def parse_metrics(returned: Any, warn: Callable[[str], object]) -> Metrics:
    """Convert the result of `evaluate` (a number, a mapping or None) to `Metrics`, dropping values that are not finite.

    Raises:
        LearnerFailed: If a value is not a number.
    """
    names = list_metric_names(returned)
    return {} if names is None else peer_learner.parse_metrics(returned, names[0] if names else UNNAMED_METRIC, warn)


def weighted_mean_metrics(metrics: Sequence[Metrics], weights: Sequence[float]) -> Metrics:
    """Return the weighted mean of each metric over the members that report it."""
    names = {name: None for member_metrics in metrics for name in member_metrics}
    means = {}
    for name in names:
        weighted_values = [
            (member_metrics[name], weight)
            for member_metrics, weight in zip(metrics, weights, strict=True)
            if name in member_metrics
        ]
        average = sum(value * weight for value, weight in weighted_values) / sum(
            weight for _, weight in weighted_values
        )
        # Identical values are returned exactly, without rounding error.
        means[name] = weighted_values[0][0] if len({value for value, _ in weighted_values}) == 1 else average
    return means
