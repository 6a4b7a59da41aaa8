"""Two real tasks with biased sites. Their data comes from Debian's packages `dataset-fashion-mnist` and `fortunes`."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import numpy as np
import torch
from torch import nn

from examples.fashion.__main__ import DATASET_DIR, load
from swarmp2p.simulation import by_label

SITES = 6
TEST_ROWS = 5000
IMAGES = 12_000
LABEL_CONCENTRATION = 0.1
FORTUNES_DIR = Path("/usr/share/games/fortunes")
TOPICS = ("computers", "songs-poems", "politics", "law", "literature", "perl")
CONTEXT, ALPHABET = 12, 96
TEST_SHARE = 0.1

type Rows = tuple[torch.Tensor, torch.Tensor]


@dataclass(frozen=True)
class Task:
    """A model, the rows of the sites and of the common test set, and the test accuracy to reach."""

    make_model: Callable[[], nn.Module]
    make_rows: Callable[[np.random.Generator], tuple[list[Rows], Rows]]
    data_dir: Path
    package: str
    """The argument with which `tools/system-packages` installs the data."""
    target: float


def make_image_model() -> nn.Module:
    return nn.Sequential(
        nn.Flatten(), nn.Linear(784, 256), nn.ReLU(), nn.Linear(256, 128), nn.ReLU(), nn.Linear(128, 10)
    )


def split_images(rng: np.random.Generator) -> tuple[list[Rows], Rows]:
    """Give each site mostly a few kinds of clothes."""
    images, labels = (each[:IMAGES] for each in load("train"))
    parts = map(torch.as_tensor, by_label(alpha=LABEL_CONCENTRATION)((images, labels), SITES, rng))
    test_images, test_labels = load("t10k")
    return [(images[rows], labels[rows]) for rows in parts], (test_images[:TEST_ROWS], test_labels[:TEST_ROWS])


def make_text_model() -> nn.Module:
    return nn.Sequential(
        nn.Embedding(ALPHABET, 24), nn.Flatten(), nn.Linear(24 * CONTEXT, 640), nn.ReLU(), nn.Linear(640, ALPHABET)
    )


def split_texts(rng: np.random.Generator) -> tuple[list[Rows], Rows]:
    """Give each site one topic's quotations, in which the model predicts the next character. Their ends are the test set."""
    sites = []
    tests = []
    for topic in TOPICS:
        codes = np.frombuffer((FORTUNES_DIR / topic).read_bytes(), np.uint8).astype(np.int64) - ord(" ")
        text = torch.from_numpy(np.where((codes >= 0) & (codes < ALPHABET), codes, ALPHABET - 1))
        end = round(len(text) * (1 - TEST_SHARE))
        windows = text[:end].unfold(0, CONTEXT + 1, 1)
        sites.append((windows[:, :-1].clone(), windows[:, -1].clone()))
        tests.append(text[end:].unfold(0, CONTEXT + 1, 1))
    test = torch.cat(tests)
    test = test[torch.from_numpy(rng.permutation(len(test))[:TEST_ROWS])]
    return sites, (test[:, :-1], test[:, -1])


TASKS = {
    "images": Task(make_image_model, split_images, DATASET_DIR, "fashion-mnist", target=0.80),
    "text": Task(make_text_model, split_texts, FORTUNES_DIR, "fortunes", target=0.35),
}
