"""The entry points that run and inspect a Flower app. They import Flower only after switching off its telemetry."""

import os
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn

from swarmp2p import params, take_part
from swarmp2p.adapters.flower.strategies import match_strategy
from swarmp2p.adapters.migration.settings import AppDescription, require_tested_version
from swarmp2p.adapters.migration.site_files import enter_project, read_node_config

if TYPE_CHECKING:
    from swarmp2p.adapters.flower.rounds import StrategyRounds

TESTED_FLOWER_VERSIONS = (1, 42), (1, 42)
STATE_DIR = "flower-state"
"""The directory in `results/` that holds the ClientApp's `context.state`."""


def run_flower_app(
    app: str | Path, *, run_config: Mapping[str, Any] | None = None, ignore_sampling: bool = False
) -> None:
    """Run a Flower app in a project's training script until the swarm stops.

    `swarmp2p new --from-flower` writes a script that calls this function.

    Args:
        app: The directory in `program/` that holds the app's `pyproject.toml`.
        run_config: Values that replace those of the app's run configuration, like Flower's `--run-config`. In a study,
            the parameters of the run replace both.
        ignore_sampling: Whether to accept a strategy that samples clients, although all members take part in each round.

    Raises:
        ConfigError: If the app needs something that a swarm cannot do, or the swarm does not aggregate as the app's
            strategy does.

    Example:
        ```python
        run_flower_app(Path(__file__).parent / "app", run_config={"learning-rate": 0.01})
        ```
    """
    app = Path(app).absolute()
    with enter_project(app) as project:
        _prepare_flower()
        from swarmp2p.adapters.flower.learner import FlowerLearner
        from swarmp2p.adapters.flower.runtime import FlowerRuntime

        runtime = FlowerRuntime(app, {**(run_config or {}), **params()}, read_node_config(project))

        def train(rounds: "StrategyRounds") -> None:
            aggregation = match_strategy(rounds.strategy, ignore_sampling=ignore_sampling)
            take_part(FlowerLearner(rounds, aggregation, runtime.client, project / "results" / STATE_DIR))

        runtime.run_server_app(train)


class _StrategyFound(BaseException):
    """A signal that ends the ServerApp once it has started its strategy. The app's error handlers do not catch it."""


def describe_flower_app(app: str, run_config: Mapping[str, Any], ignore_sampling: bool) -> AppDescription:
    """Run a ServerApp until it starts its strategy, and return the settings that a swarm needs for it.

    Raises:
        ConfigError: If a swarm cannot run the app.
    """
    sys.path.insert(0, app)
    _prepare_flower()
    from swarmp2p.adapters.flower.runtime import FlowerRuntime

    def stop(rounds: "StrategyRounds") -> NoReturn:
        raise _StrategyFound(rounds)

    try:
        FlowerRuntime(Path(app), run_config, {}).run_server_app(stop)
    except _StrategyFound as found:
        rounds: StrategyRounds = found.args[0]
    aggregation = match_strategy(rounds.strategy, ignore_sampling=ignore_sampling)
    return AppDescription(aggregation.source, aggregation.setting, rounds.planned_rounds)


def _prepare_flower() -> None:
    """Check Flower's version, and switch off its telemetry and its update check."""
    require_tested_version("flwr", "flower", *TESTED_FLOWER_VERSIONS)
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    for name in ("flwr.supercore.telemetry", "flwr_datasets.common.telemetry"):
        if name in sys.modules:  # The script has imported the module, which has read the variable already.
            vars(sys.modules[name])["FLWR_TELEMETRY_ENABLED"] = "0"
