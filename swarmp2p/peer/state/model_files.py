"""Helpers for a swarm's models: their schemas, their ancestry, and the assembly of merged models."""

import hashlib
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import IO

import trio

from swarmp2p.common.files import open_atomic_write
from swarmp2p.control.chain.interface import Control
from swarmp2p.core.chain_view import RoundResult, View
from swarmp2p.core.config import Config
from swarmp2p.core.errors import ChainUnreachable, SchemaMismatch, SwarmError
from swarmp2p.core.local_state import LocalState, RoundMergeState
from swarmp2p.core.model_slices import chunk_range_of_slice
from swarmp2p.core.tensor_schema import ModelFileSchema, require_chunk_aligned_elements
from swarmp2p.core.types import NO_DIGEST, Bitmap, Digest
from swarmp2p.dataplane.content.interface import ContentStore, PartialFileWithOptionalMethods, StoreWithOptionalMethods
from swarmp2p.ml.merge.delta_codec import ModelDeltaCodec
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import (
    ArrayFramework,
    Weights,
    detect_array_framework,
    load_model_as_arrays_or_file,
    read_schema,
    require_weights_match_schema,
    write_weights,
)
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.state.stored_models import StoredModels
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

MAX_RECALLED_ANCESTORS = 8


class ModelCatalog:
    """A lookup service for a swarm's models. It reads their tensor layout (schema) from the latest merged model, and
    from the chain which model was trained from which.
    """

    def __init__(
        self,
        config: Config,
        rule: Rule,
        contract: Control,
        content: ContentStore,
        view: Callable[[], View],
        merge_state: Callable[[], RoundMergeState | None] = lambda: None,
    ) -> None:
        self._config, self._rule, self._contract, self._content = config, rule, contract, content
        self._view, self._merge_state = view, merge_state
        self._schema: ModelFileSchema | None = None
        self._results: dict[tuple[Digest, int, int], RoundResult] = {}
        self._assembled: tuple[View, list[Digest]] | None = None
        """The view with the latest head that this peer has assembled, and that head's predecessors, newest first."""
        self.delta_codec: ModelDeltaCodec | None = None
        """The codec that encodes merged models as quantized deltas from the head, if any. It is set with the schema."""

    async def schema(self, stored_model: Digest | None = None) -> ModelFileSchema:
        """Return the tensor names, shapes and dtypes of the swarm's model.

        All models have the same file header, so the schema is read once, from `stored_model` or else from the latest
        merged model (the head).

        Raises:
            ContentUnavailable: If that model is not stored locally yet.
            SchemaMismatch: If the contract was created with a different schema.
        """
        if self._schema is None:
            model = stored_model or self._view().head
            schema = await trio.to_thread.run_sync(lambda: read_schema(self._content.path(model)))
            if schema.digest != self._config.schema:
                raise SchemaMismatch(
                    "The tensor names, shapes or dtypes of the latest global model differ from those recorded "
                    "in the swarm contract.",
                    "The contract's state is inconsistent. Report this to the swarm's founders.",
                )
            require_chunk_aligned_elements(schema)
            self._schema, self.delta_codec = schema, self._rule.steps(schema)
        return self._schema

    async def update_schema(self) -> ModelFileSchema:
        """Return the tensor names, shapes and dtypes of the members' model updates, which the aggregation algorithm
        (merge rule) derives from the model's.

        Raises:
            ContentUnavailable: If the latest merged model is not stored locally yet.
            SchemaMismatch: If the contract was created with a different schema.
        """
        schema = self._rule.update_schema(await self.schema())
        if (schema.digest, schema.size) != (self._config.update_schema, self._config.update_size):
            raise SchemaMismatch(
                f"The swarm contract specifies a tensor layout for model updates that does not match the "
                f"aggregation rule {self._rule.id}.",
                "The contract's state is inconsistent. Report this to the swarm's founders.",
            )
        return schema

    async def weights_schema(self) -> ModelFileSchema:
        """Return the tensor names, shapes and dtypes of the user's model, without the tensors in which the aggregation
        algorithm (merge rule) keeps its own state.

        Raises:
            ContentUnavailable: If the latest merged model is not stored locally yet.
            SchemaMismatch: If the contract was created with a different schema.
        """
        return self._rule.weights_schema(await self.schema())

    async def ancestors(self, round_: int, count: int, before_genesis: Sequence[Digest] = ()) -> list[Digest]:
        """Return the hashes of the `count` models that precede a round's merged model, newest first: the model that it
        was trained from, that model's predecessor, and so on.

        Round 0 stands for the initial model, which counts as its own predecessor unless `before_genesis` has others.
        """
        if round_ == self._view().head_round and len(known := self._recall_ancestors()) >= count:
            return known[:count]
        models: list[Digest] = []
        while round_ and len(models) < count:
            round_ = (await self._round_result(round_)).parent_round
            models.append((await self._round_result(round_)).merged if round_ else self._config.genesis)
        oldest = before_genesis[-1] if before_genesis else self._config.genesis
        return [*models, *before_genesis, *[oldest] * count][:count]

    def _recall_ancestors(self) -> list[Digest]:
        """Return the head's predecessors as far as this peer has assembled each successor, which spares it requests."""
        view, merge = self._view(), self._merge_state()
        earlier, models = self._assembled or (None, [])
        if earlier and (earlier.head, earlier.head_round, earlier.ballot) == (view.head, view.head_round, view.ballot):
            return models
        if not (merge and merge.round == view.head_round and view.head in merge.roots.values()):
            return []
        expected = merge.head, view.merged_rounds - 1, view.ballot
        is_child = earlier and (earlier.head, earlier.merged_rounds, earlier.ballot) == expected
        models = [merge.head, *models[: MAX_RECALLED_ANCESTORS - 1]] if is_child else [merge.head]
        self._assembled = view, models
        return models

    async def _round_result(self, round_: int) -> RoundResult:
        """Return the contract's record of a finished round. It is cached per latest merged model, because a reorg that
        changed the rounds would change that model too.
        """
        view = self._view()
        key = view.head, view.head_round, round_
        if key in self._results:
            return self._results[key]
        result = await self._contract.result(round_)
        if result.merged == NO_DIGEST and round_ == view.head_round:
            # Its answers would make this peer delete the models that it needs.
            raise ChainUnreachable(
                "The blockchain node lacks the latest merge, because it lags behind or was restored."
            )
        if result.merged != NO_DIGEST and round_ <= view.head_round:
            self._results = {
                cached_key: cached for cached_key, cached in self._results.items() if cached_key[:2] == key[:2]
            } | {key: result}
        return result

    async def describe_missing_model(self, round_: int, stored: StoredModels) -> str:
        """Describe a model file that this peer lacks but needs to resume training from a round (0 for the initial
        model), or return "" if it lacks none.

        Earlier models are checked too, because the next merge may need them.
        """
        target = (await self._contract.result(round_)).merged if round_ else self._config.genesis
        for model in (target, *await self.ancestors(round_, self._rule.heads - 1)):
            if not await stored.has(model):
                return (
                    f"the model of round {round_}"
                    if model == target
                    else f"a required model from before round {round_}"
                )
        return ""

    async def earlier_heads(self, round_: int) -> list[Digest]:
        """Return the earlier models that a round's merge reads: the model it was trained from, its parent, and so on."""
        count, view = self._rule.heads, self._view()
        if not count:
            return []
        # The round is over. After the final round, the view still shows its number.
        if round_ != view.round or round_ == view.head_round:
            if (await self._contract.result(round_)).merged == NO_DIGEST:
                raise SwarmError(f"Round {round_} did not produce an aggregated model.")
            return await self.ancestors(round_, count)
        return [view.head, *await self.ancestors(view.head_round, count - 1)]


def save_learner_weights(learner: Learner, path: Path, schema: ModelFileSchema, *, flush: bool = False) -> None:
    """Write a learner's current weights to a file atomically. Call this in the learner's thread.

    Without `flush`, the file may not be on disk yet when the call returns.
    """
    if (streaming := LearnerCapabilities(learner).streaming) is not None:
        with open_atomic_write(path, flush=flush) as file:
            streaming.write_weights_into(file, schema, lambda first, chunks: None)
    else:
        LearnerCapabilities(learner).read_weights(lambda weights: write_weights(weights, path, schema))


def detect_weights_form(weights: Weights) -> ArrayFramework | Path:
    """Return the value for `LearnerThread.weights_form`, which holds on to no tensor."""
    if isinstance(weights, Path):
        return weights
    return (
        detect_array_framework(weights) if isinstance(weights, Mapping) else "numpy"
    )  # Validation rejects other types.


def require_matching_learner(thread: LearnerThread, schema: ModelFileSchema) -> ArrayFramework | Path:
    """Return the form in which a learner takes its weights. Call this in the learner's thread.

    Raises:
        SchemaMismatch: If the learner's model differs from `schema`. Only the first call checks this.
    """

    def check(weights: Weights) -> ArrayFramework | Path:
        thread.weights_form = detect_weights_form(weights)
        require_weights_match_schema(schema, weights)
        return thread.weights_form

    if thread.weights_form is None and (streaming := thread.capabilities.streaming) is not None:
        streaming.require_matching_model(schema)
        thread.weights_form = Path()
    if thread.weights_form is None:
        return thread.capabilities.read_weights(check)
    return thread.weights_form


def _swarm_suffix(salt: Digest) -> str:
    return f"-{salt[:6].hex()}"


def incomplete_merged_model_name(salt: Digest, current: RoundMergeState, excluded: Bitmap) -> str:
    """Return the name under which a round's merged model is stored while some of its chunks are still missing.

    It includes the swarm's `salt`, because a home keeps its content store when it moves to another swarm.
    """
    key = hashlib.sha256(current.inputs + excluded.to_bytes(32, "big")).hexdigest()[:32]
    return f"round-{current.round}-{key}{_swarm_suffix(salt)}"


def should_keep_incomplete_model_file(assembly: str, view: View, store: LocalState) -> bool:
    """Return whether to keep `assembly`, a merged model file whose chunks are still being collected. It is kept if it
    may yet become the swarm's current model, or already is that model and is not fully stored.
    """
    if not assembly.endswith(_swarm_suffix(view.salt)):
        return False
    round_ = int(assembly.split("-")[1])
    return round_ > view.head_round or (round_ == view.head_round and view.head not in store.held)


def in_progress_merge_slice_id(inputs: Digest, excluded: Bitmap, slice_: int) -> Digest:
    """Return the identifier by which peers request a slice of the model while it is still being merged and has no
    content hash yet (docs/reference/protocol.md, section 5).
    """
    return hashlib.sha256(
        b"swarmp2p slice in the making" + inputs + excluded.to_bytes(32, "big") + bytes([slice_])
    ).digest()


class MergedChunkSourceTracker:
    """A record of where each chunk of the merged model file that this peer is assembling came from: its own
    computation, or a result that enough members have signed.
    """

    def __init__(self, content: StoreWithOptionalMethods, config: Config, salt: Digest) -> None:
        self._content = content
        self._config = config
        self._salt = salt
        self._own_chunks: dict[tuple[Digest, Bitmap], set[int]] = {}
        """The chunks that this process merged itself for the sealed round, by inputs and excluded members."""
        self._claimed: dict[Bitmap, list[range]] = {}
        """The chunk ranges of the slices that enough members have claimed, by excluded members."""

    def partial_file(self, current: RoundMergeState, excluded: Bitmap) -> PartialFileWithOptionalMethods:
        """Return the incomplete file into which the chunks of a round's merged model are written as they are computed
        or downloaded. This call blocks.
        """
        return self._content.assemble(incomplete_merged_model_name(self._salt, current, excluded), self._config.size)

    def slice_chunks(self, slice_: int, k: int) -> range:
        """Return the indices of the model file's chunks that belong to slice number `slice_`, when the file is divided
        into `k` slices for merging.
        """
        return chunk_range_of_slice(slice_, k, self._config.chunks)

    def reset_if_new(self, inputs: Digest) -> bool:
        """Forget where the merged model's chunks came from if `inputs`, the hash of the round's merge inputs, has
        changed, and return whether it has.
        """
        if any(known == inputs for known, _ in self._own_chunks):
            return False
        self._own_chunks, self._claimed = {}, {}
        return True

    def own_chunks(self, inputs: Digest, excluded: Bitmap) -> set[int]:
        """Return the mutable set of the indices of the merged model's chunks that this process computed itself rather
        than downloaded.
        """
        return self._own_chunks.setdefault((inputs, excluded), set())

    def mark_claimed(self, excluded: Bitmap, chunks: range) -> None:
        """Record that these chunks of the merged model are being filled with the merge result whose hash enough members
        have signed (claimed).
        """
        self._claimed.setdefault(excluded, []).append(chunks)

    def is_claimed(self, excluded: Bitmap, chunk: int) -> bool:
        """Return whether any data in this chunk of the merged model comes from the merge result whose hash enough
        members have signed (claimed).
        """
        return any(chunk in claimed for claimed in self._claimed.get(excluded, ()))


class ScratchFiles:
    """A context manager that provides temporary paths and deletes their files on exit.

    A learner thread whose call was abandoned keeps running, and may finish a file after the block has ended. It
    therefore calls `remove_if_closed` after writing each file.
    """

    def __init__(self, new_path: Callable[[], Path]) -> None:
        self._new_path = new_path
        self._paths: list[Path] = []
        self._files: list[IO[bytes]] = []
        self.closed = False
        """Whether the `with` block has ended."""

    def new_path(self) -> Path:
        """Return a new temporary path."""
        return self.remove_later(self._new_path())

    def remove_later(self, path: Path) -> Path:
        """Delete `path` when the block ends, and return it."""
        self._paths.append(path)
        return path

    def close_later(self, file: IO[bytes]) -> IO[bytes]:
        """Close `file` when the block ends, and return it."""
        self._files.append(file)
        return file

    def remove_if_closed(self) -> None:
        """Delete the files that were written after the block ended. This may be called from any thread."""
        if self.closed:
            self._remove()

    def _remove(self) -> None:
        for path in self._paths:
            path.unlink(missing_ok=True)
        for file in self._files:
            file.close()

    def __enter__(self) -> "ScratchFiles":
        return self

    def __exit__(self, *_: object) -> None:
        self.closed = True
        self._remove()


def load_into_learner(
    thread: LearnerThread, learner: Learner, model: Path, schema: ModelFileSchema, scratch: ScratchFiles
) -> None:
    """Pass a model to the learner's `set_weights`, in the form that it takes. Call this in the learner's thread."""
    form = require_matching_learner(thread, schema)
    with thread.watch.observe_load() if thread.watch else nullcontext():
        learner.set_weights(load_model_as_arrays_or_file(form, model, schema, scratch.new_path))
