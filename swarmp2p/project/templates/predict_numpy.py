"""Apply the trained model to new samples: python predict.py [MODEL_FILE]. This file is not shared with partners."""

import sys

import numpy as np
from safetensors.numpy import load_file

weights = load_file(sys.argv[1] if sys.argv[1:] else "best_model.safetensors")

x = np.eye(3, 8)  # YOUR SAMPLES, prepared as in program/train.py.
exp_logits = np.exp(x @ weights["weight"] + weights["bias"])
for probabilities in exp_logits / exp_logits.sum(axis=1, keepdims=True):
    print(probabilities.argmax(), probabilities)
