"""The rule that scoring never changes a learner's model.

An evaluation in training mode, which a detector needs for its loss, adapts running statistics to the validation data.
Those would reach the other members with the next update, and leave each site with another final model. A caller that has
the scored model in a file loads it again. Any other caller scores inside `preserving_weights`.
"""

import copy
from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from swarmp2p.ml.merge.method_tensors import is_method_tensor
from swarmp2p.ml.merge.weights_description import WeightsWithMetadata
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.peer.training.shared_weights import checksum_tensors


def may_have_changed_weights(learner: Any, returned: object) -> bool:
    """Return whether a learner whose `evaluate` has returned `returned` must load the scored model again."""
    return returned is not None and _has_plain_weights(LearnerCapabilities(learner))


@contextmanager
def preserving_weights(learner: Any) -> Iterator[None]:
    """Undo the block's changes to the learner's untrained tensors, or to all its tensors unless it lists those."""
    capabilities = LearnerCapabilities(learner)
    names = capabilities.untrained() if capabilities.untrained else None
    # A training script hands over its weights only as an update. Its own loop preserves them.
    if capabilities.is_subprocess or not _has_plain_weights(capabilities) or _lists_no_weights(names):
        yield
        return
    saved = capabilities.read_weights(lambda weights: copy.deepcopy(_select(weights, names)))
    yield
    checksums = capabilities.read_weights(lambda weights: checksum_tensors(_select(weights, names)))
    if checksums != checksum_tensors(saved):
        weights = WeightsWithMetadata(learner.get_weights())
        weights.update(saved)
        learner.set_weights(weights)


def _lists_no_weights(names: Collection[str] | None) -> bool:
    return names is not None and all(map(is_method_tensor, names))


def _has_plain_weights(capabilities: LearnerCapabilities) -> bool:
    """Return whether loading a model has no other effect. A statistical analysis, for example, takes its next step."""
    return not (capabilities.shares_statistics or capabilities.has_stateful_evaluation)


def _select(weights: Mapping[str, Any] | Path, names: Collection[str] | None) -> dict[str, Any]:
    if not isinstance(weights, Mapping):
        return {}
    return {
        name: tensor
        for name, tensor in weights.items()
        if (names is None or name in names) and not is_method_tensor(name)
    }
