"""Apply the trained model to new samples: python predict.py [MODEL_FILE]. This file is not shared with partners."""

import os
import sys
import tempfile

import numpy as np
from safetensors.numpy import load_file

os.environ.setdefault("KERAS_BACKEND", "torch")

import keras

weights = load_file(sys.argv[1] if sys.argv[1:] else "best_model.safetensors")

# YOUR MODEL, as in program/train.py. Each tensor's name starts with its position.
model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(16, "relu"), keras.layers.Dense(3, "softmax")])
model.set_weights([weights[name] for name in sorted(weights)])
# A Normalization layer ignores its new statistics until Keras itself loads them.
with tempfile.TemporaryDirectory() as folder:
    model.save_weights(f"{folder}/model.weights.h5")
    model.load_weights(f"{folder}/model.weights.h5")

x = np.eye(3, 8)  # YOUR SAMPLES, prepared as in program/train.py.
for probabilities in model.predict(x, verbose=0):
    print(probabilities.argmax(), probabilities)
