"""Loads a Flower app, and runs its ServerApp with another loop in place of Flower's."""

import importlib
import time
from collections.abc import Callable, Mapping
from functools import reduce
from pathlib import Path
from typing import Any
from unittest.mock import patch

from flwr.app import Context, RecordDict
from flwr.common.config import flatten_dict
from flwr.server import Server
from flwr.serverapp.strategy import Strategy
from flwr.supercore.task_identity import TaskIdentity

from swarmp2p import ConfigError
from swarmp2p.adapters.flower.client import RUN_ID, SERVER_NODE_ID, LocalClient, SwarmGrid, refuse_own_workflow
from swarmp2p.adapters.flower.rounds import MessageApiRounds, NumPyClientRounds, StrategyRounds
from swarmp2p.adapters.flower.strategies import count_nodes_needed
from swarmp2p.core.untrusted_toml import parse_untrusted_toml


class FlowerRuntime:
    """The ServerApp and the ClientApp of the app in `directory`, which must be on the import path.

    Args:
        directory: The directory with the app's `pyproject.toml`.
        overrides: Values that replace those of the app's run configuration.
        node_config: This site's node configuration.

    Raises:
        ConfigError: If the directory holds no Flower app, or an override is not a key of its run configuration.
    """

    def __init__(self, directory: Path, overrides: Mapping[str, Any], node_config: Mapping[str, Any]) -> None:
        try:
            app = parse_untrusted_toml((directory / "pyproject.toml").read_text(encoding="utf-8"))["tool"]["flwr"][
                "app"
            ]
            references = [app["components"][name] for name in ("serverapp", "clientapp")]
        except (OSError, ValueError, KeyError):
            raise ConfigError(
                f"{directory} has no valid pyproject.toml that names a serverapp and a clientapp.",
                "Pass the directory of a Flower app, which has the section [tool.flwr.app.components].",
            ) from None
        try:
            defaults, overrides = flatten_dict(app.get("config", {})), flatten_dict(dict(overrides))
        except ValueError as error:
            raise ConfigError(f"The run configuration is invalid: {error}", "Correct that value.") from None
        if unknown := sorted(overrides.keys() - defaults.keys()):
            raise ConfigError(
                f"The app's run configuration has no key {unknown[0]!r}.",
                f"Use the keys of [tool.flwr.app.config]: {', '.join(defaults) or 'there are none'}.",
            )
        self._run_config = defaults | overrides
        TaskIdentity.task_id, TaskIdentity.run_id, TaskIdentity.node_id = 1, RUN_ID, SERVER_NODE_ID
        self._server_app, client_app = map(_import_object, references)
        self.client = LocalClient(client_app, self._run_config, node_config)

    def run_server_app(self, run_rounds: Callable[[StrategyRounds], None]) -> None:
        """Run the ServerApp, and call `run_rounds` when it starts its strategy.

        Raises:
            ConfigError: If the ServerApp does not start exactly one strategy.
        """
        grid = SwarmGrid(self.client)

        def run(rounds: StrategyRounds) -> None:
            if grid.node_count is not None:
                refuse_own_workflow()
            grid.node_count = count_nodes_needed(rounds.strategy)
            run_rounds(rounds)

        def start(*args: Any, **kwargs: Any) -> Any:
            run(rounds := MessageApiRounds(*args, **kwargs))
            return rounds.result

        def fit(server: Any, num_rounds: int, timeout: float | None) -> tuple[Any, float]:
            if type(server) is not Server:
                raise ConfigError(
                    f"The app has its own server class {type(server).__name__}, which a swarm cannot run.",
                    "Return only the strategy and the configuration from server_fn.",
                )
            started_at = time.monotonic()
            run(rounds := NumPyClientRounds(server, grid, num_rounds, timeout))
            return rounds.history, time.monotonic() - started_at

        with patch.object(Strategy, "start", start), patch.object(Server, "fit", fit):
            self._server_app(grid, Context(RUN_ID, SERVER_NODE_ID, {}, RecordDict(), dict(self._run_config)))
        if grid.node_count is None:
            refuse_own_workflow()


def _import_object(reference: str) -> Any:
    module, _, attributes = reference.partition(":")
    return reduce(getattr, attributes.split("."), importlib.import_module(module))
