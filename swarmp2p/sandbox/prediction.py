"""Transfer of new rows to a training script, and validation of the predictions that it returns.

The node reads the new table itself and passes on the values, so the script needs no access to that file.
"""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import NDArray

from swarmp2p.adapters.script_host import PredictFunction
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.ml.cases import PROBABILITY_SUM_TOLERANCE
from swarmp2p.ml.merge.tensors import infer_weights_schema, read_weights, write_weights
from swarmp2p.ml.merge.weights_description import CLASS_NAMES_METADATA_KEY
from swarmp2p.ml.metrics import MAX_CLASSES, is_valid_class_or_metric_name
from swarmp2p.ml.tabular.scaling import live_scalers
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.sandbox.messages import Predictions

if TYPE_CHECKING:
    from pandas import DataFrame

PREDICTION_COLUMN, PROBABILITY_COLUMN_PREFIX = "prediction", "probability_"
"""The name of the first output column, and the prefix of the others."""
_VERDICTS_TENSOR = "verdicts"
MISSING_PREDICT_FUNCTION_HINT = (
    "Pass predict=FUNCTION to run_learner() or to the callback. See docs/guides/results/export-and-publish.md."
)


def handle_prediction_request(
    learner: Learner, predict: PredictFunction | None, tables: Sequence["DataFrame"], rows: Path, output: Path
) -> Predictions:
    """Compute predictions inside the training script's process, write them to `output`, and return the reply to the
    node's request.

    Args:
        learner: The script's learner, which holds the model.
        predict: The script's own prediction function, if it has one.
        tables: The training tables as `read_table()` returned them.
        rows: The file with the rows to predict for, as `write_table_json` wrote it.
        output: The file to write the predictions to.

    Raises:
        ConfigError: The script's preprocessing cannot be repeated, or its function returns an invalid shape.
    """
    predict = predict or _default_predictor(learner, tables)
    if predict is None:
        return Predictions()
    from swarmp2p.tables.dataframe_serialization import read_table_json
    from swarmp2p.tables.training_ranges import compare_with_training

    table = read_table_json(rows)
    scaled = [column for scaler in live_scalers for column in scaler.describe_columns()]
    verdicts = compare_with_training(table, tables, scaled)
    result = predict(table)
    values = np.asarray(result.detach().cpu().double() if hasattr(result, "detach") else result)
    is_column = values.shape[1:] == (1,)
    values = values[:, 0] if is_column else values
    if values.ndim not in (1, 2) or len(values) != len(table):
        raise ConfigError(
            f"The `predict` function returned an array of shape {values.shape} for {len(table)} input rows.",
            "Return either one prediction per input row, or class probabilities with the shape (rows, classes).",
        )
    classes: list[str] | None = None
    if values.ndim == 2:
        declared = json.loads(
            infer_weights_schema(learner.get_weights()).metadata.get(CLASS_NAMES_METADATA_KEY, "null")
        )
        classes = [*map(str, getattr(result, "columns", declared or range(values.shape[1])))]
    elif values.dtype.kind != "f":
        names, values = np.unique(values.astype(str), return_inverse=True)
        classes = names.tolist()
    write_weights({PREDICTION_COLUMN: values.astype(np.float64), _VERDICTS_TENSOR: verdicts}, output)
    return Predictions(classes)


def _default_predictor(learner: Learner, tables: Sequence["DataFrame"]) -> PredictFunction | None:
    """Return the learner's built-in prediction function, provided that the training script passed the rows from
    `read_table()` to the learner unchanged.

    A preprocessing step between `read_table()` and the learner, such as a logarithm, would not be applied to the new rows.
    """
    if (table_predictor := LearnerCapabilities(learner).table_predictor) is None:
        return None
    from swarmp2p.tables.dataframe_serialization import are_all_samples_in_table

    predict, x, targets = table_predictor()
    if not any(are_all_samples_in_table(table, x, targets) for table in tables):
        raise ConfigError(
            "Cannot make predictions, because the training script preprocesses the table in a way that swarmp2p "
            "cannot repeat for new rows.",
            f"{MISSING_PREDICT_FUNCTION_HINT} The `predict` function must apply the same preprocessing as in training.",
        )
    return lambda rows: predict(rows[[*x.columns]])


def read_predictions(classes: list[str] | None, file: Path, count: int) -> dict[str, NDArray[Any]]:
    """Validate a training script's predictions for `count` rows, and return the output's columns by name.

    Raises:
        ValueError: The script's class names or its output file are malformed.
        ConfigError: A prediction is not a finite number.
    """
    try:
        values = np.array(read_weights(file)[PREDICTION_COLUMN], np.float64)
    except SwarmError as error:
        raise ValueError(error.args[0]) from None
    return tabulate_predictions(classes, values, count)


def tabulate_predictions(classes: list[str] | None, values: NDArray[Any], count: int) -> dict[str, NDArray[Any]]:
    """Validate the predictions for `count` rows as `read_predictions` does, and return the output's columns by name."""
    if classes is not None and not _are_valid_class_label_names(classes):
        raise ValueError("the class names returned with the predictions are invalid")
    if values.shape not in ((count,), (count, len(classes)) if classes else None):
        raise ValueError(f"the predictions for {count} rows have the unexpected shape {values.shape}")
    if len(invalid := np.flatnonzero(~np.isfinite(values).reshape(count, -1).all(axis=1))):
        raise ConfigError(
            f"The model predicted NaN or infinity for {len(invalid)} of {count} rows, starting with data row "
            f"{invalid[0] + 1}.",
            "Check that the training script handles missing values, and that the training did not diverge.",
        )
    if classes is None:
        return {PREDICTION_COLUMN: values}
    names = np.array(classes, object)
    if values.ndim == 1:
        if not np.isin(values, np.arange(len(classes))).all():
            raise ValueError("a predicted value is not a valid class index")
        return {PREDICTION_COLUMN: names[values.astype(np.int64)]}
    if values.min() < 0 or values.max() > 1 or np.abs(values.sum(axis=1) - 1).max() > PROBABILITY_SUM_TOLERANCE:
        raise ConfigError(
            "The training script's predictions have several columns, but they are not probabilities.",
            "Make its predict function return probabilities that add up to 1 in each row, as softmax does.",
        )
    probabilities = {PROBABILITY_COLUMN_PREFIX + name: values[:, index] for index, name in enumerate(classes)}
    return {PREDICTION_COLUMN: names[values.argmax(axis=1)], **probabilities}


def read_predictions_and_verdicts(
    classes: list[str] | None, file: Path, rows: "DataFrame"
) -> tuple["DataFrame", NDArray[Any]]:
    """Validate a script's output like `read_predictions`, and also return its result of `compare_with_training`."""
    from swarmp2p.tables.training_ranges import UNCHECKED, VERDICTS

    predictions = rows[[]].assign(**read_predictions(classes, file, len(rows)))
    verdicts = np.array(read_weights(file).get(_VERDICTS_TENSOR, np.full(rows.shape, UNCHECKED)))
    if verdicts.shape != rows.shape or not np.isin(verdicts, VERDICTS).all():
        raise ValueError("the comparison of the rows with the training data is invalid")
    return predictions, verdicts


def _are_valid_class_label_names(names: list[str]) -> bool:
    return all(map(is_valid_class_or_metric_name, names)) and 0 < len({*names}) == len(names) <= MAX_CLASSES
