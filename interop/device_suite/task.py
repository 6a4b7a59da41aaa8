"""The model that every device trains, and the check of its difference, which uses none of swarmp2p's arithmetic."""

import numpy as np
import safetensors.numpy

INTERVAL = 2
BLOCK = 256
ELEMENTS = 7 + 1100 * 1000 + 5
DIFFERENCE_BYTES = 4 * -(-ELEMENTS // BLOCK) + ELEMENTS
TOLERANCE = 0.02
"""The allowed error, as a share of a block's largest difference. The nearest step is off by at most 1.6% of that."""


def create_model(seed):
    """Return a model of two pieces, whose difference has at least three. In its file, `zoom` precedes `bias`."""
    rng = np.random.default_rng(seed)
    return {
        "bias": 10 * rng.standard_normal(7, np.float32),
        "steps": np.array([seed], np.int64),
        "weight": 10 * rng.standard_normal((1100, 1000), np.float32),
        "zoom": 10 * rng.standard_normal(5),
    }


def is_difference_of(difference, start_file, target):
    """Return whether an encoded difference is the result of the task."""
    model = safetensors.numpy.load(start_file)
    start = np.concatenate([model[name].ravel() for name in ("bias", "weight", "zoom")], dtype=np.float64)
    expected = (target - start) * (1 - 0.5**INTERVAL)
    firsts = np.arange(0, start.size, BLOCK)
    scales = np.frombuffer(difference, "<f4", firsts.size).repeat(BLOCK)[: start.size]
    steps = np.frombuffer(difference, np.int8, offset=4 * firsts.size).astype(np.float64)
    errors = np.abs(steps * np.abs(steps) * steps * steps * scales - expected)
    return (np.maximum.reduceat(errors, firsts) <= TOLERANCE * np.maximum.reduceat(np.abs(expected), firsts)).all()
