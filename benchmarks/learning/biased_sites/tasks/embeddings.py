"""Prediction of ratings by matrix factorization. A site trains only the embeddings that occur in its own ratings."""

from dataclasses import replace
from functools import partial
from typing import Any

import numpy as np
import pandas as pd
import torch
from torch import Tensor, nn

from benchmarks.learning.biased_sites.tasks.base import Task, encode_table
from benchmarks.learning.public_tables import read_r_dataset

FACTORS = 8
POPULAR_MOVIES = 1000


class _Factorization(nn.Module):
    """A model whose inputs are the indices of a rater and of an item, in one table of embeddings."""

    def __init__(self, raters_and_items: int) -> None:
        super().__init__()
        self.factors = nn.Embedding(raters_and_items, FACTORS)
        self.biases = nn.Embedding(raters_and_items, 1)
        nn.init.normal_(self.factors.weight, std=0.01)
        nn.init.zeros_(self.biases.weight)

    def forward(self, pairs: Tensor) -> Any:
        rater, item = self.factors(pairs).unbind(1)
        return (rater * item).sum(1, keepdim=True) + self.biases(pairs).sum(1)


def _rating_task(raters: pd.Series, items: pd.Series, ratings: pd.Series, sources: Any) -> Task:
    rater_indices = pd.factorize(raters)[0]
    item_indices = pd.factorize(items)[0] + raters.nunique()
    return Task(
        torch.tensor(np.column_stack([rater_indices, item_indices])),
        encode_table(ratings.to_frame()),
        partial(_Factorization, raters.nunique() + items.nunique()),
        sources,
        batch_size=64,
    )


def movies() -> Task:
    """Predict the ratings of the most rated movies. The sources are three cohorts of users, by their first rating."""
    rows = read_r_dataset("dslabs/movielens")
    ratings_by_movie = rows.groupby("movieId").size()
    rows = rows[rows.movieId.isin(ratings_by_movie.nlargest(POPULAR_MOVIES).index)]
    cohorts = pd.qcut(rows.groupby("userId").timestamp.transform("min"), 3, labels=False)
    task = _rating_task(rows.userId, rows.movieId, rows.rating, cohorts.to_numpy())
    return replace(task, rates={"Adam": 0.003}, batch_size=256)


def lectures() -> Task:
    """Predict how students at ETH Zurich rate their lecturers. The sources are three groups of departments."""
    rows = read_r_dataset("lme4/InstEval")
    return _rating_task(rows.s, rows.d, rows.y, rows.dept.to_numpy() % 3)
