"""The conversion of a table's predictors and outcome to arrays whose columns mean the same at every site."""

from collections.abc import Iterable
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p.adapters.feature_scaler import to_numeric_table
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.scaling import FloatArray


class TableEncoder:
    """An encoder that puts the numeric columns of a table like `x` first, followed by one indicator per category."""

    def __init__(self, x: Any) -> None:
        frame = _to_frame(x)
        self._categories = {name: kind.categories for name, kind in frame.dtypes.items() if kind.name == "category"}
        self.numeric = [name for name in frame if name not in self._categories]
        self.names = self.numeric + [f"{name}_{value}" for name, values in self._categories.items() for value in values]
        widths = [1] * len(self.numeric) + [len(values) for values in self._categories.values() if len(values)]
        self.predictors = [slice(*ends) for ends in pairwise(accumulate(widths, initial=0))]
        """The encoded columns of each column of the table."""

    def encode(self, x: Any) -> FloatArray:
        """Encode rows. A missing number stays NaN, and a missing category has no indicator.

        Raises:
            ConfigError: If a column is absent, or has an unknown category or a value that is not a finite number.
        """
        frame = _to_frame(x)
        if absent := [name for name in (*self.numeric, *self._categories) if name not in frame]:
            raise ConfigError(f"`x` lacks the column {absent[0]!r}.", "Pass the columns of the training rows.")
        parts = [to_numeric_table(frame[self.numeric])]
        for index in np.flatnonzero(np.isinf(parts[0]).any(axis=0)):
            raise ConfigError(
                f"Column {self.numeric[index]} contains an infinite value.", "Use NaN for missing values."
            )
        parts += [_indicators(frame[name], values, f"Column {name}") for name, values in self._categories.items()]
        return np.concatenate(parts, axis=1, dtype=np.float64)


def encode_outcome(y: Any, classes: Iterable[Any] | None) -> tuple[list[Any], FloatArray]:
    """Return the classes, which are none for a numeric outcome, and the targets with one column per output.

    Raises:
        ConfigError: If a label is missing or unknown, or the classes are not declared.
    """
    if np.ndim(y) != 1 or (labels := pd.Series(y)).isna().any() or labels.isin([np.inf, -np.inf]).any():
        raise ConfigError("`y` must have one finite label for each row.", "Leave out the rows without a label.")
    if classes is None and labels.dtype.kind == "f":
        return [], labels.to_numpy(np.float64)[:, None]
    names = pd.Index([*(getattr(labels.dtype, "categories", ()) if classes is None else classes)])
    if len(names) < 2 or not names.is_unique:
        raise ConfigError(
            "`classes` must list at least two different classes, unless `y` has a floating-point type.",
            "Pass every label that any member may have, such as classes=[0, 1]. For regression, pass y.astype(float).",
        )
    targets = _indicators(labels, names, "`y`").astype(np.float64)
    return names.tolist(), targets[:, 1:].copy() if len(names) == 2 else targets


def _indicators(column: pd.Series, categories: pd.Index, subject: str) -> Any:
    codes = categories.get_indexer(pd.Index(column))
    if len(unknown := column[(codes < 0) & column.notna()]):
        raise ConfigError(
            f"{subject} contains the undeclared value {unknown.tolist()[0]!r:.40}.",
            "Declare the same complete list of categories or classes at every site.",
        )
    return codes[:, None] == np.arange(len(categories))


def _to_frame(x: Any) -> pd.DataFrame:
    return x if isinstance(x, pd.DataFrame) else pd.DataFrame(to_numeric_table(x), copy=False)
