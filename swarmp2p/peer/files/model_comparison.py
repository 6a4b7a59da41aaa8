"""The notice that one of a swarm's two models, the best and the latest, is clearly worse for this member than the other.

The member stores it with its saved models, because they are often loaded or exported after the peer has closed.
"""

from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from swarmp2p.common.home import SAVED_MODELS_FOLDER
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Digest

COMPARISON_FILE = "comparison.json"


@dataclass(frozen=True, slots=True)
class ModelComparison:
    """A member's scores of two models that clearly differ, and their hexadecimal digests."""

    metric: str
    worse: Literal["latest", "best"]
    latest: str
    best: str
    latest_score: float
    best_score: float

    def describe(self, subject: str = "this member's validation data") -> str:
        if self.worse == "best":
            finding = (
                f"the best model is clearly worse than the latest one: its {self.metric} is {self.best_score:.3g}, "
                f"against {self.latest_score:.3g}. The members chose it together, and the latest model may suit this site "
                "better"
            )
        else:
            finding = (
                f"the latest model is clearly worse than the best one: its {self.metric} is {self.latest_score:.3g}, "
                f"against {self.best_score:.3g}. Use the best model instead"
            )
        return f"On {subject}, {finding}. See docs/concepts/best-model.md#when-the-two-models-differ"


def save_comparison(home: Path, comparison: ModelComparison | None) -> None:
    """Replace a home's comparison. None means that the models do not clearly differ."""
    path = home / SAVED_MODELS_FOLDER / COMPARISON_FILE
    if comparison is None:
        path.unlink(missing_ok=True)
    else:
        save_command_state(path, asdict(comparison), flush=False)


def explain_worse_model(home: Path, latest: Digest, best: Digest, used: Digest | None = None) -> str:
    """Return the notice about these two models, or "" if there is none. With `used`, that one must be the worse."""
    try:
        stored = read_saved_command_state(home / SAVED_MODELS_FOLDER / COMPARISON_FILE)
        stored.pop("doubts_direction", None)  # A stored comparison may have this unused key.
        comparison = ModelComparison(**stored)
        is_current = (comparison.latest, comparison.best) == (latest.hex(), best.hex())
        is_concerned = used is None or any(
            used == model and comparison.worse == kind for kind, model in (("latest", latest), ("best", best))
        )
        return comparison.describe() if is_current and is_concerned else ""
    except (SwarmError, OSError, TypeError, ValueError):  # There is no such file, or a power cut has damaged it.
        return ""
