"""Preprocessing steps of scikit-learn pipelines, kept identical at all members of a swarm."""

import copy
import warnings
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypeAlias

import numpy as np
from numpy.typing import NDArray
from sklearn.compose import ColumnTransformer, TransformedTargetRegressor
from sklearn.impute import SimpleImputer
from sklearn.pipeline import FeatureUnion, Pipeline
from sklearn.preprocessing import FunctionTransformer, OneHotEncoder, StandardScaler
from sklearn.utils import _safe_indexing

from swarmp2p.adapters.feature_scaler import (
    SwarmScaler,
    describe_column_for_error,
    require_finite_values,
    to_numeric_table,
)
from swarmp2p.adapters.sklearn_stateless import is_sparse, make_up_row, require_stateless, sample_rows, take_rows
from swarmp2p.core.errors import ConfigError

StepPath: TypeAlias = tuple[str, ...]
"""The names that lead to a step through pipelines, unions and column transformers."""


class FederatedPreprocessingSteps:
    """The steps of a pipeline before its estimator, fitted identically at all members.

    Scalers and imputers use the swarm's statistics, and encoders use the agreed categories. Any other step must learn
    nothing from the values.

    Args:
        steps: The named steps, possibly none. They are fitted in place, so that the pipeline can predict.
        x: This member's training table.
        send_small_groups: Whether this member consents to statistics of fewer than ten rows.

    Raises:
        ConfigError: If a step cannot be shared, or the table does not fit the steps.
    """

    def __init__(self, steps: Sequence[tuple[str, Any]], x: Any, send_small_groups: bool = False) -> None:
        self._has_steps = bool(steps)
        self._steps = Pipeline(list(steps) or [("nothing", "passthrough")])
        survey = _Survey()
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # These fits are only trials.
                survey.visit(self._steps, x, (), is_scaled=False, is_last=True)
                output = self._steps.fit_transform(sample_rows(x))
        finally:
            for _, encoder, handle_unknown in survey.encoders:
                encoder.handle_unknown = handle_unknown
        for path, _, handle_unknown in survey.encoders:
            _find_fitted_step(self._steps, path).handle_unknown = handle_unknown
        self.zero_row = make_up_row(output, 0)
        """A row of zeros in the form that the estimator receives."""
        self.categories = [
            str(category) for each in survey.encoders for column in each.encoder.categories for category in column
        ] or None
        """The category of each one-hot encoded column, or `None` if there are no encoders."""
        self.columns = self._name_columns(x, survey)
        """The names by which members compare their columns, or `None` if there are none."""
        self._scaled = [(each.scaler, each.imputer) for each in survey.scaled]
        self._widths = [each.columns.shape[1] for each in survey.scaled]
        self._training_steps = copy.deepcopy(self._steps)
        """A private copy, because the pipelines of several members in one process may have the same step objects."""
        self._scaler = None
        if survey.scaled:
            columns = _concat_columns([each.columns for each in survey.scaled])
            self._scaler = SwarmScaler(columns, send_small_groups=send_small_groups)
        self._apply_statistics()

    def _name_columns(self, x: Any, survey: "_Survey") -> Any:
        """Return the estimator's inputs if the steps select or encode columns and can name them, and otherwise their own."""
        if survey.selected or survey.encoders:
            with suppress(AttributeError):
                return self._steps.get_feature_names_out()
        return survey.selected or getattr(x, "columns", None)

    def transform(self, x: Any) -> Any:
        """Apply the preprocessing steps to the rows of `x`."""
        return self._training_steps.transform(x) if self._has_steps else x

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
        for steps in (self._training_steps, self._steps):
            for (scaler_path, imputer_path), mean, scale in zip(self._scaled, means, scales, strict=True):
                scaler = _find_fitted_step(steps, scaler_path)
                if scaler.mean_ is not None:
                    scaler.mean_ = mean
                if scaler.scale_ is not None:
                    scaler.scale_, scaler.var_ = scale, np.square(scale)
                if imputer_path is not None:
                    _find_fitted_step(steps, imputer_path).statistics_ = mean


class _ScaledColumns(NamedTuple):
    scaler: StepPath
    imputer: StepPath | None
    columns: Any


class _Encoder(NamedTuple):
    path: StepPath
    encoder: OneHotEncoder
    handle_unknown: str
    """The user's setting. During the trials, the encoder ignores the values of a made-up row."""


@dataclass
class _Survey:
    """A walk through nested steps that checks each one on its own input, and finds those that need the swarm."""

    scaled: list[_ScaledColumns] = field(default_factory=list)
    encoders: list[_Encoder] = field(default_factory=list)
    selected: list[Any] = field(default_factory=list)
    """The names of the columns that column transformers pass on."""

    def visit(self, step: Any, x: Any, path: StepPath, *, is_scaled: bool, is_last: bool) -> None:
        """Check a step, or raise `ConfigError`.

        Args:
            step: Any step, including a pipeline.
            x: The step's input for this member's rows.
            path: Its position.
            is_scaled: Whether `x` changes with the swarm's statistics.
            is_last: Whether its output goes to the estimator.
        """
        scalers = len(self.scaled)
        chain = _flatten_steps(step, path)
        while chain:
            match chain:
                case [
                    (imputer_path, SimpleImputer(strategy="mean", add_indicator=False) as imputer),
                    (scaler_path, StandardScaler()),
                    *_,
                ] if isinstance(imputer.missing_values, float) and np.isnan(imputer.missing_values):
                    imputer.keep_empty_features = True  # Other members may have the column.
                    self._add_scaler(_ScaledColumns(scaler_path, imputer_path, x), is_scaled=is_scaled)
                    count = 2
                case _:
                    self._visit_single(*chain[0], x, is_scaled=is_scaled, is_last=is_last and len(chain) == 1)
                    count = 1
            visited, chain = chain[:count], chain[count:]
            if chain:
                for _, each in visited:
                    x = _try_step(each, x)
            is_scaled = is_scaled or len(self.scaled) > scalers

    def _visit_single(self, path: StepPath, step: Any, x: Any, *, is_scaled: bool, is_last: bool) -> None:
        match step:
            case "drop":
                pass
            case "passthrough" | None:
                if is_last and not is_sparse(x):
                    require_finite_values(x)
            case ColumnTransformer():
                for name, branch, columns in _list_branches(step, x):
                    if hasattr(columns, "iloc"):
                        self.selected += [columns.name] if columns.ndim == 1 else [*columns.columns]
                    self.visit(branch, columns, (*path, name), is_scaled=is_scaled, is_last=is_last)
            case FeatureUnion():
                for name, branch in step.transformer_list:
                    self.visit(branch, x, (*path, name), is_scaled=is_scaled, is_last=is_last)
            case OneHotEncoder(min_frequency=None, max_categories=None):
                step.categories = _get_swarm_wide_one_hot_categories(step, x)
                known = (each.handle_unknown for each in self.encoders if each.encoder is step)
                self.encoders.append(_Encoder(path, step, next(known, step.handle_unknown)))
                step.handle_unknown = "ignore"
            case StandardScaler():
                self._add_scaler(_ScaledColumns(path, None, x), is_scaled=is_scaled)
                require_finite_values(x)
            case _:
                require_stateless(step, x)

    def _add_scaler(self, scaled: _ScaledColumns, *, is_scaled: bool) -> None:
        if is_sparse(scaled.columns):
            raise ConfigError(
                "StandardScaler is not supported in a swarm if its input is a sparse matrix.",
                "Use Normalizer(), or make the input dense, as with x.toarray() or OneHotEncoder(sparse_output=False).",
            )
        if is_scaled:
            raise ConfigError(
                "A StandardScaler cannot follow another one, because its input would change with the swarm's statistics.",
                "Keep only one of the two.",
            )
        self.scaled.append(scaled)


class SharedTargetScaler:
    """The transformation of a regression target, which follows the rules for a pipeline's steps.

    A `StandardScaler` uses the mean and standard deviation of all members' data. Others must learn nothing, as `log1p`.

    Args:
        wrapper: The regressor's wrapper. It is fitted in place, so that it predicts in the target's unit.
        y: This member's targets.

    Raises:
        ConfigError: If the wrapper's transformation is incomplete or cannot be shared.
    """

    PREFIX = "target."

    def __init__(self, wrapper: TransformedTargetRegressor, y: NDArray[Any], send_small_groups: bool = False) -> None:
        transformer = wrapper.transformer
        has_function = wrapper.func is not None
        if has_function != (wrapper.inverse_func is not None) or (has_function and transformer is not None):
            raise ConfigError(
                "TransformedTargetRegressor needs either `transformer`, or both `func` and `inverse_func`.",
                "Pass transformer=StandardScaler(), or a pair such as func=np.log1p, inverse_func=np.expm1.",
            )
        if transformer is None:
            transformer = FunctionTransformer(wrapper.func, wrapper.inverse_func, check_inverse=False)
        self._y = y[:, None] if y.ndim == 1 else y
        self._steps = FederatedPreprocessingSteps([("scaler", transformer)], self._y, send_small_groups)
        # These are the attributes that the wrapper's `fit` would set.
        wrapper.regressor_, wrapper.transformer_, wrapper._training_dim = wrapper.regressor, transformer, y.ndim

    def scale_for_training(self, rows: NDArray[Any]) -> NDArray[Any]:
        """Return the transformed regression targets of some rows, and mark the scaling statistics as used in training,
        which makes them part of the model.
        """
        self._steps.mark_used()
        scaled: NDArray[Any] = self._steps.transform(self._y[rows])
        return scaled[:, 0] if scaled.shape[1] == 1 else scaled

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return the scaler's tensors."""
        return {self.PREFIX + name: value for name, value in self._steps.get_weights().items()}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load the target scaler's tensors from a merged model."""
        target_names = (name for name in weights if name.startswith(self.PREFIX))
        self._steps.set_weights({name.removeprefix(self.PREFIX): weights[name] for name in target_names})


def get_pandas_column_categories(column: Any) -> Any:
    """Return the categories of a categorical pandas column, or `None` for any other column."""
    return getattr(getattr(column, "dtype", None), "categories", None)


def _flatten_steps(step: Any, path: StepPath) -> list[tuple[StepPath, Any]]:
    if not isinstance(step, Pipeline):
        return [(path, step)]
    return [leaf for name, part in step.steps for leaf in _flatten_steps(part, (*path, name))]


def _find_fitted_step(step: Any, path: StepPath) -> Any:
    """Return the step that transforms. A `ColumnTransformer` replaces its steps with copies whenever it is fitted."""
    for name in path:
        if isinstance(step, ColumnTransformer):
            step = step.named_transformers_[name]
        else:
            step = dict(step.transformer_list if isinstance(step, FeatureUnion) else step.steps)[name]
    return step


def _try_step(step: Any, x: Any) -> Any:
    """Return a step's output for this member's rows, without fitting the step itself."""
    trial = Pipeline([("step", copy.deepcopy(step))])
    return trial.fit_transform(x) if x.shape[0] else take_rows(trial.fit_transform(sample_rows(x)), [])


def _list_branches(transformer: ColumnTransformer, x: Any) -> list[tuple[str, Any, Any]]:
    """Return the name, the step and the input of each branch that has an output."""
    steps = {name: step for name, step, _ in transformer.transformers} | {"remainder": transformer.remainder}
    selections = [(name, "drop", columns) for name, _, columns in transformer.transformers]
    try:
        resolved = ColumnTransformer(selections, remainder="passthrough").fit(sample_rows(x)).transformers_
    except ValueError as error:
        raise ConfigError(
            f"The ColumnTransformer does not match the table's columns: {str(error).rstrip('.')}.",
            "Specify each transformer's columns as a list of columns that exist in the table.",
        ) from None
    branches = [(name, steps[name], _safe_indexing(x, columns, axis=1)) for name, _, columns in resolved]
    return [(name, step, columns) for name, step, columns in branches if step != "drop" and 0 not in columns.shape[1:]]


def _concat_columns(parts: Sequence[Any]) -> Any:
    if len(parts) == 1:
        return parts[0]
    if all(hasattr(part, "iloc") for part in parts):
        import pandas as pd  # It is optional.

        return pd.concat([part.reset_index(drop=True) for part in parts], axis=1)
    return np.hstack([*map(to_numeric_table, parts)])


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
