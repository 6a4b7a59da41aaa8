"""Regression on tables, with one hidden layer."""

from functools import partial
from typing import Any

import numpy as np
import pandas as pd
from sklearn.datasets import load_diabetes

from benchmarks.learning.biased_sites.tasks.base import Task, encode_table, make_mlp
from benchmarks.learning.public_tables import read_r_dataset


def _regression_task(features: pd.DataFrame, target: Any, sources: Any = None) -> Task:
    x = encode_table(features)
    y = encode_table(pd.DataFrame({"target": target}))
    return Task(x, y, partial(make_mlp, x.shape[1], 1), sources)


def diabetes() -> Task:
    """Predict the progression of diabetes in 442 patients. The network can memorize so few rows."""
    return _regression_task(*load_diabetes(return_X_y=True, as_frame=True))


def wages() -> Task:
    """Predict log wages. The sources are the four census regions of the United States."""
    rows = read_r_dataset("AER/CPS1988")
    return _regression_task(rows.drop(columns=["wage", "region"]), np.log(rows.wage), rows.region.to_numpy(str))


def houses() -> Task:
    """Predict log prices in Ames. The sources are four groups of neighborhoods, from the cheapest to the dearest."""
    rows = read_r_dataset("modeldata/ames")
    typical_price = rows.groupby("Neighborhood").Sale_Price.transform("median")
    features = rows.drop(columns=["Sale_Price", "Neighborhood", "Longitude", "Latitude"])
    return _regression_task(features, np.log(rows.Sale_Price), pd.qcut(typical_price, 4, labels=False).to_numpy())


def concrete() -> Task:
    """Predict the strength of concrete. The sources are mixes with fly ash, with slag but no ash, and with neither."""
    rows = read_r_dataset("modeldata/concrete")
    mixes = np.select([rows.fly_ash > 0, rows.blast_furnace_slag > 0], ["fly ash", "slag"], "plain")
    features = rows.drop(columns="compressive_strength").assign(age=np.log(rows.age))
    return _regression_task(features, rows.compressive_strength, mixes)
