"""Classification of tables, images and text.

The output of frozen layers is computed once, so that pretrained models fit into an hour on two cores.
"""

import csv
from collections.abc import Callable
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.functional import avg_pool2d

import examples.fashion.__main__ as fashion
from benchmarks.learning.biased_sites.encoding import encode_columns
from benchmarks.learning.biased_sites.tasks.base import Task, make_mlp
from benchmarks.learning.public_tables import read_r_dataset

IMAGE_MODEL = "resnet18.a1_in1k"
TEXT_MODEL = "sentence-transformers/all-MiniLM-L6-v2"
INTENTS = 12
TOKENS = 12
FROZEN_TEXT_LAYERS = 4


def _tabular_task(x: Any, y: Any, sources: Any = None) -> Task:
    make_model = partial(make_mlp, x.shape[1], int(y.max()) + 1)
    return Task(torch.tensor(x, dtype=torch.float32), torch.tensor(y), make_model, sources)


def digits() -> Task:
    x, y = load_digits(return_X_y=True)
    return _tabular_task(x / 16, y)


def patients(load: Callable[[], tuple[Any, Any, Any]]) -> Task:
    x, y, sources = load()
    x = x[:, ~np.isnan(x).all(0)]
    return _tabular_task(np.nan_to_num((x - np.nanmean(x, 0)) / (np.nanstd(x, 0) + 1e-6)), y, sources)


def thumbnails() -> Task:
    """Classify the images of Fashion-MNIST at half their resolution, as rows of a table."""
    images, labels = fashion.load("t10k")
    return _tabular_task(avg_pool2d(images, 2).flatten(1).numpy(), labels.numpy())


def leaves() -> Task:
    """Recognize 32 species of plants by the measurements of a leaf."""
    rows = read_r_dataset("modeldata/leaf_id_flavia")
    task = _tabular_task(encode_columns(rows.select_dtypes("number")), pd.factorize(rows.species, sort=True)[0])
    return replace(task, rates={"Adam": 0.003})


def cnn(normalization: Callable[[int], nn.Module]) -> Task:
    def make_model() -> nn.Module:
        return nn.Sequential(
            nn.Conv2d(1, 16, 6, 4, 1), normalization(16), nn.ReLU(),
            nn.Conv2d(16, 32, 3, 2, 1), normalization(32), nn.ReLU(),
            nn.Flatten(), nn.Linear(32 * 4 * 4, 10),
        )  # fmt: skip

    return Task(*fashion.load("t10k"), make_model, batch_size=16, rounds=24)


def resnet() -> Task:
    """Fine-tune the second stage of ResNet-18 and a new head. The images are too small for its later stages."""
    import timm

    pretrained: Any = timm.create_model(IMAGE_MODEL, pretrained=True).eval()
    frozen = nn.Sequential(pretrained.conv1, pretrained.bn1, pretrained.act1, pretrained.maxpool, pretrained.layer1)
    x, y = (each[:4000] for each in fashion.load("t10k"))
    with torch.no_grad():
        features = torch.cat([frozen(batch.expand(-1, 3, -1, -1)) for batch in torch.split(x, 100)])

    def make_model() -> nn.Module:
        return nn.Sequential(
            deepcopy(pretrained.layer2), nn.AdaptiveAvgPool2d(1), nn.Flatten(), nn.Linear(128, 10)
        ).train()

    return Task(features, y, make_model, batch_size=8, rounds=9)


def whole_resnet() -> Task:
    """Fine-tune every layer of ResNet-18 until the learning rate has fallen to zero."""
    import timm

    pretrained: Any = timm.create_model(IMAGE_MODEL, pretrained=True, in_chans=1)

    def make_model() -> nn.Module:
        model: nn.Module = deepcopy(pretrained)
        model.fc = nn.Linear(pretrained.num_features, 10)
        return model

    return Task(*fashion.load("t10k"), make_model, rates={"momentum": 0.03}, rounds=12, schedule="cosine")


class _TextClassifier(nn.Module):
    """The last layers of a text encoder and a new head. The inputs are hidden states, with zeros as padding."""

    def __init__(self, layers: nn.ModuleList, width: int) -> None:
        super().__init__()
        self.layers = layers
        self.head = nn.Linear(width, INTENTS)

    def forward(self, hidden: Tensor) -> Any:
        mask = torch.where(hidden.any(2), 0.0, -1e9)[:, None, None]
        for layer in self.layers:
            hidden = layer(hidden, mask)
        return self.head(hidden[:, 0])


def lora(banking77: Path) -> Task:
    from peft import LoraConfig, inject_adapter_in_model
    from transformers import AutoModel, AutoTokenizer

    with (banking77 / "train.csv").open(encoding="utf-8", newline="") as file:
        rows = list(csv.DictReader(file))
    intents = list(np.random.default_rng(0).permutation(sorted({row["category"] for row in rows}))[:INTENTS])
    rows = [row for row in rows if row["category"] in intents]
    tokens = AutoTokenizer.from_pretrained(TEXT_MODEL)(
        [row["text"] for row in rows], padding=True, truncation=True, max_length=TOKENS, return_tensors="pt"
    )
    bert = AutoModel.from_pretrained(TEXT_MODEL)
    last_layers = bert.encoder.layer[FROZEN_TEXT_LAYERS:]
    del bert.encoder.layer[FROZEN_TEXT_LAYERS:]
    with torch.no_grad():
        hidden = bert(**tokens).last_hidden_state * tokens["attention_mask"][..., None]

    def make_model() -> nn.Module:
        model = _TextClassifier(deepcopy(last_layers), hidden.shape[2])
        inject_adapter_in_model(LoraConfig(r=8, lora_alpha=16, target_modules=["query", "value"]), model)
        model.head.requires_grad_()
        return model.train()

    labels = torch.tensor([intents.index(row["category"]) for row in rows])
    return Task(hidden, labels, make_model, rates={"AdamW": 0.002}, batch_size=4, rounds=9, schedule="linear")
