"""Simulated members whose learners live in worker processes (see `worker`).

Only the learners are remote. Encoding, validation and aggregation stay in the simulation's process, so the aggregated
models are the same as without workers.
"""

import itertools
import pickle
import sys
import threading
import weakref
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import partial
from operator import methodcaller
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import cloudpickle

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.update_rows import RowReport
from swarmp2p.ml.merge.training_methods import TrainingMethod
from swarmp2p.peer.learner import Learner, has_finished_training
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TrainingPlan
from swarmp2p.peer.training.model_ownership import LocalStateOwners
from swarmp2p.simulation.data import select_rows
from swarmp2p.simulation.members import MemberFactory, ModelEvaluator, SimulatedMember
from swarmp2p.simulation.partitions import RowIndices


class WorkerConnection:
    """The connection to one worker.

    Args:
        send: A function that passes a request to the worker's `handle` method and returns the reply.
    """

    def __init__(self, send: Callable[[bytes], bytes]) -> None:
        self._send = send
        self.turn = threading.RLock()
        """The lock that a member holds for its whole turn, because the worker's learners may share one model."""
        self.unused_members: list[int] = []

    def request(self, name: str, *arguments: Any) -> Any:
        """Call a method of the `Worker`, and return its result or raise its exception."""
        try:
            request = cloudpickle.dumps((name, *arguments))
        except (pickle.PicklingError, TypeError) as error:
            raise ConfigError(
                f"Cannot send the learners or their data to a worker process: {error}.",
                "Create open files, locks and connections inside `make_learner`, not in `data` or in global variables.",
            ) from None
        result, failure = pickle.loads(self._send(request))
        if failure is not None:
            raise failure
        return result


class RemoteLearner:
    """A learner that forwards its calls to a member's learner in a worker."""

    def __init__(self, worker: WorkerConnection, key: int, weights_file: Path) -> None:
        self._worker, self._key, self._weights_file = worker, key, weights_file
        self.method: TrainingMethod = worker.request("open_learner", key)

    def _call(self, function: Callable[[Learner], Any]) -> Any:
        return self._worker.request("call", self._key, function)

    def train(self, interval: int) -> None:
        """Train for `interval` batches."""
        self._call(methodcaller("train", interval))

    def evaluate(self) -> Any:
        """Return the learner's metrics."""
        return self._call(methodcaller("evaluate"))

    def get_weights(self) -> Any:
        """Return the learner's weights, as arrays or as a local copy of its file."""
        weights = self._worker.request("get_weights", self._key)
        if not isinstance(weights, bytes):
            return weights
        self._weights_file.unlink(missing_ok=True)
        self._weights_file.write_bytes(weights)
        return self._weights_file

    def set_weights(self, weights: Mapping[str, Any] | Path) -> None:
        """Load weights into the learner."""
        self._worker.request("set_weights", self._key, weights.read_bytes() if isinstance(weights, Path) else weights)

    def weight(self) -> Any:
        """Return the weight that the learner declares for its updates, or None."""
        return self._call(lambda learner: LearnerCapabilities(learner).read_weight())

    def finished(self) -> bool:
        """Return whether the learner has finished training."""
        return bool(self._call(has_finished_training))

    def report_rows(self) -> RowReport | None:
        """Return the rows behind the learner's next update, if it needs a minimum."""
        report: RowReport | None = self._call(lambda learner: LearnerCapabilities(learner).read_row_report())
        return report

    def default_terms(self, members: int, may_mask: bool) -> Any:
        """Return the settings that the learner asks for in a new swarm."""
        return self._call(
            lambda learner: terms(members, may_mask) if (terms := LearnerCapabilities(learner).default_terms) else {}
        )

    def use_training_plan(self, plan: TrainingPlan) -> None:
        """Pass on another plan than that with which the worker has created the learner."""
        self._call(lambda learner: use(plan) if (use := LearnerCapabilities(learner).use_training_plan) else None)

    def untrained(self) -> Any:
        """Return the names of the tensors that the learner does not train, or None."""
        return self._call(lambda learner: names() if (names := LearnerCapabilities(learner).untrained) else None)

    def save_personal_weights(self, path: Path) -> bool:
        """Write a local copy of the learner's personal weights, and return whether there are any."""
        if content := self._call(_read_personal_weights):
            path.write_bytes(content)
        return bool(content)

    def run_evaluator(self) -> Any:
        """Run the simulation's global evaluator on the learner."""
        return self._worker.request("run_evaluator", self._key)


def _read_personal_weights(learner: Learner) -> bytes:
    save = LearnerCapabilities(learner).save_personal_weights
    with TemporaryDirectory(prefix="swarmp2p-") as folder:
        path = Path(folder) / "personal.safetensors"
        return path.read_bytes() if save is not None and save(path) else b""


_owners_by_swarm: defaultdict[int, LocalStateOwners] = defaultdict(LocalStateOwners)
"""In a worker, the owners of its learners' objects."""


def _call_with_workers_owners(
    swarm: int, function: Callable[[LocalStateOwners, Learner], Any], learner: Learner
) -> Any:
    return function(_owners_by_swarm[swarm], learner)


class _RemoteMember(SimulatedMember):
    _keys = itertools.count()

    def __init__(self, worker: WorkerConnection, description: Callable[[], Sequence[Any]], **options: Any) -> None:
        key, weights_file = next(self._keys), options["folder"] / "received.safetensors"
        super().__init__(make=lambda: RemoteLearner(worker, key, weights_file), **options)
        self._worker, self._key = worker, key
        self._description: Callable[[], Sequence[Any]] | None = description
        # A finalizer can run in any thread at any time, so it leaves the request to the next member's turn.
        weakref.finalize(self, worker.unused_members.append, key)

    @contextmanager
    def learner(self, *, is_needed_again: bool = False) -> Iterator[Learner]:
        worker = self._worker
        with worker.turn:
            if self._description is not None:
                worker.request("remove_members", [worker.unused_members.pop() for _ in [*worker.unused_members]])
                worker.request("add_member", self._key, *self._description())
                self._description = None
            if self._learner is None:
                self._learner = self._make()
                self._pass_on_later_plan()
            yield self._learner
            if not (self._keep or is_needed_again):
                self._learner = self._weights_kind = None
                worker.request("close_learner", self._key)

    def _call_with_owners(self, learner: Learner, function: Callable[[LocalStateOwners, Learner], Any]) -> Any:
        return self._worker.request(
            "call", self._key, partial(_call_with_workers_owners, id(self.state_owners), function)
        )


@dataclass(frozen=True, slots=True)
class RemoteMemberFactory(MemberFactory):
    """A `MemberFactory` that assigns the members to workers in turn, and sends each worker only its members' data."""

    workers: Sequence[WorkerConnection] = field(kw_only=True)
    is_remote = True

    def send_functions(self, evaluator: ModelEvaluator | None) -> ModelEvaluator | None:
        """Send `make_learner` and the global evaluator to all workers, and return an evaluator for remote learners."""

        def prepare(worker: WorkerConnection) -> None:
            worker.request("import_modules", ["torch"] if "torch" in sys.modules else [])
            worker.request("set_functions", self.make_learner, evaluator)

        threads = ThreadPoolExecutor(len(self.workers))  # Each worker needs seconds for its imports.
        try:
            list(threads.map(prepare, self.workers))
        finally:
            threads.shutdown(wait=False)
        return evaluator and RemoteLearner.run_evaluator

    def create_member(self, number: int | None, rows: RowIndices | None, **options: Any) -> SimulatedMember:
        """Create a member whose learner lives in a worker."""

        def describe() -> Sequence[Any]:
            data = self.data if rows is None else select_rows(self.data, rows)
            return number, data, options["seed"], self.method, self.plan_training(number)

        return _RemoteMember(self.workers[(number or 0) % len(self.workers)], describe, warn=self.warn, **options)
