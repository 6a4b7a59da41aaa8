"""Prediction of the next character with a small transformer."""

import argparse
import inspect
from collections.abc import Mapping
from pydoc_data.topics import topics
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from benchmarks.learning.biased_sites.objectives import ALPHABET_SIZE
from benchmarks.learning.biased_sites.tasks.base import Task
from benchmarks.learning.public_tables import read_r_dataset

CONTEXT_CHARACTERS = 16
MAX_PASSAGES_PER_SOURCE = 2500
WIDTH = 32


class _Transformer(nn.Module):
    """A causal transformer with one layer."""

    def __init__(self) -> None:
        super().__init__()
        self.characters = nn.Embedding(ALPHABET_SIZE, WIDTH)
        self.positions = nn.Parameter(torch.randn(CONTEXT_CHARACTERS, WIDTH))
        self.layer = nn.TransformerEncoderLayer(WIDTH, 2, 2 * WIDTH, dropout=0, batch_first=True, norm_first=True)
        self.head = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, ALPHABET_SIZE))
        self._causal_mask = nn.Transformer.generate_square_subsequent_mask(CONTEXT_CHARACTERS)

    def forward(self, characters: Tensor) -> Any:
        return self.head(self.layer(self.characters(characters) + self.positions, self._causal_mask, is_causal=True))


def _cut_into_passages(text: str) -> Tensor:
    """Return passages that do not overlap. Each has the tokens of a context and of the character that follows it."""
    tokens = torch.tensor([ord(each) - ord(" ") for each in " ".join(text.split()) if " " <= each <= "~"])
    length = CONTEXT_CHARACTERS + 1
    return tokens.unfold(0, length, length)[:MAX_PASSAGES_PER_SOURCE]


def _language_task(texts: Mapping[str, str]) -> Task:
    parts = [_cut_into_passages(text) for text in texts.values()]
    passages = torch.cat(parts)
    return Task(
        passages[:, :-1],
        passages[:, 1:],
        _Transformer,
        np.repeat(list(texts), [len(part) for part in parts]),
        rates={"AdamW": 0.005},
        batch_size=8,
        schedule="cosine",
    )


def mixed_text() -> Task:
    """Model Python's language reference, the code of argparse and film titles. The first two vary with Python's version."""
    titles = read_r_dataset("dslabs/movielens").title.dropna().unique()
    return _language_task(
        {"prose": " ".join(topics.values()), "code": inspect.getsource(argparse), "titles": "; ".join(titles)}
    )


def art_catalog() -> Task:
    """Model the titles of the Tate's artworks at one source, and the descriptions of their materials at another."""
    artworks = read_r_dataset("modeldata/tate_text")
    return _language_task({name: "; ".join(artworks[name].dropna().unique()) for name in ("title", "medium")})
