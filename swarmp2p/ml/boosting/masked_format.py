"""The form in which a masked fit passes through secure aggregation, which clips large changes and caps the weights.

`unpack` turns a merged model into the one that a plain mean, weighted by rows, would have given. Large integers travel
as two digits. A tree is in its site's slot, where all others have zeros, so the total shows it.
"""

import numpy as np

from swarmp2p.ml.boosting import missing, slots
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.model import Stage, is_masked_fit, read_stage
from swarmp2p.ml.boosting.roll_call import ENTRY_LENGTH, RollCall
from swarmp2p.ml.disclosure.exposure import ROLL_TENSOR
from swarmp2p.ml.disclosure.group_counts import FIRST_CLASS

MAX_COUNT = 2**19
"""The bound on a count, which keeps its changes within the range of secure aggregation for integers."""
MAX_VALUE = 3.9
"""The bound on a sum, which keeps its changes within the default range of secure aggregation."""
_INTEGER_BASE = 2**19
_TREE_BASE = 2**16
_UNIT = 2.0**-14
_INTEGERS = ("trees.nodes", "trees.grid")
_UNITS = {
    **dict.fromkeys(("trees.grown", "trees.kept", "trees.rounds", "trees.stale", "fit.min_sites"), _UNIT),
    **dict.fromkeys(("sums.validation", "sums.importance"), 1 / 16),
}
_MEANS = {
    Stage.SCALING: ("scaler.present", "scaler.mean", "scaler.square"),
    Stage.LINEAR: ("sums.losses", "sums.gradients", "sums.curvature", "sums.events"),
    Stage.TREES: ("sums.validation", "sums.events"),
    Stage.FINISHED: ("sums.importance",),
}


def initial_tensors(model: Tensors, classes: int, version: int) -> Tensors:
    """Return the tensors that versions from 3 on add to `model` for masks. Without masks, they stay zero."""
    groups = (FIRST_CLASS + classes, len(model["sums.importance"]) + 1)
    # The totals of the counts stay in the model, so that a restarted site asks the same question.
    totals = {
        "fit.measured": np.zeros(len(model["scaler.present"]), np.int32),
        "fit.sites_with_rows": np.zeros(1, np.int32),
    }
    return {
        **(totals if version > 3 else {}),
        **{f"{name}.high": np.zeros_like(model[name]) for name in (*_INTEGERS, "sums.trees")},
        **{name: np.zeros(1) for name in ("fit.check", "fit.min_sites", "sums.scale", "sums.has_rows")},
        **{name: np.zeros(slots.SLOTS) for name in ("fit.slots", "fit.summed")},
        "sums.measured": np.zeros_like(model["scaler.present"]),
        "fit.groups": np.zeros(groups, np.float32),
        "sums.groups": np.zeros((2, *groups), np.float32),
        ROLL_TENSOR: np.zeros((slots.SLOTS, ENTRY_LENGTH)),
    }


def list_means(model: Tensors) -> list[str]:
    """Return the names of the tensors that hold means over the sites' rows in the model's stage."""
    return [name for name in model if name.endswith(_MEANS.get(read_stage(model), ()))]


def pack(update: Tensors) -> Tensors:
    """Return a site's update as it is masked."""
    packed = update | {name: update[name] * unit for name, unit in _UNITS.items()}
    for name in _INTEGERS:
        high, packed[name] = np.divmod(update[name], _INTEGER_BASE)
        packed[f"{name}.high"] = high.clip(-_INTEGER_BASE, _INTEGER_BASE)
    packed["sums.trees.high"], packed["sums.trees"] = _UNIT * np.array(np.divmod(update["sums.trees"], _TREE_BASE))
    for name in ("sums.curvature", f"{missing.PREFIX}sums.curvature"):
        # Weighted squares would tell a column's rare value from its two others, and help to separate whole rows.
        packed[name] = update[name] * np.array([1, 0])[:, None, None]
    return packed


def unpack(merged: Tensors) -> Tensors:
    """Undo `pack` for a merged model. A model that was trained without masks is returned as it is."""
    if not is_masked_fit(merged):
        return merged
    model = merged | {name: merged[name] / unit for name, unit in _UNITS.items()}
    for name in _INTEGERS:
        model[name] = merged[name] + _INTEGER_BASE * merged[f"{name}.high"]
    if (scale := merged["sums.scale"][0]) > slots.MIN_SHARE:
        model |= {name: model[name] / scale for name in list_means(model)}
    roll = RollCall.read(merged)
    rows = roll.rows * roll.is_training
    shares = rows[:, None] / max(1, rows.sum())
    model["sums.slots"] = np.zeros_like(merged["sums.slots"])
    model["sums.slots"][:, :2] = shares * np.column_stack([np.ones(len(rows)), np.log10(roll.rows)])
    if len(merged["sums.trees"]):  # Trees are sent only with equal weights.
        factor = np.count_nonzero(roll.shares) / _UNIT
        high, low = (np.rint(factor * merged[name]) for name in ("sums.trees.high", "sums.trees"))
        model["sums.trees"] = shares * (low + _TREE_BASE * high)
    return model | _estimate_squares(model)


def _estimate_squares(model: Tensors) -> Tensors:
    """Replace the weighted squares, which only speed up the search. An indicator is its own square."""
    sums = model["sums.curvature"][0]
    squares = sums.copy()
    numeric = slice(1, 1 + len(model["scaler.present"]))
    squares[numeric] = sums[0] * model["scaler.present"][:, None] + sums[numeric] ** 2 / np.maximum(sums[0], 1e-7)
    gaps = f"{missing.PREFIX}sums.curvature"
    return {"sums.curvature": np.stack([sums, squares]), gaps: model[gaps][[0, 0]]}
