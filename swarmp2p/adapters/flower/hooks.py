"""The patches through which Flower's training loops, and the app's own versions of them, reach the swarm."""

import importlib.util
import inspect
import sys
import time
import traceback
from collections.abc import Callable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any, NoReturn
from unittest.mock import patch

from flwr.server import History, Server, SimpleClientManager
from flwr.serverapp.strategy import FedAvg, Result, Strategy

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.apis import MessageApi, NumPyClientApi, call_numpy_clients
from swarmp2p.adapters.flower.client import own_workflow_error
from swarmp2p.adapters.flower.comparisons import require_no_client_comparison
from swarmp2p.adapters.flower.grid import SwarmGrid
from swarmp2p.adapters.flower.rounds import StrategyRounds, SwarmStopped
from swarmp2p.adapters.flower.server_thread import LOOP_START, ServerThread
from swarmp2p.adapters.flower.strategies import calls_inherited_method

OLD_SCRIPT_HINT = (
    "Wrap the client and the strategy in a ClientApp and a ServerApp, and keep that call under "
    '`if __name__ == "__main__":`. See docs/guides/training/migrate-from-flower.md#scripts-without-an-app.'
)
OLD_ENTRY_POINTS = (
    "flwr.server.start_server",
    "flwr.client.start_client",
    "flwr.client.start_numpy_client",
    "flwr.simulation.start_simulation",
    "flwr.simulation.run_simulation",
)


class FlowerHooks:
    """Patches that last until `stack` closes. Install them before the app imports any of the patched names."""

    def __init__(self, thread: ServerThread, grid: SwarmGrid, stack: ExitStack) -> None:
        self._thread, self._grid, self._stack = thread, grid, stack

    def install(self) -> None:
        """Patch Flower."""
        self._wrap_loops(Strategy, FedAvg, "start", {"initial_arrays", "num_rounds"})
        self._wrap_loops(Server, Server, "fit", {"num_rounds"})
        self._patch(SimpleClientManager, "wait_for", lambda *args, **kwargs: True)
        self._patch(SimpleClientManager, "sample", lambda *args, **kwargs: self._sample_clients(*args, **kwargs))
        replacements = {
            "flwr.server.server.fit_clients": partial(call_numpy_clients, "train"),
            "flwr.server.server.evaluate_clients": partial(call_numpy_clients, "evaluate"),
            "flwr.serverapp.strategy.fedavg.sample_nodes": self._sample_nodes,
            "flwr.serverapp.strategy.strategy_utils.sample_nodes": self._sample_nodes,
        }
        for target, replacement in replacements.items():
            self._stack.enter_context(patch(target, replacement))
        if "flwr.simulation" not in sys.modules and (spec := importlib.util.find_spec("flwr.simulation")):
            sys.modules[spec.name] = importlib.util.module_from_spec(spec)  # Executing it would import Ray.
        for target in OLD_ENTRY_POINTS:
            self._stack.enter_context(patch(target, partial(_refuse_old_entry_point, target), create=True))

    def _patch(self, owner: Any, name: str, replacement: Any) -> None:
        self._stack.enter_context(patch.object(owner, name, replacement))

    def _sample_nodes(self, grid: Any, min_available_nodes: int, sample_size: int) -> tuple[list[int], list[int]]:
        return self._grid.sample([*grid.get_node_ids()], sample_size), [*grid.get_node_ids()]

    def _sample_clients(
        self, manager: Any, num_clients: int, min_num_clients: Any = None, criterion: Any = None
    ) -> Any:
        eligible = [client for client in manager.clients.values() if criterion is None or criterion.select(client)]
        return self._grid.sample(eligible, num_clients)

    def _wrap_loops(self, base: type, constructed: Any, name: str, required: set[str]) -> None:
        """Wrap the loop `name` of `base`, and the override of each subclass of `constructed` that the app creates."""
        initialize = constructed.__init__

        def wrap(cls: type) -> None:
            loop = getattr(cls, name)
            if required <= inspect.signature(loop).parameters.keys():
                self._patch(cls, name, wraps(loop)(lambda *args, **kwargs: self._run_loop(loop, *args, **kwargs)))

        @wraps(initialize)
        def initialize_and_wrap(instance: Any, *args: Any, **kwargs: Any) -> None:
            initialize(instance, *args, **kwargs)
            # An override that delegates may change the initial model or the rounds first, so the innermost loop counts.
            for cls in type(instance).__mro__:
                if name in vars(cls) and cls not in wrapped and not calls_inherited_method(cls, name):
                    wrapped.add(cls)
                    wrap(cls)

        wrapped = {base}
        wrap(base)
        self._patch(constructed, "__init__", initialize_and_wrap)

    def _run_loop(self, loop: Callable[..., Any], owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Run a loop with the swarm's initial model and number of rounds, and return when the swarm has stopped."""
        call, started_at = inspect.signature(loop).bind(owner, *args, **kwargs), time.monotonic()
        call.apply_defaults()
        with ExitStack() as stack:
            rounds = self._start_rounds(owner, call.arguments, stack)
            try:
                returned = loop(*call.args, **call.kwargs)
            except SwarmStopped as stop:
                if isinstance(owner, Server):
                    returned = _find_local(stop, History), time.monotonic() - started_at
                else:
                    returned = _find_local(stop, Result)
                    returned.arrays = rounds.model
        if (last := rounds.wait_for_swarm_to_stop()) is not None:
            if isinstance(owner, Server):
                owner.parameters = last
            else:
                returned.arrays = last
        return returned

    def _start_rounds(self, owner: Any, arguments: dict[str, Any], stack: ExitStack) -> StrategyRounds:
        if self._grid.rounds is not None:
            self._thread.fail(own_workflow_error())
        try:
            api = NumPyClientApi(owner.strategy) if isinstance(owner, Server) else MessageApi(owner)
            rounds = self._grid.rounds = StrategyRounds(api, arguments["num_rounds"], self._thread)
            for checked in (owner, api.strategy) if isinstance(owner, Server) else (owner,):
                require_no_client_comparison(checked, api.AGGREGATE)
        except ConfigError as error:
            self._thread.fail(error)
        arguments["num_rounds"] = self._thread.pause(LOOP_START, rounds)
        rounds.intercept_aggregation(stack)
        if isinstance(owner, Server):
            initial = rounds.exchange_initial_model(owner._get_initial_parameters(server_round=0, timeout=None))
            stack.enter_context(patch.object(owner, "_get_initial_parameters", lambda *args, **kwargs: initial))
            evaluate = partial(rounds.evaluate_on_server, owner.strategy.evaluate)
            stack.enter_context(patch.object(owner.strategy, "evaluate", evaluate))
        else:
            arguments["initial_arrays"] = rounds.exchange_initial_model(arguments["initial_arrays"])
            if arguments.get("evaluate_fn") is not None:
                arguments["evaluate_fn"] = partial(rounds.evaluate_on_server, arguments["evaluate_fn"])
        return rounds


def _find_local(stop: BaseException, kind: type) -> Any:
    """Return the object in which an interrupted loop was collecting its results, or else an empty one."""
    values = (value for frame, _ in traceback.walk_tb(stop.__traceback__) for value in frame.f_locals.values())
    return next((value for value in values if isinstance(value, kind)), kind())


def _refuse_old_entry_point(name: str, /, *args: Any, **kwargs: Any) -> NoReturn:
    raise ConfigError(f"The app calls {name}, which a swarm cannot run.", OLD_SCRIPT_HINT)
