"""A ridge-penalized linear model, fitted across sites by L-BFGS with one step per round.

Each site reports its loss and gradient at several step sizes, including 0. The line search thus takes no extra round,
and compares the same sites even if one has dropped out. Newton's method would need fewer rounds, but a Hessian is too
large for a wide table, and its row for a rare category is one patient's record.

No tensor changes by more than 8 in a round, which is the default range of secure aggregation.
"""

from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.ml.boosting.losses import Loss
from swarmp2p.ml.disclosure.sums import PatientGroup, PatientSum, combine, stack
from swarmp2p.ml.tabular.scaling import FloatArray

Tensors: TypeAlias = dict[str, NDArray[Any]]

COEFFICIENTS_TENSOR = "linear.coefficients"
"""The intercepts in the first row, and then one row for each standardized input."""
STEP_SIZES = np.array([0, 1 / 64, 1 / 8, 1 / 2, 1, 2, 4])
MAX_STEPS = 60
LOSS_TOLERANCE = 1e-6
"""The decrease of the mean loss below which a step counts as stalled."""
_STALLED_STEPS_AT_CONVERGENCE = 2
_SUM_SCALE = 1 / 8
_MAX_VALUE = 3.99


def initial_tensors(inputs: int, outputs: int) -> Tensors:
    """Return the tensors of an unfitted model."""
    shape = (1 + inputs, outputs)
    memory = 30 if inputs * outputs < 1000 else 8
    return {
        COEFFICIENTS_TENSOR: np.zeros(shape),
        "search.direction": np.zeros(shape),
        "search.history": np.zeros((memory, 2, *shape)),
        "search.stalled": np.zeros(1),
        "sums.losses": np.zeros(len(STEP_SIZES)),
        "sums.gradients": np.zeros((len(STEP_SIZES), *shape)),
        "sums.curvature": np.zeros((2, *shape)),
    }


def local_sums(
    model: Tensors, group: PatientGroup, design: FloatArray, targets: FloatArray, loss: Loss
) -> dict[str, PatientSum]:
    """Return a site's means along the search direction. The first column of `design` is all ones."""
    start = design @ model[COEFFICIENTS_TENSOR]
    change = design @ model["search.direction"]
    losses = np.array([loss.mean(start + size * change, targets) for size in STEP_SIZES])
    errors = np.concatenate([(loss.predict(start + size * change) - targets).T for size in STEP_SIZES])
    gradients = group.sum_products(errors.T, design)
    curvature = loss.curvature(loss.predict(start))
    squares = np.column_stack([np.einsum("ij,ij,i->j", design, design, column) for column in curvature.T])
    sums = {
        "sums.losses": group.summarize((losses - losses[0]) * len(design)),
        "sums.gradients": combine(lambda x: x.reshape(len(STEP_SIZES), loss.outputs, -1).transpose(0, 2, 1), gradients),
        "sums.curvature": stack([group.sum_products(design, curvature), group.summarize(squares)]),
    }

    def scale(total: FloatArray) -> FloatArray:
        return np.clip(_SUM_SCALE * total / len(design), -_MAX_VALUE, _MAX_VALUE)

    return {name: combine(scale, total) for name, total in sums.items()}


def take_step(merged: Tensors, l2: float, rows: float) -> Tensors:
    """Move to the best point that the sites have tried, and choose the next direction."""
    start = merged[COEFFICIENTS_TENSOR]
    penalty = np.full_like(start, l2 / rows)
    penalty[0] = 0
    points = start + STEP_SIZES[:, None, None] * merged["search.direction"]
    losses = merged["sums.losses"] / _SUM_SCALE + (penalty * points**2).sum(axis=(1, 2)) / 2
    gradients = merged["sums.gradients"] / _SUM_SCALE + penalty * points
    best = int(losses.round(12).argmin())  # Machines that round differently must choose the same point.
    history = merged["search.history"]
    tried = best or 1  # Even a failed step shows the curvature.
    pair = np.stack([points[tried] - start, gradients[tried] - gradients[0]])
    if np.vdot(*pair) > 1e-14:
        history = np.concatenate([[pair / np.abs(pair).max()], history[:-1]])
    direction = -_apply_inverse_hessian(gradients[best], history, merged["sums.curvature"] / _SUM_SCALE, l2, rows)
    expected_gain = -np.vdot(gradients[best], direction) / 2  # It is large again when an absent site returns.
    is_stalled = losses[0] - losses[best] < LOSS_TOLERANCE and expected_gain < 20 * LOSS_TOLERANCE
    return {
        COEFFICIENTS_TENSOR: points[best],
        "search.direction": direction / max(1, np.abs(direction).max()),
        "search.history": history,
        "search.stalled": np.minimum(merged["search.stalled"].round() + 1, _STALLED_STEPS_AT_CONVERGENCE) * is_stalled,
    }


def has_converged(model: Tensors) -> bool:
    """Return whether the latest steps have not lowered the loss."""
    return bool(model["search.stalled"][0] >= _STALLED_STEPS_AT_CONVERGENCE)


def _apply_inverse_hessian(
    gradient: FloatArray, history: FloatArray, curvature: FloatArray, l2: float, rows: float
) -> FloatArray:
    """Run the two-loop recursion of L-BFGS, starting from the Hessian's diagonal for centered inputs."""
    total = np.maximum(curvature[0, 0], 1e-6)
    centers = curvature[0, 1:] / total
    diagonal = np.maximum(curvature[1, 1:] - total * centers**2, 0) + l2 / rows
    if len(diagonal) > rows / 2:  # Unequal factors would lead out of the rows' span, where only the penalty pulls back.
        diagonal = np.full_like(diagonal, diagonal.mean() * len(diagonal) / rows)

    def precondition(vector: FloatArray) -> FloatArray:
        slopes = (vector[1:] - centers * vector[0]) / diagonal
        return np.vstack([vector[0] / total - (centers * slopes).sum(axis=0), slopes])

    pairs = [(step, change, product) for step, change in history if (product := np.vdot(step, change)) > 1e-9]
    factors = []
    for step, change, product in pairs:
        factors.append(np.vdot(step, gradient) / product)
        gradient = gradient - factors[-1] * change
    result = precondition(gradient)
    for step, change, product in reversed(pairs):
        result += (factors.pop() - np.vdot(change, result) / product) * step
    return result
