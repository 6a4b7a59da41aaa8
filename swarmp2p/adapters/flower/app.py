"""The entry points that run and inspect a Flower app. They import Flower only after switching off its telemetry."""

import importlib
import logging
import os
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from swarmp2p import ConfigError, run_learner, swarm_info
from swarmp2p import run_config as study_parameters
from swarmp2p.adapters.flower.old_imports import restore_old_imports
from swarmp2p.adapters.flower.strategies import describe_differences
from swarmp2p.adapters.migration.settings import AppDescription, require_tested_version
from swarmp2p.adapters.migration.site_files import enter_project, read_node_config

TESTED_FLOWER_VERSIONS = (1, 42), (1, 42)
STATE_DIR = "flower-state"
"""The directory in `results/` that holds the ClientApp's `context.state`."""


def run_flower_app(
    app: str | Path,
    *,
    run_config: Mapping[str, Any] | None = None,
    ignore_sampling: bool = False,
    compare_instructions: bool = False,
    local_settings: Sequence[str] = (),
) -> None:
    """Run a Flower app in a project's training script until the swarm stops.

    `swarmp2p new --from-flower` writes a script that calls this function.

    Args:
        app: The directory in `program/` that holds the app's `pyproject.toml`.
        run_config: Values that replace those of the app's run configuration, like Flower's `--run-config`. In a study,
            the parameters of the run replace both.
        ignore_sampling: Has no effect. A strategy that samples clients is always accepted, with a notice.
        compare_instructions: Whether members stop if their strategies give different training instructions. This adds
            a tensor with a hash of the instructions to the model, so it cannot change once the swarm exists.
        local_settings: The keys of the instructions that may differ between members, such as an output path.

    Raises:
        ConfigError: If the app needs something that a swarm cannot do, or the swarm does not aggregate as the app's
            strategy does.

    Example:
        ```python
        run_flower_app(Path(__file__).parent / "app", run_config={"learning-rate": 0.01})
        ```
    """
    app = Path(app).absolute()
    with enter_project(app) as project, ExitStack() as stack:
        for warning in _prepare_flower():
            logging.getLogger(__name__).warning("%s", warning)
        from swarmp2p.adapters.flower.learner import FlowerLearner
        from swarmp2p.adapters.flower.runtime import FlowerRuntime

        overrides = {**(run_config or {}), **study_parameters()}
        runtime = FlowerRuntime(app, overrides, read_node_config(project), lambda: swarm_info().members, stack)
        ignored = [local_settings] if isinstance(local_settings, str) else local_settings
        learner = FlowerLearner(runtime, project / "results" / STATE_DIR, ignored if compare_instructions else None)
        run_learner(learner)
        learner.finish()


def describe_flower_app(app: str, run_config: Mapping[str, Any]) -> AppDescription:
    """Run a ServerApp until it starts its strategy, and return the settings that a swarm needs for it.

    Raises:
        ConfigError: If a swarm cannot run the app.
    """
    sys.path.insert(0, app)
    warnings = _prepare_flower()
    from swarmp2p.adapters.flower.runtime import FlowerRuntime

    with ExitStack() as stack:
        rounds = FlowerRuntime(Path(app), run_config, read_node_config(Path(app)), lambda: 2, stack).start_server_app()
    aggregation, notes = rounds.aggregation, describe_differences(rounds.strategy)
    return AppDescription(aggregation.source, aggregation.setting, rounds.planned_rounds, notes=(*warnings, *notes))


def _prepare_flower() -> list[str]:
    """Import Flower without its telemetry and update check, and return a warning if it is newer than those tested."""
    untested = require_tested_version("flwr", "flower", *TESTED_FLOWER_VERSIONS, allow_newer=True)
    os.environ.setdefault("WANDB_MODE", "offline")  # Many apps log to Weights & Biases, which would ask for a login.
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")
    for name in ("flwr.supercore.telemetry", "flwr_datasets.common.telemetry"):
        if name in sys.modules:  # The script has imported the module, which has read the variable already.
            vars(sys.modules[name])["FLWR_TELEMETRY_ENABLED"] = "0"
    hint = "install flwr=={}.{}.*.".format(*TESTED_FLOWER_VERSIONS[1])
    try:
        restore_old_imports()
        importlib.import_module("swarmp2p.adapters.flower.runtime")
    except ImportError as error:
        if untested is None:
            raise
        raise ConfigError(f"{untested} It is incompatible: {error}.", f"Upgrade swarmp2p, or {hint}") from None
    return [] if untested is None else [f"{untested} If the app fails or its results differ from Flower's, {hint}"]
