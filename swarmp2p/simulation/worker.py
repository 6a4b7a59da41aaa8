"""The side of a simulation that runs in a worker process, on one GPU or on a host of a Ray cluster.

A worker holds the learners of some members, and answers pickled requests about them. It shares no files with the
simulation, which may run on another host.
"""

import pickle
import sys
import tempfile
import traceback
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from importlib import import_module
from pathlib import Path
from typing import Any

import cloudpickle

from swarmp2p.common.user_code import validate_learner
from swarmp2p.core.errors import LearnerFailed
from swarmp2p.ml.merge.tensors import WeightsWithMetadata
from swarmp2p.ml.merge.training_methods import TrainingMethod
from swarmp2p.ml.privacy.trial import Trial
from swarmp2p.ml.rng import IsolatedRng
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.simulation.members import MemberFactory, ModelEvaluator, training_method_of


@dataclass(slots=True)
class _Member:
    make: Callable[[], Learner]
    seed: int
    rng: IsolatedRng
    learner: Any = None
    trial: Trial = field(default_factory=Trial)


class Worker:
    """The learners of one worker process. Each public method is a request that `handle` dispatches."""

    def __init__(self) -> None:
        self._members: dict[int, _Member] = {}
        self._make_learner: Callable[..., Any]
        self._evaluator: ModelEvaluator
        self._files = tempfile.TemporaryDirectory(prefix="swarmp2p-", ignore_cleanup_errors=True)

    def handle(self, request: bytes) -> bytes:
        """Run a pickled request, and return a pickled pair of its result and its exception."""
        try:
            name, *arguments = pickle.loads(request)
            reply: bytes = cloudpickle.dumps((getattr(self, name)(*arguments), None))
        except Exception as error:
            return _pickle_error(error)
        return reply

    def import_modules(self, names: list[str]) -> None:
        """Import the libraries whose random number generators must be seeded before the first learner is created."""
        for name in names:
            with suppress(ImportError):
                import_module(name)

    def set_functions(self, make_learner: Callable[..., Any], evaluator: ModelEvaluator) -> None:
        """Store the user's functions, which all members of this worker share."""
        self._make_learner, self._evaluator = make_learner, evaluator

    def add_member(
        self, key: int, number: int | None, data: Any, seed: int, method: TrainingMethod | None, plan: TrainingPlan
    ) -> None:
        """Register a member with its part of the data. Its learner is created by `open_learner`."""
        factory = MemberFactory(self._make_learner, data, {}, seed, Path(self._files.name), True, method)
        self._members[key] = _Member(lambda: factory.create_learner(number, None, plan), seed, IsolatedRng(seed))

    def remove_members(self, keys: list[int]) -> None:
        """Free the learners and the data of members that the simulation no longer uses."""
        for key in keys:
            self._members.pop(key, None)

    def open_learner(self, key: int) -> TrainingMethod:
        """Create a member's learner, and return its training method."""
        member = self._members[key]
        if (torch := sys.modules.get("torch")) is not None and not torch.cuda.is_initialized():
            torch.cuda.manual_seed_all(member.seed)  # This takes effect if the learner initializes CUDA.
        with member.rng.activate(), member.trial.activate():
            member.learner = member.make()
        validate_learner(member.learner, "The value returned by `make_learner`")
        return training_method_of(member.learner)

    def close_learner(self, key: int) -> None:
        """Free a member's learner, but keep its data and its random state."""
        self._members[key].learner = None

    def call(self, key: int, function: Callable[[Learner], Any]) -> Any:
        """Apply `function` to a member's learner, with the member's random state and scratch ledgers active."""
        member = self._members[key]
        with member.rng.activate(), member.trial.activate():
            return function(member.learner)

    def get_weights(self, key: int) -> Mapping[str, Any] | bytes:
        """Return a learner's weights on the CPU, or the content of its weights file."""
        weights = self.call(key, lambda learner: learner.get_weights())
        if isinstance(weights, Path):
            return weights.read_bytes()
        if not isinstance(weights, Mapping):  # The simulation explains what is wrong with it.
            return weights  # type: ignore[no-any-return]
        on_cpu = {name: _to_cpu(value) for name, value in weights.items()}
        return weights.with_weights(on_cpu) if isinstance(weights, WeightsWithMetadata) else on_cpu

    def set_weights(self, key: int, weights: Mapping[str, Any] | bytes) -> None:
        """Load weights, or the content of a weights file, into a member's learner."""
        if not isinstance(weights, bytes):
            self.call(key, lambda learner: learner.set_weights(weights))
            return
        file = Path(self._files.name, f"{key}.safetensors")
        file.unlink(missing_ok=True)  # The learner may still have the previous file mapped into memory.
        file.write_bytes(weights)
        self.call(key, lambda learner: learner.set_weights(file))

    def run_evaluator(self, key: int) -> Any:
        """Run the simulation's global evaluator on a member's learner."""
        return self._evaluator(self._members[key].learner)


def _to_cpu(value: Any) -> Any:
    return value.detach().cpu() if hasattr(value, "detach") else value


def _pickle_error(error: Exception) -> bytes:
    """Pickle an exception with its traceback as a note, or a description of it if it cannot be unpickled."""
    note = "Raised in a worker process:\n" + "".join(traceback.format_exception(error)).rstrip()
    error.add_note(note)
    try:
        reply: bytes = cloudpickle.dumps((None, error))
        pickle.loads(reply)
    except Exception:
        reply = pickle.dumps((None, LearnerFailed(note)))
    return reply


_process_worker: Worker | None = None


def handle_in_this_process(request: bytes) -> bytes:
    """Pass a request to the one `Worker` of this process."""
    global _process_worker
    _process_worker = _process_worker or Worker()
    return _process_worker.handle(request)
