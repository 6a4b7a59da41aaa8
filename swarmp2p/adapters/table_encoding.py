"""The conversion of a table's predictors and outcome to arrays whose columns mean the same at every site."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import accumulate, pairwise
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p.adapters.feature_scaler import to_numeric_table
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.disclosure.training_rows import TrainingTable
from swarmp2p.ml.tabular.scaling import FloatArray
from swarmp2p.tables.patient_split import number_patients

_COLUMNS_HINT = "Pass the columns of the training rows."


class TableEncoder:
    """An encoder that puts a table's numeric columns first, followed by one indicator per category."""

    def __init__(self, numeric: Iterable[Any], categories: Mapping[Any, Iterable[Any]]) -> None:
        self.numeric = [*numeric]
        self.categories = {name: pd.Index([*values], tupleize_cols=False) for name, values in categories.items()}
        self.names = self.numeric + [f"{name}_{value}" for name, values in self.categories.items() for value in values]
        widths = [1] * len(self.numeric) + [len(values) for values in self.categories.values() if len(values)]
        self.predictors = [slice(*ends) for ends in pairwise(accumulate(widths, initial=0))]
        """The encoded columns of each column of the table."""

    @classmethod
    def from_table(cls, x: Any) -> "TableEncoder":
        """Return the encoder for tables like `x`."""
        frame = _to_frame(x)
        categories = {name: kind.categories for name, kind in frame.dtypes.items() if kind.name == "category"}
        return cls([name for name in frame if name not in categories], categories)

    @classmethod
    def from_names(cls, numeric: Sequence[Any], indicators: Sequence[str], x: Any) -> "TableEncoder":
        """Return an encoder with these `names`. The columns of `x` show where a name's category begins.

        Raises:
            ConfigError: If no column of `x` belongs to an indicator.
        """
        candidates = [name for name in _to_frame(x) if name not in numeric]
        categories: dict[Any, list[str]] = {}
        for indicator in indicators:
            matching = [name for name in candidates if indicator.startswith(f"{name}_")]
            if not matching:
                raise ConfigError(f"`x` lacks the column for the input {indicator!r}.", _COLUMNS_HINT)
            name = max(matching, key=lambda name: len(str(name)))
            categories.setdefault(name, []).append(indicator.removeprefix(f"{name}_"))
        encoder = cls(numeric, categories)
        if encoder.names != [*numeric, *indicators]:
            raise ConfigError("The columns of `x` match the model's categories in several ways.", _COLUMNS_HINT)
        return encoder

    def encode(self, x: Any) -> FloatArray:
        """Encode rows, whose columns and categories are found by name. A missing category has no indicator.

        Raises:
            ConfigError: If a column is absent, or has an unknown category or a value that is not a finite number. Also if
                columns without names differ in number.
        """
        frame = _to_frame(x)
        columns = [*self.numeric, *self.categories]
        if absent := [name for name in columns if name not in frame]:
            raise ConfigError(f"`x` lacks the column {absent[0]!r}.", _COLUMNS_HINT)
        if frame.columns.dtype.kind == "i" and frame.shape[1] != len(columns):
            raise ConfigError(
                f"`x` has {frame.shape[1]} columns without names, but the model has {len(columns)}.", _COLUMNS_HINT
            )
        parts = [to_numeric_table(frame[self.numeric])]
        for index in np.flatnonzero(np.isinf(parts[0]).any(axis=0)):
            raise ConfigError(
                f"Column {self.numeric[index]} contains an infinite value.", "Use NaN for missing values."
            )
        parts += [_indicators(frame[name], values, f"Column {name}") for name, values in self.categories.items()]
        return np.concatenate(parts, axis=1, dtype=np.float64)


def encode_training_table(
    x: Any, y: Any, classes: Iterable[Any] | None, patients: Any
) -> tuple[TableEncoder, TrainingTable]:
    """Encode the arguments of `BoostingLearner`, or raise `ConfigError` if they are invalid."""
    encoder = TableEncoder.from_table(x)
    inputs = encoder.encode(x)
    class_names, targets = encode_outcome(y, classes)
    if not inputs.size or len(inputs) != len(targets):
        raise ConfigError(
            f"`x` has the shape {np.shape(x)}, and `y` has {len(targets)} labels.",
            "Pass at least one row and one predictor, and one label for each row.",
        )
    owners = None
    if patients is not None:
        owners, distinct = pd.factorize(number_patients(patients))
        if len(owners) != len(inputs):
            raise ConfigError(
                f"`x` has {len(inputs)} rows, but `patients` has {len(owners)} identifiers.", "Pass one for each row."
            )
        owners = owners if len(distinct) < len(owners) else None
    names = [name for name, values in encoder.categories.items() if len(values)]
    categorical = dict(zip(names, encoder.predictors[len(encoder.numeric) :], strict=True))
    return encoder, TrainingTable(inputs, encoder.numeric, categorical, targets, class_names, owners)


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
    if (is_unknown := (codes < 0) & column.notna().to_numpy()).any():  # A model's file may have only their text.
        texts = {str(category): code for code, category in enumerate(categories)}
        codes[is_unknown] = [texts.get(str(value), -1) for value in column[is_unknown]]
    if len(unknown := column[(codes < 0) & column.notna().to_numpy()]):
        raise ConfigError(
            f"{subject} contains the undeclared value {unknown.tolist()[0]!r:.40}.",
            "Declare the same complete list of categories or classes at every site.",
        )
    return codes[:, None] == np.arange(len(categories))


def _to_frame(x: Any) -> pd.DataFrame:
    if not isinstance(x, pd.DataFrame):
        return pd.DataFrame(to_numeric_table(x), copy=False)
    if not x.columns.is_unique:
        raise ConfigError(f"`x` has several columns named {x.columns[x.columns.duplicated()][0]!r}.", "Rename them.")
    return x
