"""Loads a Flower app, and starts its ServerApp."""

import importlib
import re
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from functools import reduce
from pathlib import Path
from typing import Any

from flwr.app import Context, RecordDict
from flwr.common.config import flatten_dict
from flwr.supercore.task_identity import TaskIdentity

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.client import RUN_ID, SERVER_NODE_ID, LocalClient, own_workflow_error
from swarmp2p.adapters.flower.grid import SwarmGrid
from swarmp2p.adapters.flower.hooks import OLD_SCRIPT_HINT, FlowerHooks
from swarmp2p.adapters.flower.rounds import StrategyRounds
from swarmp2p.adapters.flower.server_thread import ServerThread
from swarmp2p.core.untrusted_toml import parse_untrusted_toml


class FlowerRuntime:
    """The ServerApp and the ClientApp of the app in `directory`, which must be on the import path.

    Args:
        directory: The directory with the app's `pyproject.toml`.
        overrides: Values that replace those of the app's run configuration.
        node_config: This site's node configuration.
        count_members: A function that returns the current number of members.
        stack: The stack whose end removes the patches from Flower.

    Raises:
        ConfigError: If the directory holds no Flower app, or an override is not a key of its run configuration.
    """

    def __init__(
        self,
        directory: Path,
        overrides: Mapping[str, Any],
        node_config: Mapping[str, Any],
        count_members: Callable[[], int],
        stack: ExitStack,
    ) -> None:
        references, defaults = _read_pyproject(directory)
        run_config = _override_run_config(defaults, overrides)
        TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, RUN_ID, SERVER_NODE_ID
        self._context = Context(RUN_ID, SERVER_NODE_ID, dict(node_config), RecordDict(), dict(run_config))
        self.thread = ServerThread(self._run_server_app)
        self._grid = SwarmGrid(self.thread, count_members)
        FlowerHooks(self.thread, self._grid, stack).install()
        self._server_app, client_app = map(_import_object, references)
        self.client = LocalClient(client_app, run_config, node_config)

    def _run_server_app(self) -> None:
        self._server_app(self._grid, self._context)
        if self._grid.rounds is None:
            raise own_workflow_error()
        if not self._grid.rounds.has_ended:
            raise RuntimeError(
                "The ServerApp caught an error of its strategy and returned. See its output for the cause."
            )

    def start_server_app(self) -> StrategyRounds:
        """Run the ServerApp until it starts its strategy. The thread then waits for the number of rounds.

        Raises:
            ConfigError: If the ServerApp starts no strategy that a swarm can run.
        """
        rounds: StrategyRounds = self.thread.resume().value
        return rounds


def _read_pyproject(directory: Path) -> tuple[list[str], dict[str, Any]]:
    """Return the references to the ServerApp and the ClientApp, and the default run configuration."""
    try:
        app = parse_untrusted_toml((directory / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["flwr"]["app"]
        return [app["components"][name] for name in ("serverapp", "clientapp")], app.get("config", {})
    except (OSError, ValueError, KeyError):
        problem = f"{directory} has no valid pyproject.toml that names a serverapp and a clientapp."
    for path in (path for depth in range(3) for path in sorted(directory.glob("*/" * depth + "*.py"))):
        if path.is_file() and (call := re.search(rb"\b(start_server|start_simulation)\(", path.read_bytes())):
            raise ConfigError(f"{problem} {path.name} calls {call[1].decode()} instead.", OLD_SCRIPT_HINT)
    raise ConfigError(problem, "Pass the directory of a Flower app, which has the section [tool.flwr.app.components].")


def _override_run_config(defaults: dict[str, Any], overrides: Mapping[str, Any]) -> dict[str, Any]:
    try:
        defaults, overrides = flatten_dict(defaults), flatten_dict(dict(overrides))
    except ValueError as error:
        raise ConfigError(f"The run configuration is invalid: {error}", "Correct that value.") from None
    if unknown := sorted(overrides.keys() - defaults.keys()):
        raise ConfigError(
            f"The app's run configuration has no key {unknown[0]!r}.",
            f"Use the keys of [tool.flwr.app.config]: {', '.join(defaults) or 'there are none'}.",
        )
    return {**defaults, **overrides}


def _import_object(reference: str) -> Any:
    module, _, attributes = reference.partition(":")
    return reduce(getattr, attributes.split("."), importlib.import_module(module))
