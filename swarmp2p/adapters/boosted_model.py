"""A trained linear model with boosted trees, which predicts without any training rows."""

import logging
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from swarmp2p.adapters.table_encoding import TableEncoder
from swarmp2p.adapters.tensor_selection import require_matching_shapes
from swarmp2p.common.files import expand_user
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.core.errors import ConfigError, MalformedModel, SchemaMismatch
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.ml.boosting.linear import COEFFICIENTS_TENSOR, Tensors
from swarmp2p.ml.boosting.losses import Loss
from swarmp2p.ml.boosting.masked_format import unpack
from swarmp2p.ml.boosting.missing import find_columns_with_gaps
from swarmp2p.ml.boosting.model import (
    TARGET_PREFIX,
    VERSION,
    ScoredRows,
    Stage,
    is_fixed_fit,
    is_masked_fit,
    kept_trees,
    read_limits,
    read_scaling,
    read_stage,
    read_version,
    unscaled_coefficients,
)
from swarmp2p.ml.boosting.omissions import (
    Omissions,
    describe_failures,
    describe_omissions,
    find_outcome_range,
    find_unlearned_inputs,
    read_declared_range,
)
from swarmp2p.ml.boosting.schedule import Schedule
from swarmp2p.ml.boosting.trees import TreeFormat
from swarmp2p.ml.merge.buffers import parse_json_string_list
from swarmp2p.ml.merge.tensors import read_schema, read_weights
from swarmp2p.ml.merge.weights_description import (
    CLASS_NAMES_METADATA_KEY,
    COLUMN_NAMES_METADATA_KEY,
    TABLE_METADATA_KEY,
    get_metadata,
)
from swarmp2p.ml.tabular.declared_ranges import UNBOUNDED, Range
from swarmp2p.ml.tabular.scaling import FloatArray
from swarmp2p.peer.files.saved_models import load_weights

_log = logging.getLogger(__name__)


class BoostedModel:
    """A model that a `BoostingLearner` has trained. Create it with `BoostedModel.load`.

    It finds the columns and categories of a `DataFrame` by their names, and ignores other columns.

    Attributes:
        classes_: The classes, which are none for a numeric outcome.
        inputs_: The names of the numeric columns, followed by `COLUMN_CATEGORY` for each category.

    Example:
        ```python
        model = BoostedModel.load("best_model.safetensors")
        risks = model.predict_proba(read_table("new.csv", "program/data.toml", labeled=False))[:, 1]
        ```
    """

    _metadata: Mapping[str, str] = {}

    def __init__(
        self, model: Tensors, inputs: Sequence[Any], classes: Sequence[Any], encode: Callable[[Any], FloatArray]
    ) -> None:
        self.classes_ = [*classes]
        self.inputs_ = [*inputs]
        self._model = model
        self._encode = encode
        self._loss = Loss(len(classes))
        self._format = _infer_tree_format(model)
        self._predicted_rows = ScoredRows(np.empty((0, len(inputs))), self._format)

    @staticmethod
    @simplify_user_facing_errors()
    def load(path: str | Path) -> "BoostedModel":
        """Load a saved model, and log a warning for each of its `failures_` and `omissions_`.

        Args:
            path: A model's safetensors file, or a member's home directory, whose latest model is loaded.

        Returns:
            The model. It takes the columns that the learner was given, after any preprocessing by a script.

        Raises:
            ConfigError: If `path` does not exist.
            ContentUnavailable: If the home has no model yet.
            SchemaMismatch: If no `BoostingLearner` has trained the model, or a later release has.
            MalformedModel: If the file is damaged.
        """
        source = expand_user(path)
        if source.is_dir():
            weights = load_weights(source, framework="numpy")
            model = read_boosted_model(weights, get_metadata(weights))
        elif source.is_file():
            model = read_boosted_model(read_weights(source), read_schema(source).metadata)
        else:
            raise ConfigError(f"{source} does not exist.", "Pass a model's file or a member's home directory.")
        model._warn_of_failures()
        return model

    @property
    def finished(self) -> bool:
        """Whether the model is the final one."""
        return read_stage(self._model) is Stage.FINISHED

    @property
    def failures_(self) -> list[str]:
        """The reasons not to rely on the model, such as a site or a class that it lacks. A sound model has none."""
        return describe_failures(self._model, self._metadata)

    @property
    def omissions_(self) -> list[str]:
        """A sentence for each kind of value that was left out to protect a few patients, with the columns' names."""
        return describe_omissions(self._model, self._metadata)

    def _warn_of_failures(self) -> None:
        for failure in self.failures_:
            _log.warning("Do not rely on the predictions, because %s. See docs/guides/training/boosting.md.", failure)
        for omission in self.omissions_:
            _log.warning("%s", omission)

    @property
    def n_trees_(self) -> int:
        """The number of trees with which the model predicts."""
        return len(kept_trees(self._model))

    @property
    def outcome_range_(self) -> Range:
        """The lowest and the highest number that the model predicts, which may be infinite.

        They are the `constraints` of the data dictionary. Without a minimum there, the lowest is 0 if no site has a negative
        outcome. An unfinished model has no bounds.
        """
        return find_outcome_range(self._model, read_declared_range(self._metadata))

    @property
    def coefficients_(self) -> pd.DataFrame:
        """The linear model's intercept and coefficients in the columns' own units, with one column per output.

        They apply to the values within `scaling_`. A numeric column with gaps also has the term `COLUMN is missing`.
        """
        outputs = self.classes_[-self._loss.outputs :] or None
        gaps = [f"{self.inputs_[column]} is missing" for column in find_columns_with_gaps(self._model)]
        return pd.DataFrame(unscaled_coefficients(self._model), ["intercept", *self.inputs_, *gaps], outputs)

    @property
    def scaling_(self) -> pd.DataFrame:
        """The `mean`, `deviation`, `lowest` and `highest` value of each numeric column.

        The linear model replaces a missing value with the mean, and clips the others to the lowest and the highest.
        """
        values = np.column_stack([*read_scaling(self._model), *read_limits(self._model)])
        return pd.DataFrame(values, self.inputs_[: len(values)], ["mean", "deviation", "lowest", "highest"])

    def predict_proba(self, x: Any) -> FloatArray:
        """Predict the probabilities of the classes.

        Args:
            x: Rows with the columns of the training rows.

        Returns:
            One column for each of `classes_`.

        Raises:
            ConfigError: If the outcome is numeric, or the rows are invalid.
        """
        if not self.classes_:
            raise ConfigError("A numeric outcome has no probabilities.", "Call `predict`, or pass `classes`.")
        predicted = self._loss.predict(self._score(x))
        return np.hstack([1 - predicted, predicted]) if len(self.classes_) == 2 else predicted

    def predict(self, x: Any) -> Any:
        """Predict the outcome.

        Args:
            x: Rows with the columns of the training rows.

        Returns:
            The most probable class or the predicted number for each row. A number is within `outcome_range_`.

        Raises:
            ConfigError: If the rows are invalid.
        """
        if self.classes_:
            return np.array(self.classes_)[self.predict_proba(x).argmax(axis=1)]
        mean, deviation = read_scaling(self._model, TARGET_PREFIX)
        return np.clip(self._score(x)[:, 0] * deviation + mean, *self.outcome_range_)

    def find_affected_rows(self, x: Any) -> Iterator[tuple[str, NDArray[np.bool_]]]:
        """Find the rows whose predictions depend on values that were left out of the training.

        Args:
            x: Rows with the columns of the training rows.

        Yields:
            A clause about one input, and whether it applies to each row.

        Raises:
            ConfigError: If the rows are invalid.
        """
        inputs = self._encode(x)
        record = Omissions.read(self._model)
        is_unlearned = find_unlearned_inputs(self._model)
        means, deviations = read_scaling(self._model)
        for index in np.flatnonzero(is_unlearned | record.values | record.gaps).tolist():
            name = self.inputs_[index]
            values = inputs[:, index]
            is_numeric = index < len(means)
            if is_numeric and record.gaps[index]:
                yield f"{name} is empty, and some sites' gaps in it were left out of the training", np.isnan(values)
            # The training saw only a column's usual value, which is its mean, or none at all.
            usual = means[index] if is_numeric else 0
            subject = f"this value of {name}" if is_numeric else f"the category {name}"
            if is_unlearned[index]:
                yield f"the linear model has not learned {subject}", np.abs(values - usual) > 1e-3 * max(1, abs(usual))
            elif record.values[index] and (is_numeric or is_fixed_fit(self._model) or is_masked_fit(self._model)):
                # Of two values, the rarer one is beyond a standard deviation. Other fits do not record the category.
                limit = deviations[index] if is_numeric else 0.5
                yield f"some sites withheld {subject} from the training", np.abs(values - usual) > limit

    def _score(self, x: Any) -> FloatArray:
        inputs = self._encode(x)
        # Each round scores the same test rows. Their bits are compared, because NaN does not equal itself.
        if not np.array_equal(inputs.view(np.int64), self._predicted_rows.inputs.view(np.int64)):
            self._predicted_rows = ScoredRows(inputs, self._format)
        return self._predicted_rows.scores(self._model, kept_trees(self._model))


def describe_table(encoder: TableEncoder, classes: Sequence[Any], declared: Range) -> dict[str, Any]:
    """Return the JSON object under `TABLE_METADATA_KEY`, which unlike the lists of names keeps numbers as numbers."""

    def convert(values: Any) -> list[Any]:
        plain = (value.item() if isinstance(value, np.generic) else value for value in values)
        return [value if isinstance(value, int | float) and np.isfinite(value) else str(value) for value in plain]

    categories = zip(convert(encoder.categories), map(convert, encoder.categories.values()), strict=True)
    table = {"numeric": convert(encoder.numeric), "categories": [*categories], "classes": convert(classes)}
    return table if classes or declared == UNBOUNDED else table | {"range": convert(declared)}


def require_known_version(weights: Mapping[str, Any]) -> int:
    """Return the version of a model's format, or raise `SchemaMismatch` if a later release has written it."""
    if not 1 <= (version := read_version(weights)) <= VERSION:
        raise SchemaMismatch(f"The model has the unknown format version {version}.", "Upgrade swarmp2p.")
    return version


def read_boosted_model(weights: Mapping[str, Any], metadata: Mapping[str, str]) -> BoostedModel:
    """Return the model for the untrusted tensors and metadata of a file, with the errors of `BoostedModel.load`."""
    if COEFFICIENTS_TENSOR not in weights:
        raise SchemaMismatch("No `BoostingLearner` has trained this model.", "Use `load_model` or `load_weights`.")
    try:
        version = require_known_version(weights)
        numeric = len(weights["trees.grid"])
        if TABLE_METADATA_KEY in metadata:
            table = parse_untrusted_json(metadata[TABLE_METADATA_KEY])
            encoder = TableEncoder(table["numeric"], dict(table["categories"]))
            names, classes, encode = encoder.names, [*table["classes"]], encoder.encode
            numeric = len(encoder.numeric)
        else:
            names, classes = _read_version_1_names(metadata, numeric)

            def encode(x: Any) -> FloatArray:
                return TableEncoder.from_names(names[:numeric], names[numeric:], x).encode(x)

        tree_format = TreeFormat(_infer_tree_format(weights).depth, len(names), Loss(len(classes)).outputs)
        schedule = Schedule(tree_format, len(weights["trees.nodes"]), learning_rate=1, l2=1)
        expected = schedule.initial_tensors(numeric, len(classes), version)
        require_matching_shapes(expected, weights)
        model = {name: np.array(weights[name], value.dtype) for name, value in expected.items()}
        loaded = BoostedModel(schedule.without_invalid_trees(unpack(model)), names, classes, encode)
    except (LookupError, TypeError, ValueError) as error:
        raise MalformedModel(f"The model is damaged: {error!r:.100}.", "Export it again.") from None
    loaded._metadata = dict(metadata)
    return loaded


def _read_version_1_names(metadata: Mapping[str, str], numeric: int) -> tuple[list[Any], list[Any]]:
    """Return the inputs and classes of a model that has only their text. The columns of an array have no names."""
    names = parse_json_string_list(metadata.get(COLUMN_NAMES_METADATA_KEY, "")) or [*range(numeric)]
    classes = parse_json_string_list(metadata.get(CLASS_NAMES_METADATA_KEY, "")) or []
    are_integers = all(name.isdecimal() and str(int(name)) == name for name in classes)
    return [*names], [*map(int, classes)] if are_integers else [*classes]


def _infer_tree_format(model: Mapping[str, Any]) -> TreeFormat:
    terms, outputs = np.shape(model[COEFFICIENTS_TENSOR])
    leaves = (np.shape(model["trees.nodes"])[1] + 1) // (1 + outputs)
    return TreeFormat(max(1, leaves.bit_length() - 1), terms - 1, outputs)
