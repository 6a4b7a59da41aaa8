"""Predicts a machine's state with the node's latest model, without a network: `python predict.py HOME VALUE...`."""

import sys

import numpy as np
from learner import SENSORS, STATES, predict_probabilities, require_plausible  # type: ignore[import-not-found]
from safetensors import SafetensorError
from safetensors.numpy import load_file

import swarmp2p

if len(sys.argv) != 2 + len(SENSORS):
    sys.exit(f"usage: python predict.py HOME {' '.join(SENSORS).upper()}")
try:
    # A light device's small installation can read only the exported file.
    model = load_file(sys.argv[1]) if sys.argv[1].endswith(".safetensors") else swarmp2p.load_weights(sys.argv[1])
    reading = np.array(sys.argv[2:], np.float64)
    require_plausible(model, reading)
except (swarmp2p.SwarmError, SafetensorError, OSError, ValueError) as error:
    sys.exit(str(error))
(probabilities,) = predict_probabilities(model, reading[np.newaxis])
# A model from before you appended a state has no probability for it.
states = STATES[: len(probabilities)]
if len(states) < len(probabilities):
    sys.exit(f"The model has {len(probabilities)} states, but learner.py names only {len(STATES)}. Update learner.py.")
print(", ".join(f"{state} {probability:.2f}" for state, probability in zip(states, probabilities, strict=True)))
