"""A `TrainingLoop` that every rank of a PyTorch job creates and calls in the same way."""

import io
import pickle
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from multiformats import CID

from swarmp2p.adapters.extra_state import load_on_all_ranks
from swarmp2p.adapters.script_host import ScriptPeer
from swarmp2p.adapters.tensor_selection import require_callable
from swarmp2p.adapters.torch_distributed import MULTI_GPU_GUIDE, world_size
from swarmp2p.adapters.torch_replicas import DataParallelReplicaGroup
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.peer.events import Result, Round

if TYPE_CHECKING:
    from swarmp2p.peer import BlockingSwarmPeer


@dataclass(frozen=True, slots=True)
class _LoopState:
    """The state of the loop on rank 0, which the other ranks mirror."""

    is_open: bool = False
    stopped: bool = False
    progress: float = 0.0
    new_rounds: tuple[Round, ...] = ()
    result: Result | None = None

    def encode(self) -> bytes:
        """Pickle the state. CIDs are stored as text, because they refer to hash functions that cannot be pickled."""
        pickler = pickle.Pickler(buffer := io.BytesIO())
        pickler.dispatch_table = {CID: lambda cid: (CID.decode, (str(cid),))}
        pickler.dump(self)
        return buffer.getvalue()


class MultiRankTrainingLoop(TrainingLoop):
    """A `TrainingLoop` for a PyTorch module that one process trains, or all ranks of a process group together.

    Only rank 0 has a peer, and it makes every decision. On the other ranks, each method waits for the same call on
    rank 0, and ends with the same result.

    Args:
        manifest: The swarm's manifest file, or `None` in a project's training script.
        model: This rank's model.
        **options: Arguments of `TrainingLoop`.

    Raises:
        ConfigError: If the ranks pass different models, weights or functions.
    """

    _replicas: DataParallelReplicaGroup | None = None
    _mirrored: _LoopState | None = None
    """The last state that rank 0 has sent, or `None` on rank 0 and in a single process."""

    def __init__(self, manifest: str | Path | None, model: TorchModel, **options: Any) -> None:
        if world_size() == 1:
            super().__init__(manifest, model, **options)
            return
        evaluate, predict, on_round = (
            require_callable(name, options.get(name)) for name in ("evaluate", "predict", "on_round")
        )
        replicas = self._replicas = DataParallelReplicaGroup(model, evaluate, checks_replicas=True)
        _require_same_arguments(replicas, model, options)

        def report_round(index: int) -> None:
            if on_round is not None:
                on_round(self.history[index])

        if evaluate is not None:
            options["evaluate"] = replicas.evaluate
        if predict is not None:
            options["predict"] = replicas.predict_on_all_ranks(predict)
        if any(replicas.gather_objects(on_round is not None)):
            report_on_all_ranks = replicas.on_all_ranks("on_round", report_round)
            options["on_round"] = lambda _: report_on_all_ranks(self._reported_rounds - 1)
        on_reset = require_callable("on_reset", options.get("on_reset"))
        options["on_reset"] = replicas.on_all_ranks("on_reset", on_reset or (lambda: None))
        options["extra_state"] = load_on_all_ranks(options.get("extra_state"), replicas.on_all_ranks)
        initialize = partial(super().__init__, manifest, replicas, **options)
        if not replicas.is_rank_zero:
            self._mirrored = _LoopState()
            initialize()
        replicas.run(initialize, "the creation of the callback")
        self._sent_rounds = 0
        replicas.get_state, replicas.set_state = self._get_state, self._set_state

    def _get_state(self) -> bytes:
        rounds = self.history[self._sent_rounds :]
        self._sent_rounds += len(rounds)
        copies = (replace(round_, metrics=dict(round_.metrics), reports=dict(round_.reports)) for round_ in rounds)
        return _LoopState(self._is_open, self.stopped, self.progress, (*copies,), self.result).encode()

    def _set_state(self, encoded: bytes) -> None:
        state: _LoopState = pickle.loads(encoded)
        self._mirrored, self.result = state, state.result
        self.history += state.new_rounds

    def _run_on_rank_zero[ResultT](self, operation: Callable[[], ResultT], name: str) -> ResultT:
        return operation() if self._replicas is None else self._replicas.run(operation, name)

    def _create_peer(self, *arguments: Any, **options: Any) -> Any:
        return super()._create_peer(*arguments, **options) if self._mirrored is None else None

    def _close_peer(self, error: BaseException | None) -> None:
        if self._mirrored is None:
            super()._close_peer(error)

    @property
    def _is_open(self) -> bool:
        return super()._is_open if self._mirrored is None else self._mirrored.is_open

    @property
    def stopped(self) -> bool:
        """Whether the swarm has stopped. The model then holds the last or the best merged weights."""
        return super().stopped if self._mirrored is None else self._mirrored.stopped

    @property
    def progress(self) -> float:
        """The fraction of the swarm's rounds that is complete, from 0 to 1, as in `TrainingLoop.progress`."""
        return super().progress if self._mirrored is None else self._mirrored.progress

    @property
    def peer(self) -> "BlockingSwarmPeer | ScriptPeer":
        """The swarm peer behind this loop, as in `TrainingLoop.peer`. In a distributed job, only rank 0 has one."""
        if self._mirrored is not None:
            raise SwarmError(
                "The callback's `peer` is available only on rank 0.",
                "Use `stopped`, `progress`, `history` and `result`, which are available on all ranks.",
            )
        return super().peer

    @simplify_user_facing_errors()
    def __enter__(self) -> Self:
        enter = super().__enter__

        def enter_on_rank_zero() -> None:
            enter()

        self._close_interrupted_loop()
        self._run_on_rank_zero(enter_on_rank_zero, "the start of training")
        return self

    @simplify_user_facing_errors()
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        try:
            if error is None:
                self._run_on_rank_zero(partial(super().__exit__, None, None, None), "the end of the `with` block")
            elif self._mirrored is None:  # An error may have struck this rank alone, so no rank waits for another.
                super().__exit__(kind, error, traceback)
        finally:
            if self._mirrored is not None:
                self._close(error)

    @simplify_user_facing_errors()
    def on_batch_end(self, timeout: float | None = None) -> bool:
        """Count one batch, and merge when the interval is complete, as `TrainingLoop.on_batch_end` does."""
        if self._replicas is not None:
            return self._replicas.run(partial(super().on_batch_end, timeout), "on_batch_end()")
        if (ranks := world_size()) > 1:
            raise ConfigError(
                f"The callback was created before the process group of {ranks} processes, so only one process would "
                f"receive the aggregated weights.",
                f"Call init_process_group() first, and then create the callback on every rank. See {MULTI_GPU_GUIDE}.",
            )
        return super().on_batch_end(timeout)

    def _finish(self) -> None:
        self._run_on_rank_zero(super()._finish, "on_train_end()")

    @simplify_user_facing_errors()
    def save(self, path: str | Path, which: str | None = None) -> Path:
        """Write a merged model to a file, as `TrainingLoop.save` does. Ranks other than 0 write nothing."""
        return super().save(path, which) if self._mirrored is None else Path(path)


def _require_same_arguments(replicas: DataParallelReplicaGroup, model: TorchModel, options: dict[str, Any]) -> None:
    """Raise ConfigError on all ranks if they have created their callbacks with arguments that do not go together."""
    weight = options.get("weight", options.get("nodeWeightage"))
    arguments = {
        "`weight`": (
            "function" if callable(weight) else str(weight),
            "Pass the number of training samples of all ranks together, not that of one rank.",
        ),
        "`model`, `share` or `method`": (model.layout(), "Build the same model and pass the same values on all ranks."),
        "`extra_state`": (options.get("extra_state") is None, "Pass it on all ranks."),
        **{
            f"`{name}`": (options.get(name) is None, "Pass the function on all ranks, because all of them call it.")
            for name in ("evaluate", "predict")
        },
    }
    by_rank = replicas.gather_objects({name: value for name, (value, _) in arguments.items()})
    for rank, values in enumerate(by_rank):
        for name, (_, hint) in arguments.items():
            if values[name] != by_rank[0][name]:
                raise ConfigError(f"Rank {rank} passed a different {name} to the callback than rank 0.", hint)
