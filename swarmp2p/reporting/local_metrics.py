"""This member's metric for each merged model. It gives a learning curve even if the members report only votes."""

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import QuotaExceeded, SwarmError

MODEL_METRICS_FILE = "metrics.json"
MAX_STORED_METRICS = 1000
_BEST_MODEL_CANDIDATES = 4
"""The number of latest models that the members' reports can still make the best one."""


def read_local_metrics(home: Path) -> dict[str, float]:
    """Return the metrics by model CID, oldest first. They are only displayed, so a damaged file counts as empty."""
    try:
        stored = read_saved_command_state(home / MODEL_METRICS_FILE)
    except (SwarmError, OSError):
        return {}
    return {model: value for model, value in stored.items() if isinstance(value, int | float) and math.isfinite(value)}


def save_local_metrics(home: Path, metrics: Mapping[str, float], best: str) -> dict[str, float]:
    """Store the metrics if the disk allows it, and return them. Beyond the limit, every second one is dropped."""
    models = [*metrics]
    step = 2 if len(models) > MAX_STORED_METRICS else 1
    wanted = {best, *models[::step], *models[-_BEST_MODEL_CANDIDATES:]}
    kept = {model: value for model, value in metrics.items() if model in wanted}
    with suppress(OSError, QuotaExceeded):
        save_command_state(home / MODEL_METRICS_FILE, kept, flush=False)
    return kept
