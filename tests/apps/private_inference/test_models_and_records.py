"""Private inference rejects models and records for which it would give wrong results."""

from dataclasses import asdict
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pytest

from swarmp2p.apps.private_inference.encoding import encode_query
from swarmp2p.apps.private_inference.model_info import ModelInfo
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.dataplane.content.unixfs import cid, hash_file
from tests.apps.private_inference.party import markov, model_of, network

RELU = {"activation": "relu"}
TWO = network(2, 3, 1)


def renamed(**names: str) -> dict[str, Any]:
    return {f"{names[f'_{name[0]}']}{name[1:]}": value for name, value in TWO.items()}


@pytest.mark.parametrize(
    ("tensors", "output", "options", "said"),
    [
        (TWO, "values", {}, "activation function between them. Private inference supports only ReLU"),
        (
            TWO,
            "values",
            {"activation": "tanh"},
            "activation function between them. Private inference supports only ReLU",
        ),
        (TWO, "logits", RELU, "Invalid value for `output`: 'logits'"),
        (TWO, "state", RELU, "is not a hidden Markov model"),
        (TWO, "values", RELU | {"fill_missing": True}, "has no feature scaler"),
        (renamed(_0="fc1", _2="fc2"), "values", RELU, "Cannot determine the order of the layers"),
        (renamed(_0="a.0", _2="b.2"), "values", RELU, "Cannot determine the order of the layers"),
        (renamed(_0="0", _2="1"), "values", RELU, "no ReLU between the layers 0 and 1"),
        (renamed(_0="2", _2="0"), "values", RELU, "shape of the tensor 2.weight does not match"),
        (
            TWO | {"1.weight": np.ones(3), "1.bias": np.ones(3)},
            "values",
            RELU,
            "1.weight does not belong to a linear layer",
        ),
        (TWO | {"temperature": np.ones(1)}, "values", RELU, "temperature does not belong to a linear layer"),
        (TWO | {"0.bias": np.full(3, np.nan)}, "values", RELU, "0.bias is empty, or contains NaN"),
        ({"weight": np.full((1, 2), 1e30)}, "values", {}, "weights are too large"),
        ({"weight": np.ones((1, 2)), "bias": np.full(1, 1e100)}, "values", {}, "weights are too large"),
        ({"weight": np.full((1, 2), 1e308)}, "values", {}, "weights are too large"),
        (network(2, 3000, 1), "values", RELU, "3000 hidden units"),
        (markov(2, 3), "values", {}, "is a hidden Markov model"),
        (markov(2, 3) | {"start": np.ones(2)}, "state", {}, "`start` tensor does not contain valid probabilities"),
        (markov(2, 3) | {"emission": markov(2, 3)["emission"].T}, "state", {}, "have incompatible shapes"),
        (markov(65, 2), "state", {}, "too many states: 65"),
    ],
)
def test_unsupported_models_are_rejected(tmp_path: Path, tensors: Any, output: str, options: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        model_of(tmp_path, tensors, output, **options)


def test_model_info_has_the_file_cid_and_a_distinct_plan_per_output(tmp_path: Path) -> None:
    values, probabilities = (model_of(tmp_path, network(2, 3), output).offer for output in ("values", "probabilities"))
    hashed = hash_file(tmp_path / "model.safetensors")
    assert values.model == probabilities.model == str(cid(hashed.digest, hashed.size))
    assert values.plan != probabilities.plan
    assert (values.outputs, probabilities.outputs) == (3, 2), "probabilities do not tell the scores themselves"


TABLE = ModelInfo("model", "plan", "values", 2, 1, columns=("age", "blood pressure"))
SEQUENCES = ModelInfo("model", "plan", "state", 3, 3, longest=4)


@pytest.mark.parametrize(
    ("offer", "records", "said"),
    [
        (TABLE, [], "no records"),
        (TABLE, "12", "no records"),
        (TABLE, [[1, 2], 3], "Record 2 is not a list"),
        (TABLE, [[1, 2], [1]], "Record 2 has 1 values. The model expects 2 values: age, blood pressure"),
        (TABLE, {"age": 1, "pulse": 2}, "Record 1 has no column blood pressure"),
        (TABLE, [1, "high"], "Column blood pressure of record 1 has the non-numeric value 'high'"),
        (TABLE, [None, 1], "Column age of record 1 is missing"),
        (TABLE, [-1.1e12, 1], "values within"),
        (TABLE, [np.inf, 1], "values within"),
        (TABLE, [10**400, 1], "values within"),
        (TABLE, np.zeros((100_001, 2)), "the limit for records of this size is 100000"),
        (
            SEQUENCES,
            [0, 3],
            "Step 2 of sequence 1 is not a valid symbol: 3. The model's symbols are the integers 0 to 2",
        ),
        (SEQUENCES, [-1], "symbols are the integers 0 to 2"),
        (SEQUENCES, [0.5], "symbols are the integers 0 to 2"),
        (SEQUENCES, [0] * 5, "5 steps"),
        (SEQUENCES, [[0], []], "0 steps"),
    ],
)
def test_invalid_records_are_rejected(offer: ModelInfo, records: Any, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        encode_query(records, offer)


def test_columns_are_matched_by_name() -> None:
    named = {"id": "x17", "Blood Pressure": "120", "age": 61}
    assert encode_query(named, TABLE) == encode_query([[61, 120]], TABLE) == encode_query(np.array([61.0, 120]), TABLE)
    for table in (pd.DataFrame([named]), pd.Series(named), [pd.Series(named)], pd.DataFrame([[61, 120]])):
        assert encode_query(table, TABLE) == encode_query(named, TABLE)


@pytest.mark.parametrize("wrong", [{"inputs": 0}, {"outputs": "1"}, {"columns": 1}, {"classes": ["\x1b"]}, {"more": 1}])
def test_malformed_model_info_is_rejected(wrong: Any) -> None:
    assert ModelInfo.from_message(asdict(TABLE)) == TABLE
    with pytest.raises(MessageRefused):
        ModelInfo.from_message(asdict(TABLE) | wrong)
