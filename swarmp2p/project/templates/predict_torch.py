"""Apply the trained model to new samples: python predict.py [MODEL_FILE]. This file is not shared with partners."""

import sys

import torch
from safetensors.torch import load_file

weights = load_file(sys.argv[1] if sys.argv[1:] else "best_model.safetensors")

# YOUR MODEL, as in program/train.py.
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 3))
model.load_state_dict(weights)

x = torch.eye(3, 8)  # YOUR SAMPLES, prepared as in program/train.py.
for probabilities in model.eval()(x).softmax(dim=1).detach().numpy():
    print(probabilities.argmax(), probabilities)
