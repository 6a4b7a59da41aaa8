"""Training script for every member. It reads program/ and data/, writes to results/, and has no network access."""

import numpy as np
import torch
from transformers import BertConfig, BertForSequenceClassification, Trainer, TrainingArguments

from swarmp2p import ClassificationResults, SwarmTrainerCallback, partition_indices

# YOUR DATA: replace this synthetic data with yours from data/: texts as token IDs, and their labels.
input_ids = torch.tensor(np.random.default_rng(0).integers(100, size=(2000, 8)))
labels = (input_ids[:, 0] > 49).long()

test_rows, train_rows = np.array_split(
    partition_indices(labels), [40]
)  # In a simulation, partition_indices() selects this member's samples.
train_dataset = [{"input_ids": input_ids[row], "labels": labels[row]} for row in train_rows]

# YOUR MODEL. The sandbox blocks downloads, so pass from_pretrained(…) a folder in program/ or data/.
config = BertConfig(vocab_size=100, hidden_size=32, num_hidden_layers=2, num_attention_heads=2, intermediate_size=64)
model = BertForSequenceClassification(config)


def evaluate() -> ClassificationResults:
    with torch.no_grad():
        logits = model.eval()(input_ids[test_rows].to(model.device)).logits
    return ClassificationResults(labels[test_rows], logits.softmax(dim=1), rows=test_rows)


training_args = TrainingArguments(
    "results",
    max_steps=10**9,  # The swarm decides when to stop.
    learning_rate=5e-3,
    lr_scheduler_type="constant",
    save_strategy="no",
    dataloader_pin_memory=False,
    disable_tqdm=True,
)
trainer = Trainer(model, training_args, train_dataset=train_dataset)
trainer.add_callback(SwarmTrainerCallback(trainer=trainer, evaluate=evaluate))
trainer.train()
# `model` now holds the weights that all members trained together.
