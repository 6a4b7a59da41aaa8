"""Apply the trained model to new samples: python predict.py [MODEL_FILE]. This file is not shared with partners."""

import sys

import torch
from safetensors.torch import load_file
from transformers import BertConfig, BertForSequenceClassification

weights = load_file(sys.argv[1] if sys.argv[1:] else "best_model.safetensors")

# YOUR MODEL, as in program/train.py.
config = BertConfig(vocab_size=100, hidden_size=32, num_hidden_layers=2, num_attention_heads=2, intermediate_size=64)
model = BertForSequenceClassification(config)
model.load_state_dict(weights)

input_ids = torch.tensor([[10] * 8, [90] * 8])  # YOUR TEXTS, as token IDs.
for probabilities in model.eval()(input_ids).logits.softmax(dim=1).detach().numpy():
    print(probabilities.argmax(), probabilities)
