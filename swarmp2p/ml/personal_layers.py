"""The warning that a model lacks personal layers, which are the tensors that a member trains but does not share."""

from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from swarmp2p.ml.merge.tensors import read_schema

PERSONAL_MODEL_PREFIX = "swarmp2p.ditto/"
"""The prefix of the tensors of Ditto's second model. The shared model is complete without them."""
MAX_NAMED_TENSORS = 3


class MissingLayers(NamedTuple):
    """The names of the personal tensors that a model lacks, and a hint that says where they are."""

    names: Sequence[str]
    hint: str

    def describe(self, subject: str | Path) -> str:
        """Return the warning about `subject`, which is a file or a model, or "" if no tensor is missing."""
        if not self.names:
            return ""
        listed = ", ".join(sorted(self.names)[:MAX_NAMED_TENSORS])
        if len(self.names) > MAX_NAMED_TENSORS:
            listed += f" and {len(self.names) - MAX_NAMED_TENSORS} more"
        return f"{subject} is not a complete model, because it lacks the personal layers ({listed}). {self.hint}"


NO_MISSING_LAYERS = MissingLayers((), "")


def list_personal_layers(path: Path) -> tuple[str, ...]:
    """Return the names of the model's tensors in a file that `save_personal_weights` has written."""
    return tuple(name for name in read_schema(path).by_name() if not name.startswith(PERSONAL_MODEL_PREFIX))
