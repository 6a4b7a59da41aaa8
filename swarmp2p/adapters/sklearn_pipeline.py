"""Preprocessing steps of scikit-learn pipelines, kept identical at all members of a swarm."""

import copy
import warnings
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.compose import ColumnTransformer, TransformedTargetRegressor
from sklearn.impute import SimpleImputer
from sklearn.pipeline import Pipeline
from sklearn.preprocessing import OneHotEncoder, StandardScaler
from sklearn.utils import _safe_indexing

from swarmp2p.adapters.feature_scaler import SwarmScaler, describe_column_for_error, require_finite_values
from swarmp2p.core.errors import ConfigError

ALL_COLUMNS_TRANSFORMER_NAME = ""
"""The placeholder for a transformer's name when the same steps apply to all columns."""


class FederatedPreprocessingSteps:
    """The steps of a pipeline before its estimator, fitted identically at all members.

    Scalers and imputers use the swarm's statistics, and encoders use the agreed categories. Nothing is learned from
    this member's rows alone.

    Args:
        steps: The named steps, possibly none. They are fitted in place, so that the pipeline can predict.
        x: This member's training table.
        send_small_groups: Whether this member consents to statistics of fewer than ten rows.

    Raises:
        ConfigError: If a step cannot be shared, or the table does not fit the steps.
    """

    def __init__(self, steps: Sequence[tuple[str, Any]], x: Any, send_small_groups: bool = False) -> None:
        self._steps = Pipeline(list(steps) or [("nothing", "passthrough")])
        encoders: dict[str, OneHotEncoder] = {}
        scaled: dict[str, Any] = {}
        for name, part, columns in _column_transformer_branches(self._steps, x):
            match part:
                case [OneHotEncoder(min_frequency=None, max_categories=None) as encoder]:
                    encoder.categories = _get_swarm_wide_one_hot_categories(encoder, columns)
                    encoders[name] = encoder
                case [
                    SimpleImputer(strategy="mean", add_indicator=False, missing_values=float(missing_value)),
                    StandardScaler(),
                ] if np.isnan(missing_value):
                    scaled[name] = columns
                case [StandardScaler()]:
                    require_finite_values(columns)
                    scaled[name] = columns
                case ["passthrough"]:
                    require_finite_values(columns)
                case _:
                    raise ConfigError(
                        f"Unsupported preprocessing: {' and '.join(map(str, part))} would be fitted on local "
                        f"data only, and would differ between members.",
                        "For each column, use either StandardScaler() (optionally after SimpleImputer()) or "
                        "OneHotEncoder(). Apply other preprocessing before you pass "
                        "the data. See docs/guides/training/scikit-learn.md.",
                    )
        self.categories = [
            str(category)
            for one_hot in encoders.values()
            for categories in one_hot.categories
            for category in categories
        ] or None
        """The category of each one-hot encoded column, or `None` if there are no encoders."""
        self._widths = [columns.shape[1] for columns in scaled.values()]
        handle_unknown = {name: encoder.handle_unknown for name, encoder in encoders.items()}
        for encoder in encoders.values():
            encoder.handle_unknown = "ignore"  # The row of zeros has no valid categories.
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            self.zero_row = self._steps.fit_transform(row_of_zeros(x))
            """A row of zeros after preprocessing, in the form that the estimator receives."""
        fitted = _find_fitted_branches(self._steps)
        for name, encoder in encoders.items():
            encoder.handle_unknown = _flatten_steps(fitted[name])[0].handle_unknown = handle_unknown[name]
        makes_columns = ALL_COLUMNS_TRANSFORMER_NAME not in fitted or ALL_COLUMNS_TRANSFORMER_NAME in encoders
        self.columns = self._steps.get_feature_names_out() if makes_columns else getattr(x, "columns", None)
        """The names of the columns that the estimator receives, or `None` if they have no names."""
        first_step = _flatten_steps(self._steps)[0]
        if self.categories and getattr(first_step, "sparse_output_", False):
            # Sparse output was chosen from the row of zeros, which has no categories, so decide again for real rows.
            # Linear models hardly learn an intercept from sparse rows.
            width = self.zero_row.shape[1]
            encoded = sum(len(encoder.categories) for encoder in encoders.values())
            first_step.sparse_output_ = (width - len(self.categories) + encoded) / width < first_step.sparse_threshold
        self._scaled_branches = [*scaled]
        self._training_steps = copy.deepcopy(self._steps)
        """A private copy, because the pipelines of several members in one process may have the same step objects."""
        self._scaler = None
        if scaled:
            self._scaler = SwarmScaler(_concat_columns(x, list(scaled.values())), send_small_groups=send_small_groups)
        self._apply_statistics()

    def transform(self, x: Any) -> Any:
        """Apply the preprocessing steps to the rows of `x`."""
        return self._training_steps.transform(x)

    def mark_used(self) -> None:
        """Record that the model has been trained on features scaled with the current means and standard deviations,
        which makes them part of the model.
        """
        if self._scaler is not None:
            self._scaler.used()

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return the scaling statistics as tensors by name."""
        return {} if self._scaler is None else self._scaler.get_weights()

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load merged scaling statistics into the pipeline's scalers and imputers."""
        if self._scaler is not None:
            self._scaler.set_weights(weights)
            self._apply_statistics()

    def _apply_statistics(self) -> None:
        if self._scaler is None:
            return
        ends = np.cumsum(self._widths)[:-1]
        means, scales = np.split(self._scaler.mean_, ends), np.split(self._scaler.scale_, ends)
        for branches in map(_find_fitted_branches, (self._training_steps, self._steps)):
            for name, mean, scale in zip(self._scaled_branches, means, scales, strict=True):
                *imputers, scaler = _flatten_steps(branches[name])
                if scaler.mean_ is not None:
                    scaler.mean_ = mean
                if scaler.scale_ is not None:
                    scaler.scale_, scaler.var_ = scale, np.square(scale)
                for imputer in imputers:
                    imputer.statistics_ = mean


class SharedTargetScaler:
    """A scaler for a regression target that uses the mean and standard deviation of all members' data.

    Args:
        wrapper: The regressor's wrapper. It is fitted in place, so that it predicts in the target's unit.
        y: This member's targets.

    Raises:
        ConfigError: If the wrapper's transformer is not a `StandardScaler`.
    """

    PREFIX = "target."

    def __init__(self, wrapper: TransformedTargetRegressor, y: NDArray[Any], send_small_groups: bool = False) -> None:
        if not isinstance(wrapper.transformer, StandardScaler):
            raise ConfigError(
                "TransformedTargetRegressor is supported in a swarm only with transformer=StandardScaler().",
                "Apply other transformations to y yourself.",
            )
        self._y = y[:, None] if y.ndim == 1 else y
        self._steps = FederatedPreprocessingSteps([("scaler", wrapper.transformer)], self._y, send_small_groups)
        # These are the attributes that the wrapper's `fit` would set.
        wrapper.regressor_, wrapper.transformer_, wrapper._training_dim = wrapper.regressor, wrapper.transformer, y.ndim

    def scale_for_training(self) -> NDArray[Any]:
        """Return this member's standardized regression targets, and mark the scaling statistics as used in training,
        which makes them part of the model.
        """
        self._steps.mark_used()
        scaled: NDArray[Any] = self._steps.transform(self._y)
        return scaled[:, 0] if scaled.shape[1] == 1 else scaled

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return the scaler's tensors."""
        return {self.PREFIX + name: value for name, value in self._steps.get_weights().items()}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load the target scaler's tensors from a merged model."""
        target_names = (name for name in weights if name.startswith(self.PREFIX))
        self._steps.set_weights({name.removeprefix(self.PREFIX): weights[name] for name in target_names})


def row_of_zeros(x: Any) -> Any:
    """Return one row of zeros with the columns and dtypes of `x`. Categorical columns get a missing value."""
    if not hasattr(x, "iloc"):
        return np.zeros((1, *x.shape[1:]), getattr(x, "dtype", np.float64))
    row = [None if hasattr(dtype, "categories") else 0 for dtype in x.dtypes]
    return type(x)([row], columns=x.columns).astype(x.dtypes)


def get_pandas_column_categories(column: Any) -> Any:
    """Return the categories of a categorical pandas column, or `None` for any other column."""
    return getattr(getattr(column, "dtype", None), "categories", None)


def _flatten_steps(step: Any) -> list[Any]:
    return [leaf for _, part in step.steps for leaf in _flatten_steps(part)] if isinstance(step, Pipeline) else [step]


def _find_fitted_branches(steps: Pipeline) -> Any:
    """Return the fitted steps of each branch by its name. A `ColumnTransformer` replaces them whenever it is fitted."""
    return getattr(_flatten_steps(steps)[0], "named_transformers_", {ALL_COLUMNS_TRANSFORMER_NAME: steps})


def _column_transformer_branches(steps: Pipeline, x: Any) -> list[tuple[str, list[Any], Any]]:
    """Return the name, the steps and the input columns of each branch of the preprocessing."""
    flat_steps = _flatten_steps(steps)
    first_step = flat_steps[0]
    if hasattr(x, "toarray"):
        if flat_steps != ["passthrough"]:
            raise ConfigError(
                "Pipeline preprocessing steps are not supported when `x` is a sparse matrix.",
                "Preprocess `x` beforehand, or pass x.toarray().",
            )
        return []
    if len(flat_steps) > 1 or not isinstance(first_step, ColumnTransformer):
        return [(ALL_COLUMNS_TRANSFORMER_NAME, flat_steps, x)]
    transformers = {name: step for name, step, _ in first_step.transformers} | {"remainder": first_step.remainder}
    passthroughs = [(name, "passthrough", columns) for name, _, columns in first_step.transformers]
    try:
        resolved = ColumnTransformer(passthroughs, remainder="passthrough").fit(row_of_zeros(x)).transformers_
    except ValueError as error:
        raise ConfigError(
            f"The ColumnTransformer does not match the table's columns: {str(error).rstrip('.')}.",
            "Specify each transformer's columns as a list of columns that exist in the table.",
        ) from None
    parts = [
        (name, _flatten_steps(transformers[name]), _safe_indexing(x, columns, axis=1)) for name, _, columns in resolved
    ]
    return [part for part in parts if part[1] != ["drop"] and part[2].shape[1]]


def _concat_columns(x: Any, parts: Sequence[Any]) -> Any:
    if hasattr(x, "iloc"):
        return x[[name for part in parts for name in part.columns]]
    return parts[0] if len(parts) == 1 else np.hstack(parts)


def _get_swarm_wide_one_hot_categories(encoder: OneHotEncoder, columns: Any) -> list[Any]:
    """Return the categories of each column that all members use.

    Raises:
        ConfigError: If neither the encoder nor the column's dtype lists them, or a column has other or disallowed
            missing values.
    """
    agreed, count, is_named = [], columns.shape[1], not isinstance(encoder.categories, str)
    if is_named and len(encoder.categories) != count:
        raise ConfigError(
            f"OneHotEncoder has {len(encoder.categories)} lists of categories, but encodes {count} columns.",
            "Pass one list per column in `categories`.",
        )
    for index in range(count):
        name, column = describe_column_for_error(columns, index), _safe_indexing(columns, index, axis=1)
        categories = encoder.categories[index] if is_named else get_pandas_column_categories(column)
        if categories is None:
            raise ConfigError(
                f"Cannot one-hot encode column {name}, because the full set of categories across all members is unknown.",
                "Read the table with a data dictionary file that declares the categories "
                "(docs/guides/training/tabular-data.md), or list all "
                'categories: OneHotEncoder(categories=[["no", "yes"], …]).',
            )
        present = column.dropna() if hasattr(column, "dropna") else column
        if unknown := sorted(map(str, set(present) - set(categories))):
            raise ConfigError(
                f"Column {name} contains the value {unknown[0]!r}, which is not one of its declared categories.",
                f"Correct the value, or add the category at every site. The categories are: "
                f"{', '.join(map(str, categories))}.",
            )
        if encoder.handle_unknown == "error" and len(present) < len(column):
            raise ConfigError(
                f"Categorical column {name} has missing values.",
                'Use OneHotEncoder(handle_unknown="ignore") to encode missing values as all zeros.',
            )
        agreed.append(list(categories))
    return agreed
