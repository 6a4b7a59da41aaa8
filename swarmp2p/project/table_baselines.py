"""The standard models that `swarmp2p simulate --compare` fits to a project's table."""

import logging
from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from swarmp2p.common.file_names import DATA_DICTIONARY_FILE, TRAINING_SCRIPT_DIR, TRAINING_SCRIPT_FILE
from swarmp2p.ml.cases import ClassificationResults
from swarmp2p.ml.tabular.data_dictionary import read_data_dictionary
from swarmp2p.peer.options import round_to_two_significant_digits
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.study_parameters import load_script_parameters
from swarmp2p.sandbox.script_data import add_column_for_member_partitioning, find_project_table
from swarmp2p.simulation.data import Metrics
from swarmp2p.simulation.partitions import partition_data
from swarmp2p.simulation.standard_models import predict_with_standard_models
from swarmp2p.tables import reader
from swarmp2p.tables.patient_split import split_patients
from swarmp2p.tables.patient_table import read_patient_table

_TEMPLATE_SPLIT = "= split_patients(patients.index, fold=fold, folds=folds, one_test_row=True)"

_log = logging.getLogger(__name__)


def score_standard_models(folder: ProjectDir, members: int, partition: str | None, seed: int) -> dict[str, Metrics]:
    """Return the metrics of each standard model, on the pooled rows and at the largest site alone.

    Each member's rows are split as the table templates split them, and the members' metrics are averaged as the swarm's.

    Raises:
        ConfigError: If `data/` does not have exactly one table that fits the data dictionary.
        ValueError: If scikit-learn cannot fit the table.
    """
    dictionary = folder / TRAINING_SCRIPT_DIR / DATA_DICTIONARY_FILE
    if not (label := read_data_dictionary(dictionary).label):
        return {}
    path = find_project_table(folder)
    with reader.silence_table_read_warnings():
        table = reader.table(path, dictionary, None, read=read_patient_table)
        patients = table.index
        table = table.reset_index(drop=True)
        with_sites = add_column_for_member_partitioning(table, partition, path, dictionary, None)
    x = table.drop(columns=label).select_dtypes(["number", "category"])
    y = table[label]
    count = None if (partition or "").startswith("by_column") else members
    parts = [np.asarray(rows) for rows in partition_data((with_sites, y), count, partition, seed).values()]
    splits = [(rows, split_patients(patients[rows], one_test_row=True)) for rows in parts]
    train_rows = [rows[split.train] for rows, split in splits]
    test_rows = [rows[split.test] for rows, split in splits]
    script = (folder / TRAINING_SCRIPT_DIR / TRAINING_SCRIPT_FILE).read_text(encoding="utf-8")
    if _TEMPLATE_SPLIT not in script or "fold" in load_script_parameters(folder.path):
        _log.warning(
            "The standard models are tested on a quarter of each member's patients. The script may use others."
        )
    weights = [round_to_two_significant_digits(len(rows)) for rows in train_rows]
    tested = np.concatenate(test_rows)
    scores = {}
    for place, rows in (("pooled", np.concatenate(train_rows)), ("largest site", max(train_rows, key=len))):
        for name, predicted in predict_with_standard_models(x.iloc[rows], y.iloc[rows], x.iloc[tested]).items():
            scores[f"{name}, {place}"] = _average_metrics([y.iloc[each] for each in test_rows], predicted, weights)
    return scores


def _average_metrics(labels: Sequence[pd.Series], predicted: Any, weights: Sequence[int]) -> Metrics:
    by_member = np.split(predicted, np.cumsum([*map(len, labels)])[:-1])
    metrics = pd.DataFrame([*map(_measure, labels, by_member)])
    means = metrics.mul(weights, axis=0).sum() / metrics.notna().mul(weights, axis=0).sum()
    return {str(name): float(value) for name, value in means.dropna().items()}


def _measure(y: pd.Series, predicted: Any) -> dict[str, float]:
    if not len(y):
        return {}
    if y.dtype == "category":
        cases = ClassificationResults(y.cat.codes, predicted)
        return {name: cases[name] for name in ("loss", "AUC", "accuracy")}
    return {"RMSE": np.sqrt(np.mean((predicted - y) ** 2)), "MAE": np.mean(np.abs(predicted - y))}
