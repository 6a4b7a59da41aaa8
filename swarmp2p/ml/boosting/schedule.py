"""The step from one merged model to the state that the sites work on next.

A model holds a state, which all sites send alike, and the means of their `sums.*` tensors. Every site derives the next
state from the merged model alone, so its process can restart in any round.
"""

import logging
from collections.abc import Mapping
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting import linear, masked_format, missing, scaling, slots
from swarmp2p.ml.boosting.bins import choose_grid
from swarmp2p.ml.boosting.linear import Tensors
from swarmp2p.ml.boosting.model import (
    TARGET_PREFIX,
    Stage,
    grown_trees,
    is_masked_fit,
    read_count,
    read_scaling,
    read_stage,
)
from swarmp2p.ml.boosting.trees import TreeFormat, Trees

MAX_TREE_ROUNDS = 60
_MAX_ROUNDS_BEFORE_TREES = scaling.MAX_ROUNDS + linear.MAX_STEPS
MAX_ROUNDS = 2 * (_MAX_ROUNDS_BEFORE_TREES + 2) + MAX_TREE_ROUNDS
"""The number of merges within which training ends, including rounds that are repeated."""
_START_SCALE = 32
"""The divisor of the round in `fit.start`, which keeps its changes within the range of secure aggregation."""
_UNSCALED_DEVIATION = 128
"""The stand-in for a column that a masked fit has left out. Its bins then reach from 0.004 to 3,840."""
PATIENCE = 6
MIN_RELATIVE_GAIN = 1e-3
"""The part of the validation loss that further trees must remove to be kept, however large the validation sample is."""
MIN_VALIDATION_EVENTS = 30
"""The validation patients outside the largest class without which the loss cannot tell useful trees from noise."""
PROBE = 4 + np.pi / 2000
"""A number that every site sends. Secure aggregation changes it slightly, and 16-bit codecs by more than 0.001."""
SUMS = ("sums.", f"{missing.PREFIX}sums.")
FITTED = ("scaler.", TARGET_PREFIX, "linear.", "search.", missing.PREFIX, "trees.", "fit.failures")
"""The prefixes of the tensors that are cleared when a fit begins."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Schedule:
    """The settings that all sites share, as `BoostingLearner` describes them."""

    tree_format: TreeFormat
    max_trees: int
    learning_rate: float
    l2: float

    def initial_tensors(self, numeric_inputs: int, classes: int, version: int) -> Tensors:
        """Return the initial model, which says nothing about any site's rows. Earlier versions serve to read stored ones."""
        shape = self.tree_format
        counters = ("stage", "round", "probe", "log_rows", "trees.grown", "trees.kept", "trees.rounds", "trees.stale")
        model = {
            **{name: np.zeros(1) for name in counters},
            **linear.initial_tensors(shape.inputs, shape.outputs),
            "trees.grid": np.zeros((numeric_inputs, 2), np.int64),
            "trees.nodes": np.zeros((self.max_trees, shape.width), np.int32),
            "sums.slots": np.zeros((slots.SLOTS, slots.HEADER_LENGTH)),
            "sums.trees": np.zeros((slots.SLOTS if self.max_trees else 0, shape.width)),
            "sums.validation": np.zeros(2),
            "sums.importance": np.zeros(shape.inputs),
        }
        scaled = {"": numeric_inputs} if classes else {"": numeric_inputs, TARGET_PREFIX: 1}
        for prefix, columns in scaled.items():
            model |= scaling.initial_tensors(prefix, columns)
        if version == 1:
            return model
        if version > 2:
            model |= masked_format.initial_tensors(model, classes, version)
        if version > 3:
            model["sums.events"] = np.zeros(max(2, classes))
        return model | {
            **scalars({"version": version, "fit.start": 0}),
            **missing.initial_tensors(model, numeric_inputs),
            **{scaling.magnitudes_name(prefix): np.zeros((3, columns)) for prefix, columns in scaled.items()},
            "names": np.zeros(shape.inputs + classes, np.int32),
            "fit.failures": np.zeros(2),
            "fit.sites": np.zeros(slots.SITE_FILTER_LENGTH),
            "sums.sites": np.zeros(slots.SITE_FILTER_LENGTH),
        }

    def without_invalid_trees(self, merged: Tensors) -> Tensors:
        """Cut a model's trees off at the first invalid one, so that training resumes from there."""
        valid = self.tree_format.are_valid(grown_trees(merged))
        if valid.all():
            return merged
        count = int(valid.argmin())
        _log.warning("Tree %d of the model is malformed. It and all later trees are left out.", count)
        kept = min(count, read_count(merged, "trees.kept"))
        counters = {"stage": Stage.TREES, "trees.grown": count, "trees.kept": kept, "trees.stale": 0, "trees.rounds": 0}
        return cleared(merged, *SUMS) | scalars(counters)

    def next_state(self, merged: Tensors, *, may_grow_trees: bool) -> Tensors:
        """Return the next state, with zeros in place of the sums."""
        stage = read_stage(merged)
        rounds = read_count(merged, "round")
        present_rows = slots.count_rows(merged["sums.slots"])
        rows = max(present_rows, 10 ** merged["log_rows"].clip(0, 12)[0])
        is_complete = present_rows > 0.98 * rows  # An absent site gets the rest of a stage's rounds to return.
        state = cleared(merged, *SUMS) | scalars({"round": rounds + 1, "probe": PROBE, "log_rows": np.log10(rows)})
        if stage is not Stage.FINISHED:
            is_known = (merged["fit.sites"] > 0.5) | (merged["sums.sites"] > slots.MIN_SHARE)
            state["fit.sites"] = is_known.astype(np.float64)
        if stage is Stage.INITIAL:
            return cleared(state, *FITTED) | _begin(Stage.SCALING, merged)
        if stage is Stage.SCALING:
            return state | _continue_scaling(merged, is_complete=is_complete)
        if stage is Stage.LINEAR:
            state |= missing.separate_terms(linear.take_step(missing.join_terms(merged), self.l2, rows), merged)
            if not (linear.has_converged(state) and is_complete):
                if count_stage_rounds(merged) < linear.MAX_STEPS:
                    return state
                _log.warning("The linear model has not converged on all sites' rows in %d steps.", linear.MAX_STEPS)
                state["fit.failures"] = np.array([not linear.has_converged(state), not is_complete], np.float64)
            state = cleared(state, "search.", f"{missing.PREFIX}search.")
            if may_grow_trees and _count_validation_events(merged, present_rows) >= MIN_VALIDATION_EVENTS:
                return state | {"trees.grid": _choose_grid(merged)} | scalars({"stage": Stage.TREES})
        elif stage is Stage.TREES and may_grow_trees:
            return state | self._add_trees(merged, present_rows, is_complete=is_complete)
        return state | scalars({"stage": Stage.FINISHED})

    def _add_trees(self, merged: Tensors, rows: float, *, is_complete: bool) -> Tensors:
        trees = grown_trees(merged)
        kept_loss, grown_loss = merged["sums.validation"]
        has_improved = grown_loss < kept_loss * (1 - _compute_required_gain(merged, rows))
        kept = len(trees) if has_improved else read_count(merged, "trees.kept", len(trees))
        stale = 0 if has_improved else read_count(merged, "trees.stale") + int(is_complete)
        rounds = read_count(merged, "trees.rounds") + 1
        trees = np.concatenate([trees, self._receive_trees(merged)])
        stage = Stage.TREES
        is_last_round = read_count(merged, "round") >= MAX_ROUNDS - 1
        if stale > PATIENCE or rounds >= MAX_TREE_ROUNDS or len(trees) > self.max_trees or is_last_round:
            stage = Stage.FINISHED
            trees = trees[:kept]
        counters = {"trees.grown": len(trees), "trees.kept": kept, "trees.stale": stale, "trees.rounds": rounds}
        nodes = np.pad(trees, [(0, self.max_trees - len(trees)), (0, 0)])
        return {"trees.nodes": nodes} | scalars({"stage": stage, **counters})

    def _receive_trees(self, merged: Tensors) -> Trees:
        """Return the sites' valid new trees, each scaled by the learning rate and by its site's share."""
        shares, contents = slots.read_slots(merged["sums.slots"], merged["sums.trees"])
        trees = np.rint(contents)
        valid = self.tree_format.are_valid(trees) & (np.abs(contents - trees) < 1e-3).all(axis=1) & (shares < 1 + 1e-9)
        if not valid.all():
            _log.warning("Rejected %d of this round's %d trees as malformed.", (~valid).sum(), len(valid))
        trees[:, self.tree_format.splits :] *= self.learning_rate * shares[:, None]
        return np.asarray(np.rint(trees[valid & trees.any(axis=1)]), np.int32)


def count_stage_rounds(model: Tensors) -> int:
    """Return the number of rounds that the sites have spent on scaling or on the linear fit, including this model's."""
    start = {"start": model["fit.start"] * _START_SCALE}
    return read_count(model, "round") - read_count(start, "start")


def _count_validation_events(merged: Tensors, rows: float) -> float:
    """Return the expected number of validation patients outside the largest class."""
    patients = merged["sums.events"] * rows
    return float((patients.sum() - patients.max()).round(3))


def _compute_required_gain(merged: Tensors, rows: float) -> float:
    """Return the part of the validation loss that further trees must remove to be kept.

    Every round is judged on the same patients, so a small sample's loss can drift down by chance while the trees overfit.
    The summed loss is of the order of one per event. Removing one event's part of it therefore raises the validation
    log-likelihood by about 1, which is the price of a parameter in Akaike's criterion. With 40 events, that is 2.5%.
    """
    return max(MIN_RELATIVE_GAIN, 1 / max(1.0, _count_validation_events(merged, rows)))


def _choose_grid(merged: Tensors) -> NDArray[np.int64]:
    means, deviations = read_scaling(merged)
    is_unscaled = (
        (np.abs(means) < slots.MIN_SHARE)
        & (merged["scaler.exponent"] == 0)
        & (merged["scaler.square"] < slots.MIN_SHARE)
        & is_masked_fit(merged)
    )
    return choose_grid(means, np.where(is_unscaled, _UNSCALED_DEVIATION, deviations))


def _begin(stage: Stage, merged: Tensors) -> Tensors:
    return scalars({"stage": stage, "fit.start": read_count(merged, "round") / _START_SCALE})


def _continue_scaling(merged: Tensors, *, is_complete: bool) -> Tensors:
    rounds = count_stage_rounds(merged)
    units: Tensors = {}
    has_noise = False
    for prefix in ("", TARGET_PREFIX):
        if scaling.magnitudes_name(prefix) in merged:
            units |= scaling.improve_units(merged, prefix, rounds)
            has_noise |= is_masked_fit(merged) and (merged[scaling.magnitudes_name(prefix)][0] > slots.MIN_SHARE).any()
    if has_noise or ((units or not is_complete) and rounds < scaling.MAX_ROUNDS):
        return units
    # The weight of a site that only evaluates must not look like missing values.
    share = slots.read_training_sites(merged["sums.sites"])[1]
    names = [name for name in merged if name.endswith(("scaler.present", "scaler.mean", "scaler.square"))]
    return _begin(Stage.LINEAR, merged) | {name: merged[name] / share for name in names if 0 < share < 1 - 1e-5}


def cleared(model: Tensors, *prefixes: str) -> Tensors:
    """Return the model with zeros in the tensors whose names have one of the prefixes."""
    return {name: np.zeros_like(value) if name.startswith(prefixes) else value for name, value in model.items()}


def scalars(values: Mapping[str, float]) -> Tensors:
    """Return one tensor for each number."""
    return {name: np.array([value], np.float64) for name, value in values.items()}
