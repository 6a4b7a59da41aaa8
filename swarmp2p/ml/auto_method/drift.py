"""A correction of client drift, which a member applies once before each round.

A member whose trained weights x were merged into z starts the next round (z - x) / 2 away from the others, against the
pull of its data. Its training then passes through the swarm's model instead of leading away from it, and the members'
offsets cancel in the mean. This is the relaxed initialization of Y. Sun et al., "Understanding how consistency works in
federated learning via stage-wise relaxed initialization", 2023. It needs no traffic, and no hook in the optimizer.
"""

import math
from pathlib import Path

from swarmp2p.ml.auto_method.floor import find_floors
from swarmp2p.ml.auto_method.momentum import AdaptiveMomentumRule
from swarmp2p.ml.merge.apply_rules import MergedModelAdoptionRule, blend_model_files
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import memory_map_model_file
from swarmp2p.ml.update_size import TensorRole, UpdateNorms, measure_update

CORRECTED_SHARE = 0.5
MAX_RELATIVE_DRIFT = 0.1
"""The drift, relative to the model's norm, beyond which the correction fades. Training that overshoots would amplify it."""


def corrects_drift(apply_rule: MergedModelAdoptionRule, rule: Rule) -> bool:
    """Return whether members correct their drift. With sparse updates, they would undo their unsent changes."""
    return isinstance(apply_rule, AdaptiveMomentumRule) and not rule.wire.waits


def correct_drift(merged: Path, trained: Path, start: Path, out: Path) -> None:
    """Write the weights `start` with the offset of a member whose weights `trained` have led to the model `merged`."""
    own = memory_map_model_file(trained)
    model = memory_map_model_file(merged)
    norms = measure_update(own, model)
    drift = norms.get(TensorRole.TRAINED, UpdateNorms(0.0, 0.0))
    share = 0.0
    if 0 < drift.change < math.inf:
        share = CORRECTED_SHARE * min(1.0, MAX_RELATIVE_DRIFT * drift.model / drift.change) ** 3
    untrained = non_trainable_tensor_names(own.schema)
    blend_model_files(
        out,
        lambda x, y, z: y + (z - x) * share if share else y.copy(),
        trained,
        start,
        merged,
        unmixed=untrained,
        floors=find_floors(model),
    )
