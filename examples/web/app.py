"""A Flask app that predicts a machine's state with the latest model in a home directory, and never opens a peer.

Train in one separate process, such as `examples/node/run`. Set `SWARMP2P_HOME` to its home directory, and start any
number of workers with `gunicorn --workers 4 examples.web.app:app`, or use `flask --app examples.web.app run --debug`.
"""

import os
import time
from functools import lru_cache
from typing import Any

import numpy as np
from flask import Flask, request

from examples.node.learner import SENSORS, STATES, predict_probabilities, require_plausible
from swarmp2p import ContentUnavailable, load_weights

HOME = os.path.abspath(os.environ.get("SWARMP2P_HOME", "home"))
REFRESH_SECONDS = float(os.environ.get("REFRESH_SECONDS", "5"))
"""The longest time for which a worker uses a model before it reads the latest one again."""

app = Flask(__name__)


@lru_cache(maxsize=1)
def load_model(period: float) -> dict[str, Any]:
    """Read the latest model once for each value of `period`. This needs no thread, so it also works after a fork."""
    return load_weights(HOME)


@app.get("/predict")
def predict() -> tuple[dict[str, Any], int]:
    """Return the probability of each state for a query with a value for each sensor, such as `?temperature=62.5&…`."""
    try:
        model = load_model(time.monotonic() // REFRESH_SECONDS)
        reading = np.array([float(request.args[sensor]) for sensor in SENSORS])
        require_plausible(model, reading)
    except ContentUnavailable:
        return {"error": "The swarm has not merged a model yet."}, 503
    except ValueError as error:
        return {"error": str(error)}, 422
    (probabilities,) = predict_probabilities(model, reading[np.newaxis])
    return {"probabilities": dict(zip(STATES, probabilities.tolist(), strict=True)), "worker": os.getpid()}, 200
