"""The protocol by which the ranks of a PyTorch job act as one member: rank 0 talks to the swarm, and the others follow."""

import logging
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any, TypeAlias

import torch
from torch import distributed

from swarmp2p.adapters.script_host import OtherRankFailed, find_script_host
from swarmp2p.adapters.torch_distributed import MULTI_GPU_GUIDE, world_size
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.core.errors import ConfigError, LearnerFailed, SwarmError
from swarmp2p.ml.merge.tensors import read_weights, write_weights

_Layout: TypeAlias = Sequence[tuple[str, list[int], torch.dtype]]
_log = logging.getLogger(__name__)

RANK_ZERO_WAIT_TIMEOUT = timedelta(days=365)
"""The time for which the other ranks wait for rank 0 while it waits for the swarm."""
MAX_RELATIVE_REPLICA_DIFFERENCE = 0.01
"""The distance between two ranks' parameters that counts as rounding, relative to their change since the last merge."""
MAX_RELATIVE_METRIC_DIFFERENCE = 1e-3


class DataParallelReplicaGroup:
    """A model adapter for `TrainingLoop` that keeps all ranks of a distributed job in sync with rank 0, the only
    process that talks to the swarm.

    All ranks construct it at the same time, and pass each swarm operation to `run`. Rank 0 executes the operation.
    Whenever it reads, loads or evaluates the model, it makes the other ranks take the same step.

    The ranks communicate through a Gloo group of their own. A long wait for the swarm therefore neither occupies a GPU
    nor counts toward the timeout of the job's process group.

    Args:
        model: This rank's model.
        evaluate: This rank's evaluation function, if any.
        checks_replicas: Whether to check that the ranks train and evaluate alike. A trainer sees to that itself.
    """

    def __init__(self, model: TorchModel, evaluate: Callable[[], Any] | None, *, checks_replicas: bool = False) -> None:
        self._model, self._evaluate, self._checks_replicas = model, evaluate, checks_replicas
        self._group: Any = distributed.new_group(backend="gloo", timeout=RANK_ZERO_WAIT_TIMEOUT)
        self._rank, self._rank_count = distributed.get_rank(), world_size()
        self.is_rank_zero = self._rank == 0
        """Whether this process is rank 0."""
        self.get_state: Callable[[], Any] = lambda: None
        """A function that returns the state that rank 0 sends along with each command."""
        self.set_state: Callable[[Any], None] = lambda state: None
        """A function that receives the result of `get_state` on the other ranks."""
        self._steps: dict[str, Callable[..., Any]] = {
            "gather": self._gather_weights,
            "load": self._load_weights,
            "gather_personal": model.gather_personal_weights,
            "load_personal": self._load_personal_weights,
            "prepare": self._prepare_training,
            "reset": model.reset_training_state,
            "evaluate": self._evaluate_on_this_rank,
            "state": self._transfer_state_on_this_rank,
        }
        self._operation: str | None = None
        """The name of the operation that rank 0 is executing."""
        self._interruption: BaseException | None = None
        """The error that ended a step on rank 0. The other ranks may still be inside that step, and get no commands."""
        self._loaded_sample: torch.Tensor | None = None
        self._has_warned_about_metrics = False
        self._script = find_script_host()
        if self._script is not None:
            self._script.connected_ranks = self._rank_count

    # The LoopModel interface, which only rank 0 uses

    def get_weights(self) -> Mapping[str, Any]:
        """Return CPU copies of the shared tensors. Sharded ones are gathered, and the others are those of rank 0.

        Raises:
            LearnerFailed: If the ranks have trained different models.
        """
        gathered, samples = self._run_step("gather")
        if self._loaded_sample is not None:
            _require_equal_replicas(samples, self._loaded_sample)
        return self._model.describe_weights(gathered)

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged weights on all ranks."""
        self._broadcast("load", weights)

    def save_personal_weights(self, path: Path) -> bool:
        """Write the trained tensors that are not shared, and return whether there are any."""
        weights = self._run_step("gather_personal") if self._model.may_have_personal_weights() else {}
        if weights:
            write_weights(weights, path)
        return bool(weights)

    def load_personal_weights(self, path: Path) -> None:
        """Restore the trained tensors that are not shared on all ranks."""
        self._broadcast("load_personal", read_weights(path, "torch"))

    def _broadcast(self, command: str, weights: Mapping[str, Any]) -> None:
        tensors = {name: torch.as_tensor(value, device="cpu") for name, value in weights.items()}
        layout = [(name, [*tensor.shape], tensor.dtype) for name, tensor in tensors.items()]
        self._run_step(command, layout, tensors=tensors)

    def count_batch(self, steps: int) -> int:
        """Return the interval's optimizer steps on rank 0 after a batch that followed `steps`."""
        return self._model.count_batch(steps)

    def reset_training_state(self) -> None:
        """Reset the optimizers and the training method on all ranks."""
        self._run_step("reset")

    def before_training(self) -> None:
        """Let the training method prepare for the next batches on all ranks."""
        if not self._model.method.is_plain:
            self._run_step("prepare")

    def untrained(self) -> set[str]:
        """Return the names of the shared tensors that are not trained, such as running statistics."""
        return self._model.untrained()

    def evaluating(self) -> AbstractContextManager[None]:
        """Return a context manager that puts the local replica in evaluation mode, and then restores its modes."""
        return self._model.evaluating()

    def _save_state_dict(self, merged: Path, personal: Path | None, destination: Path) -> None:
        self._model._save_state_dict(merged, personal, destination)

    def evaluate(self) -> Any:
        """Run the evaluation function on all ranks, and return the result of rank 0."""
        return self._run_step("evaluate")

    def transfer_state(self, saves: bool, number: int) -> None:
        """Make every rank save or load its file of a `register_checkpoint` checkpoint, and wait until all of them are
        done.
        """
        self._run_step("state", saves, number)

    # Operations and steps

    def on_all_ranks[ResultT](self, name: str, function: Callable[..., ResultT]) -> Callable[..., ResultT]:
        """Register this rank's `function` under `name`, and return a function with which rank 0 calls it on all ranks."""
        self._steps[name] = function
        return lambda *arguments: self._run_step(name, *arguments)

    def predict_on_all_ranks(self, predict: Callable[[Any], Any]) -> Callable[[Any], Any]:
        """Return a function with which rank 0 makes every rank apply its `predict` function to the same rows."""

        def predict_on_this_rank(rows: Any) -> Any:
            with self._model.evaluating():
                return predict(rows)

        return self.on_all_ranks("predict", predict_on_this_rank)

    def gather_objects(self, value: Any) -> list[Any]:
        """Return the `value` of each rank. All ranks must call this at the same time."""
        values: list[Any] = [None] * self._rank_count
        with self._communicating():
            distributed.all_gather_object(values, value, self._group)
        return values

    def run[ResultT](self, operation: Callable[[], ResultT], name: str = "training") -> ResultT:
        """Execute a swarm operation on rank 0, and return its result or raise its error on all ranks.

        Args:
            operation: The function to call on rank 0. Its result must be picklable.
            name: The name of the operation, which must be the same on all ranks.
        """
        if not self.is_rank_zero:
            return self._follow(name)  # type: ignore[no-any-return]
        if self._operation is not None:  # One operation has called another.
            return operation()
        self._operation = name
        try:
            result = operation()
        except Exception as error:
            with suppress(Exception):
                self._send("fail", _error_for_other_ranks(error))
            raise
        else:
            self._send("return", result)
            return result
        finally:
            self._operation = None

    def _follow(self, name: str) -> Any:
        """Execute the commands of rank 0 until its operation ends, and return the operation's result."""
        while True:
            message: list[Any] = [None]
            with self._communicating():
                distributed.broadcast_object_list(message, 0, self._group)
            operation, state, has_swarm_stopped, command, arguments = message[0]
            if self._script is not None:
                self._script.has_swarm_stopped = has_swarm_stopped
            if operation != name:
                raise ConfigError(
                    f"The ranks are out of step: rank {self._rank} is at {name}, but rank 0 is at {operation}.",
                    "Train the same number of batches on every rank, and call the callback's methods on all of them.",
                )
            self.set_state(state)
            if command == "return":
                return arguments[0]
            if command == "fail":
                raise arguments[0]
            self._steps[command](*arguments)

    def _run_step(self, command: str, *arguments: Any, **rank_zero_arguments: Any) -> Any:
        """Take a step on rank 0 and on all other ranks at the same time, and return the result of rank 0."""
        self._send(command, *arguments)
        try:
            return self._steps[command](*arguments, **rank_zero_arguments)
        except BaseException as error:
            self._interruption = error
            raise

    def _send(self, command: str, *arguments: Any) -> None:
        if self._interruption is not None:
            # The peer retries a call after other errors, but the ranks cannot get back in step.
            if isinstance(self._interruption, LearnerFailed):
                raise self._interruption
            raise LearnerFailed(f"The ranks cannot continue after this error: {self._interruption}")
        has_swarm_stopped = self._script is not None and self._script.has_swarm_stopped
        message = [(self._operation, self.get_state(), has_swarm_stopped, command, arguments)]
        with self._communicating():
            distributed.broadcast_object_list(message, 0, self._group)

    @contextmanager
    def _communicating(self) -> Iterator[None]:
        try:
            yield
        except RuntimeError as error:
            self._interruption = OtherRankFailed(
                f"Rank {self._rank} has lost its connection to another rank of this training job.",
                "See the output of the other ranks for the cause.",
            )
            raise self._interruption from error

    def _gather_weights(self) -> tuple[dict[str, torch.Tensor], list[torch.Tensor]]:
        """Return the shared tensors on rank 0, and a sample of each rank's parameters if replicas are checked."""
        gathered = {
            name: tensor.to("cpu", copy=True) for name, tensor in self._model.gather_tensors() if self.is_rank_zero
        }
        return gathered, self.gather_objects(self._model.sample_parameters()) if self._checks_replicas else []

    def _receive(
        self, layout: _Layout, tensors: Mapping[str, torch.Tensor] | None
    ) -> Iterator[tuple[str, torch.Tensor]]:
        """Yield the `tensors` of rank 0 on every rank, one at a time."""
        for name, shape, dtype in layout:
            tensor = torch.empty(shape, dtype=dtype, device="cpu") if tensors is None else tensors[name]
            if tensor.numel():
                with self._communicating():  # The tensor is sent as bytes, because Gloo lacks some dtypes.
                    distributed.broadcast(tensor.contiguous().view(-1).view(torch.uint8), 0, self._group)
            yield name, tensor

    def _load_personal_weights(self, layout: _Layout, tensors: Mapping[str, torch.Tensor] | None = None) -> None:
        self._model.set_personal_weights(dict(self._receive(layout, tensors)))

    def _load_weights(self, layout: _Layout, tensors: Mapping[str, torch.Tensor] | None = None) -> None:
        self._model.set_weights(self._model.shard_tensors(self._receive(layout, tensors)))
        if self._checks_replicas and self.is_rank_zero:
            self._loaded_sample = self._model.sample_parameters()

    def _prepare_training(self) -> None:
        """Give all ranks the adjustments of rank 0, because their running statistics may differ."""
        self._model.before_training()
        for tensor in self._model.by_method.adjusted_tensors():
            values = tensor.detach().cpu().clone()
            with self._communicating():
                distributed.broadcast(values.view(torch.uint8), 0, self._group)
            tensor.detach().copy_(values)

    def _transfer_state_on_this_rank(self, saves: bool, number: int) -> None:
        assert self._script is not None
        self._script.state_keeper.transfer(saves, number)
        names = self.gather_objects(self._script.state_keeper.names)
        if any(other != names[0] for other in names):
            raise ConfigError(
                "The ranks passed different objects to register_checkpoint().", "Make the same call on all ranks."
            )

    def _evaluate_on_this_rank(self) -> Any:
        assert self._evaluate is not None
        with self._model.evaluating():
            result = self._evaluate()
        if self._checks_replicas:
            self._warn_if_metrics_differ(self.gather_objects(_first_number(result)))
        return result

    def _warn_if_metrics_differ(self, values: Sequence[float | None]) -> None:
        if not self.is_rank_zero or self._has_warned_about_metrics or values[0] is None:
            return
        for rank, value in enumerate(values):
            if value is not None and not math.isclose(value, values[0], rel_tol=MAX_RELATIVE_METRIC_DIFFERENCE):
                self._has_warned_about_metrics = True
                _log.warning(
                    "`evaluate` returned %.4g on rank 0 and %.4g on rank %d, but only the result of rank 0 is reported. "
                    "Evaluate all validation data on every rank, or combine the results of the ranks.",
                    *(values[0], value, rank),
                )
                return


def _first_number(result: Any) -> float | None:
    """Return the first metric in the result of an evaluation, or `None` if there is no finite one."""
    with suppress(TypeError, ValueError, RuntimeError, SwarmError):
        value: Any = next(iter(result.values()), None) if isinstance(result, Mapping) else result
        number = float(value.detach() if isinstance(value, torch.Tensor) else value)
        return number if math.isfinite(number) else None
    return None


def _require_equal_replicas(samples: Sequence[torch.Tensor], loaded: torch.Tensor) -> None:
    """Raise LearnerFailed if a rank's parameters have moved away from those of rank 0, whose update would then leave out
    that rank's data.
    """
    tolerance = (
        MAX_RELATIVE_REPLICA_DIFFERENCE * (samples[0] - loaded).norm() if samples[0].shape == loaded.shape else 0
    )
    for rank, sample in enumerate(samples):
        if (sample - samples[0]).norm() > tolerance:
            raise LearnerFailed(
                f"Rank {rank} has trained different weights than rank 0, so the ranks do not average their gradients.",
                "Wrap the whole model in DistributedDataParallel or shard it with fully_shard, call the wrapped model, "
                f"and use the same optimizer settings on all ranks. See {MULTI_GPU_GUIDE}.",
            )


def _error_for_other_ranks(error: Exception) -> SwarmError:
    """Return the error to raise on the other ranks. The library's own errors keep their class, so that one `except`
    clause works on all ranks.
    """
    if type(error).__module__ == SwarmError.__module__ and isinstance(error, SwarmError):
        return type(error)(error.args[0], error.hint)
    return OtherRankFailed(f"The rank 0 process of this distributed training job failed: {error}")
