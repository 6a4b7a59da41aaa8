"""Predicts a machine's state with the node's latest model, without a network: `python predict.py HOME VALUE...`."""

import sys

import numpy as np
from learner import NUM_SENSORS, STATES, predict_probabilities  # type: ignore[import-not-found]

from swarmp2p import SwarmError, load_weights

if len(sys.argv) != 2 + NUM_SENSORS:
    sys.exit(f"usage: python predict.py HOME VALUE... ({NUM_SENSORS} sensor values)")
try:
    (probabilities,) = predict_probabilities(load_weights(sys.argv[1]), np.array([sys.argv[2:]], np.float32))
except (SwarmError, ValueError) as error:
    sys.exit(str(error))
print(", ".join(f"{state} {probability:.2f}" for state, probability in zip(STATES, probabilities, strict=True)))
