"""New project folders and synthetic patient tables for the tests of `new` and `predict`."""

from pathlib import Path

import numpy as np
import pandas as pd

from swarmp2p.cli.local import new_command

BY_HOSPITAL = "--partition", "by_column;column=hospital"


def patients(task: str, count: int = 600, seed: int = 0) -> pd.DataFrame:
    """Return a table with missing values, a rare class, and a hospital that lacks classes."""
    random = np.random.default_rng(seed)
    age, ward = random.normal(60, 10, count).round(1), random.choice(["a", "b", "c"], count, p=[0.6, 0.35, 0.05])
    score = (age - 60) / 10 + (ward == "b") + random.normal(0, 0.3, count)
    outcome = {
        "binary": np.where(score > 0.5, "yes", "no"),
        "multiclass": np.array(["low", "high", "critical"])[np.digitize(score, [0.5, 2.5])],
        "regression": (5_000_000 + 1000 * score).round(1),
    }[task]
    hospital = np.where((score < 0.5) & (random.random(count) < 0.3), "East", random.choice(["North", "West"], count))
    pressure = np.where(random.random(count) < 0.2, np.nan, random.normal(130, 15, count).round())
    return pd.DataFrame({"hospital": hospital, "age": age, "pressure": pressure, "ward": ward, "outcome": outcome})


def made(folder: Path, framework: str, *more: object) -> Path:
    new_command.main([str(folder), "--for", framework, *map(str, more)], standalone_mode=False)
    return folder
