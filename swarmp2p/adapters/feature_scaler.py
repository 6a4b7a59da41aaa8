"""Feature standardization with the mean and standard deviation of the whole swarm's data (see
docs/guides/training/tabular-data.md).
"""

import logging
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.script_host import find_site_minimum
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from swarmp2p.ml.disclosure.rare_values import hide_rare_numbers
from swarmp2p.ml.disclosure.sums import release_large, whole_site
from swarmp2p.ml.metrics import MIN_CLASS_SIZE_TO_DISCLOSE
from swarmp2p.ml.tabular.extreme_values import winsorize
from swarmp2p.ml.tabular.scaling import (
    MAX_STANDARD_SCORE,
    ColumnMoments,
    FloatArray,
    ScaledColumn,
    column_means,
    compute_standardization_divisors,
    divide_or_zero,
    live_scalers,
    power_of_two_scaled_std_devs,
)

_log = logging.getLogger(__name__)

SCALER_TENSOR_PREFIX = "scaler."
"""The prefix of a `SwarmScaler`'s tensor names among a learner's weights."""
TABLE_ROWS_PER_PROCESSING_BLOCK = 65_536
"""The number of rows processed at a time, so that a large table is not copied."""
COLUMN_MEAN_GAP_WARNING_STD_DEVS = 5.0
"""The distance between a column's local mean and the swarm's, in local standard deviations, that triggers a warning.

Patient populations of hospitals are at most 2 apart, whereas a different unit gives about 80.
"""
MISSING_RATE_GAP_WARNING_THRESHOLD = 0.4
"""The difference between a column's local and swarm-wide fraction of missing values that triggers a warning."""


class SwarmScaler:
    """A standard scaler for learners without PyTorch, whose statistics are merged across the swarm.

    Create one with `swarm_scaler`. For each column, members share the mean, the mean square and the fraction of values
    that are present. Their weighted mean equals the statistics of the pooled data, even with missing values.

    The statistics are expressed relative to an origin and a unit that are close to the initial model's mean and
    standard deviation. This keeps them small, so they stay precise whatever a column's offset is, and they do not
    outweigh the model in merge rules that use distances or norms.

    Args:
        x: This member's training data as a numeric table, with NaN for missing values.
        fill_missing: Whether `transform` replaces missing values with 0, which is the scaled mean.
        robust: Whether the statistics are those of the winsorized columns, and `transform` clips its result.
        send_small_groups: Whether this member consents to statistics of fewer than ten rows.

    Attributes:
        min_count: The number of rows that this member requires behind each statistic. It is 1 with consent.

    Raises:
        ConfigError: If `x` is not a numeric table or contains an infinite value.
    """

    # A stored pickle may lack these attributes.
    robust = False
    min_count = MIN_CLASS_SIZE_TO_DISCLOSE
    _shared_moments: ColumnMoments | None = None

    def __init__(
        self, x: Any, *, fill_missing: bool = False, robust: bool = False, send_small_groups: bool = False
    ) -> None:
        self.fill_missing = fill_missing
        self.robust = robust
        table, self._has_compared = to_numeric_table(x), False
        self._column_names = [describe_column_for_error(x, index) for index in range(table.shape[1])]
        moments = compute_column_moments(table, self._column_names)
        if robust:
            table = winsorize(table)
            moments = compute_column_moments(table, self._column_names)
        self._present_fraction, self._mean, self._variance = moments
        self._shared_moments = shared = self._check_moments(table, moments, send_small_groups)
        exponent, origin = _choose_column_scale_and_offset(shared.mean, shared.variance)
        self._statistics: dict[str, NDArray[Any]] = {
            "exponent": exponent,
            "origin": origin,
            "first": np.ones(1, np.bool_),
        }
        self._use_local_statistics(np.ones(len(exponent), np.bool_))
        self._has_names = hasattr(x, "columns")
        live_scalers.add(self)

    def _check_moments(self, table: NDArray[Any], moments: ColumnMoments, send_small_groups: bool) -> ColumnMoments:
        """Return the moments that this member may send, and log the columns in which they differ from its own."""
        minimum = find_site_minimum(send_small_groups)
        self.min_count = minimum.required
        site = whole_site(len(table))
        values = np.array(moments)
        is_present = np.empty(table.shape, np.bool_)
        changed = []
        for index, name in enumerate(self._column_names):
            column = table[:, index].astype(np.float64)
            if hide_rare_numbers(site, column, self.min_count):
                values[:, index] = np.ravel(compute_column_moments(column[:, None], [name]))
                changed.append(name)
            is_present[:, index] = ~np.isnan(column)
        if changed and not minimum.is_predicting:
            _log.warning(
                "The scaler's statistics leave out values of fewer than %d rows in the columns %.500s. %s",
                self.min_count,
                ", ".join(changed),
                minimum.consent_hint,
            )
        return ColumnMoments(
            *release_large({"moments": site.summarize_columns(values, is_present)}, self.min_count)["moments"]
        )

    def describe_columns(self) -> list[ScaledColumn]:
        """Return the current statistics of the input columns."""
        keys: Sequence[str | int] = self._column_names if self._has_names else range(self._mean.size)
        deviations = np.ldexp(power_of_two_scaled_std_devs(self._statistics), self._statistics["exponent"])
        return [*map(ScaledColumn, keys, self._mean, self.mean_, deviations)]

    @property
    def numbers(self) -> Mapping[str, NDArray[Any]]:
        """The scaler's per-column statistics, by name, in the form that is shared with the other members.

        The entry `first` is true while no member has trained with these statistics. A member that loads such unused
        statistics keeps its own.
        """
        return self._statistics

    def get_weights(self) -> dict[str, NDArray[Any]]:
        """Return copies of the scaler's tensors, to include in the result of the learner's `get_weights`."""
        return {SCALER_TENSOR_PREFIX + name: value.copy() for name, value in self._statistics.items()}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        """Load the scaler's tensors from the weights that the learner receives.

        Args:
            weights: All weights that were passed to the learner's `set_weights`.

        Raises:
            SchemaMismatch: If a scaler tensor is missing or has a different number of columns.
        """
        missing = [
            SCALER_TENSOR_PREFIX + name for name in self._statistics if SCALER_TENSOR_PREFIX + name not in weights
        ]
        if missing:
            raise SchemaMismatch(
                f"The weights passed to the scaler lack the tensor {missing[0]}.",
                "In your learner's set_weights(), pass the complete dict of weights to the scaler.",
            )
        self.take_over({name: np.array(weights[SCALER_TENSOR_PREFIX + name]) for name in self._statistics})

    def take_over(self, numbers: Mapping[str, NDArray[Any]]) -> None:
        """Load column statistics that were merged across members, and keep the local ones for columns that they do not
        cover.

        Args:
            numbers: The statistics by name, in the form of the `numbers` property.

        Raises:
            SchemaMismatch: If the statistics have a different number of columns.
        """
        for name, value in numbers.items():
            if value.shape != self._statistics[name].shape:
                raise SchemaMismatch(
                    f"The swarm's model scales {numbers['mean'].size} columns, but the local scaler has {self._mean.size}.",
                    "Use the same columns in every member's table.",
                )
        is_initial = bool(numbers["first"].all())
        self._statistics = {**numbers, "first": np.zeros(1, np.bool_)}
        self._use_local_statistics(np.full(self._mean.size, is_initial) | (power_of_two_scaled_std_devs(numbers) == 0))
        if not (is_initial or self._has_compared):
            self._has_compared = True
            local = ColumnMoments(self._present_fraction, self._mean, self._variance)
            warn_if_columns_differ(self._column_names, local, self._statistics)

    def used(self) -> None:
        """Record that the model has been trained on data scaled with the current column statistics, which makes them
        part of the model.
        """
        self._statistics["first"] = np.zeros(1, np.bool_)

    @property
    def mean_(self) -> FloatArray:
        """The mean of each column, which `transform` subtracts."""
        return column_means(self._statistics)

    @property
    def scale_(self) -> FloatArray:
        """The standard deviation of each column, by which `transform` divides. It is 1 for a constant column."""
        return compute_standardization_divisors(self._statistics)

    def transform(self, x: Any) -> NDArray[Any]:
        """Standardize rows with the current statistics. Call it again after each `set_weights`.

        Args:
            x: A numeric table with the same columns as the training data.

        Returns:
            The scaled table, in the dtype of `x` if that is a floating-point type, and otherwise in float64.

        Raises:
            ConfigError: If `x` is not a numeric table or has a different number of columns.
        """
        table = to_numeric_table(x)
        if table.shape[1] != self._mean.size:
            raise ConfigError(
                f"The table has {table.shape[1]} columns, but the scaler expects {self._mean.size}.",
                "Pass the same columns that the scaler was created with.",
            )
        scaled: FloatArray = (table - self.mean_) / self.scale_
        if self.robust:
            scaled = scaled.clip(-MAX_STANDARD_SCORE, MAX_STANDARD_SCORE)
        if self.fill_missing:
            scaled[np.isnan(scaled)] = 0.0
        return scaled.astype(table.dtype if table.dtype.kind == "f" else np.float64, copy=False)

    def _use_local_statistics(self, columns: NDArray[np.bool_]) -> None:
        """Set the scaling statistics of the selected columns from this member's own data, skipping columns in which it
        has no values.
        """
        own = self._shared_moments or ColumnMoments(self._present_fraction, self._mean, self._variance)
        columns = columns & (own.present > 0)
        exponent, origin = self._statistics["exponent"], self._statistics["origin"]
        mean = np.ldexp(own.mean, -exponent) - origin
        square = np.ldexp(own.variance, -2 * exponent) + mean * mean
        local = {"present": own.present, "mean": own.present * mean, "square": own.present * square}
        for name, value in local.items():
            previous = self._statistics.get(name, np.zeros_like(value))
            self._statistics[name] = np.where(columns, value, previous).astype(np.float64)


def warn_if_columns_differ(
    names: list[str], local: ColumnMoments, statistics: Mapping[str, NDArray[Any]], share: float = 0.0
) -> None:
    """Log a local warning for each column whose mean or missing rate is far from the swarm's `statistics`.

    A column that has the same meaning at all sites has a mean close to the swarm's. Other members are not notified.
    `share` is this site's fraction of all rows, if that is known.
    """
    means = column_means(statistics)
    # Skip binary columns, because a rare value may be much rarer at this site.
    is_compared = (local.variance > 0) & ~_is_binary(local.mean, local.variance)
    deviation = np.where(is_compared, np.sqrt(local.variance), np.inf)
    is_far = np.abs(means - local.mean) > COLUMN_MEAN_GAP_WARNING_STD_DEVS * deviation
    for column in np.flatnonzero(is_far | (is_compared & _exceeds_other_sites(local, statistics, share))):
        _log.warning(
            "The mean of column %s is %.4g at this site, but %.4g across the swarm. Check that all sites "
            "use the same unit and column order. See docs/guides/training/tabular-data.md.",
            names[column],
            local.mean[column],
            means[column],
        )
    # A member that has no values in a column already knows that.
    for column in np.flatnonzero(
        (np.abs(local.present - statistics["present"]) > MISSING_RATE_GAP_WARNING_THRESHOLD) & (local.present > 0)
    ):
        _log.warning(
            "Column %s is missing in %.0f%% of this site's rows, compared with %.0f%% of the rows across all sites. Check "
            "whether a site encodes missing values as a number, such as 0.",
            names[column],
            100 * (1 - local.present[column]),
            100 * (1 - statistics["present"][column]),
        )


def _exceeds_other_sites(
    local: ColumnMoments, statistics: Mapping[str, NDArray[Any]], share: float
) -> NDArray[np.bool_]:
    """Return the columns whose local mean is far from the other sites', in their standard deviations.

    A smaller unit inflates the site's own deviation and the swarm's along with the mean, so neither can reveal it.
    The other sites' moments follow by subtraction, which is too imprecise for a site with most of the values.
    """
    own = divide_or_zero(share * local.present, statistics["present"])
    is_minority = (own > 0) & (own <= 0.5)
    own = np.where(is_minority, own, 0.0)
    gap = np.abs(local.mean - column_means(statistics)) / (1 - own)
    variance = np.ldexp(power_of_two_scaled_std_devs(statistics), statistics["exponent"]) ** 2
    others = ((variance - own * local.variance) / (1 - own) - own * gap**2).clip(min=0)
    is_far: NDArray[np.bool_] = gap**2 > np.maximum(local.variance, COLUMN_MEAN_GAP_WARNING_STD_DEVS**2 * others)
    return is_minority & is_far


def _is_binary(mean: FloatArray, variance: FloatArray) -> NDArray[np.bool_]:
    return np.isclose(variance, mean * (1 - mean), atol=0)


def describe_column_for_error(x: Any, index: int) -> str:
    """Return the name of the column at `index` for use in error messages."""
    names = getattr(x, "columns", None)
    return f"{index} (from 0)" if names is None else str(names[index])


def to_numeric_table(x: Any) -> NDArray[Any]:
    """Convert a data frame or array to a two-dimensional numeric array, with NaN for missing values.

    Raises:
        ConfigError: If `x` is not two-dimensional, or a column is not numeric. The message names the column.
    """
    table: Any = x if hasattr(x, "iloc") else np.asarray(x)
    if table.ndim != 2:
        raise ConfigError(
            f"Expected two-dimensional data, but got the shape {table.shape}.",
            "Pass a table with the shape (rows, columns).",
        )
    # Check the dtype on zero rows first, because pandas would box every value of a frame with mixed dtypes.
    if np.asarray(table[:0]).dtype.kind in "fiub" and (array := np.asarray(table)).dtype.kind in "fiub":
        return array
    numbers = np.empty(table.shape, np.float64)
    for index in range(table.shape[1]):
        column = table.iloc[:, index] if hasattr(x, "iloc") else table[:, index]
        if column.dtype.kind in "mM":
            raise ConfigError(
                f"Column {describe_column_for_error(x, index)} contains dates or durations.",
                "Convert them to numbers, such as years, or drop the column.",
            )
        try:
            # NumPy cannot convert pandas' <NA> to a number.
            values = column.to_numpy(np.float64, na_value=np.nan) if hasattr(column, "to_numpy") else column
            numbers[:, index] = values
        except (TypeError, ValueError) as error:
            raise ConfigError(
                f"Column {describe_column_for_error(x, index)} contains non-numeric values: {error}.",
                "Encode categorical columns first, or read the table with a data dictionary file that declares "
                "each column's type. See "
                "docs/guides/training/tabular-data.md.",
            ) from None
    return numbers


def require_finite_values(x: Any) -> None:
    """Raise a `ConfigError` that names the column if a table has a missing, infinite or non-numeric value."""
    for index in map(int, np.flatnonzero(~np.isfinite(to_numeric_table(x)).all(axis=0))):
        raise ConfigError(
            f"Column {describe_column_for_error(x, index)} contains missing or infinite values.",
            "Impute them in the same way at every site. See docs/guides/training/scikit-learn.md.",
        )


def compute_column_moments(table: NDArray[Any], names: Sequence[str]) -> ColumnMoments:
    """Return the fraction of present values, the mean and the variance of each column."""
    columns = table.shape[1]
    count, total, squares = np.zeros(columns), np.zeros(columns), np.zeros(columns)
    blocks = [
        slice(start, start + TABLE_ROWS_PER_PROCESSING_BLOCK)
        for start in range(0, len(table), TABLE_ROWS_PER_PROCESSING_BLOCK)
    ]
    for block in blocks:
        values = table[block].astype(np.float64)
        if np.isinf(values).any():
            column = int(np.flatnonzero(np.isinf(values).any(axis=0))[0])
            raise ConfigError(f"Column {names[column]} contains an infinite value.", "Use NaN for missing values.")
        count += (~np.isnan(values)).sum(axis=0)
        total += np.nansum(values, axis=0)
    mean = divide_or_zero(total, count)
    error = np.zeros(columns)
    for block in blocks:
        centered = table[block].astype(np.float64) - mean
        error += np.nansum(centered, axis=0)
        squares += np.nansum(centered * centered, axis=0)
    # Correct for the rounding error of the mean, which is a large part of the variance if a column has a large offset.
    error = divide_or_zero(error, count)
    variance = np.maximum(divide_or_zero(squares, count) - error * error, 0.0)
    return ColumnMoments(count / max(1, len(table)), mean + error, variance)


def _choose_column_scale_and_offset(
    mean: FloatArray, variance: FloatArray
) -> tuple[NDArray[np.int64], NDArray[np.int64]]:
    """Return the exponent of a power of two near four standard deviations, and the mean in multiples of it.

    Both are integers, so all members hold the same values and neither merging nor compression changes them. In this unit,
    the statistics of a rather different site still fit the range of secure aggregation.
    """
    magnitude = np.abs(mean)
    scale = np.where(variance > 0, np.sqrt(variance), np.where(magnitude > 0, magnitude, 1.0))
    scale = np.where(_is_binary(mean, variance) & (variance > 0), 1.0, 4 * scale)
    scale = np.maximum(scale, magnitude * 2.0**-52)
    exponent = np.rint(np.log2(scale)).astype(np.int64)
    return exponent, np.rint(np.ldexp(mean, -exponent)).astype(np.int64)
