"""Identifiers and warnings in the output of `predict`."""

import numpy as np
import pandas as pd
import pytest

from swarmp2p import ConfigError, swarm_scaler
from swarmp2p.ml.tabular.data_dictionary import ColumnDefinition, DataDictionary
from swarmp2p.tables.prediction_table import read_prediction_table
from swarmp2p.tables.training_ranges import (
    PLAUSIBLE,
    TOO_HIGH,
    TOO_LOW,
    compare_with_training,
)
from tests.tables.reader import SUFFIXES, save


def patients(count, seed):
    rng = np.random.default_rng(seed)
    return pd.DataFrame(
        {
            "age": rng.uniform(40, 85, count).round(),
            "creatinine": rng.lognormal(0, 0.3, count),
            "cholesterol": rng.normal(240, 50, count) * (rng.random(count) > 0.1),
            "weight": rng.normal(80, 14, count),
            "crp": rng.lognormal(1, 1, count).round(1),
            "rare": (rng.random(count) < 0.002) * 1.0,
        }
    )


TRAINING = patients(600, 0)


def test_hardly_any_patient_of_the_same_population_is_flagged():
    assert (compare_with_training(patients(10_000, 1), [TRAINING]) != PLAUSIBLE).any(axis=1).mean() < 0.002


@pytest.mark.parametrize(
    ("name", "cells", "verdict"),
    [
        ("creatinine", [70], TOO_HIGH),
        ("cholesterol", [5.2], TOO_LOW),
        ("age", [999], TOO_HIGH),
        ("crp", [-9], TOO_LOW),
        ("weight", [150, 160, 170, 180, 190], TOO_HIGH),
        ("weight", [150], PLAUSIBLE),
        ("age", [30, 95, np.nan], PLAUSIBLE),
    ],
)
def test_other_units_and_codes_are_far_from_the_training_data(name, cells, verdict):
    for scaled in ((), scale_with(TRAINING, patients(600, 2))):
        assert (compare_with_training(pd.DataFrame({name: cells}, dtype=float), [TRAINING], scaled) == verdict).all()


def scale_with(own, other, prepare=pd.DataFrame):
    scaler, pooled = swarm_scaler(prepare(own)), swarm_scaler(prepare(pd.concat([own, other])))
    pooled.used()
    scaler.set_weights(pooled.get_weights())
    return scaler.describe_columns()


@pytest.mark.parametrize("prepare", [pd.DataFrame, np.asarray])
def test_patients_who_are_ordinary_at_another_site_are_not_flagged(prepare):
    other = TRAINING.assign(age=TRAINING.age / 2, creatinine=TRAINING.creatinine + 5)
    assert (compare_with_training(other, [TRAINING]) != PLAUSIBLE).any(axis=1).all()
    scaled = scale_with(TRAINING, other, prepare)
    assert (compare_with_training(other, [TRAINING], scaled) == PLAUSIBLE).all()
    assert (compare_with_training(other.assign(creatinine=70.0), [TRAINING], scaled)[:, 1] == TOO_HIGH).all()


def test_statistics_of_a_transformed_column_do_not_widen_the_range():
    scaled = scale_with(TRAINING, TRAINING, lambda frame: frame * 88)
    assert compare_with_training(pd.DataFrame({"creatinine": [70.0]}), [TRAINING], scaled) == TOO_HIGH


def predict(path, keep=(), own=None, tables=(TRAINING,)):
    dictionary = DataDictionary((ColumnDefinition("age"), ColumnDefinition("creatinine")))
    new = read_prediction_table(path, dictionary, own, keep, dictionary.fields)
    assert [*new.rows] == ["age", "creatinine"]
    verdicts = compare_with_training(new.rows, tables)
    return new.annotate(pd.DataFrame({"prediction": new.rows.age}), verdicts)


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_output_has_identifiers_in_order_with_warnings_and_one_summary(tmp_path, suffix, caplog):
    rows = {"name": [*"ABC"], "MRN": ["999", "007", "1"], "age": [50, 60, 999], "creatinine": [1, 70, None]}
    (own := tmp_path / "own.toml").write_text('missingValues = ["999"]')
    output = predict(save(pd.DataFrame(rows), tmp_path / f"t.{suffix}"), own=own)
    assert output.to_csv(index=False).splitlines() == [
        "prediction,MRN,warning",
        "50.0,999,",
        "60.0,007,creatinine is far above this site's training data",
        ",1,all predictors are empty",
    ]
    [summary] = caplog.messages
    assert "2 of 3 predictions" in summary


def test_any_column_can_be_kept(tmp_path, caplog):
    (path := tmp_path / "t.csv").write_text("bed,age,creatinine,warning\n4b,50,1,\n")
    assert [*predict(path, ["bed", "age"]).iloc[0]] == [50, "4b", "50", ""]
    assert not caplog.messages
    for name, problem in (("room", "no column 'room'"), ("warning", "already has a column")):
        with pytest.raises(ConfigError, match=problem):
            predict(path, [name])


def test_rows_are_numbered_if_blank_lines_would_misalign_them(tmp_path):
    (path := tmp_path / "t.csv").write_text("age,creatinine\n50,1\n\n60,1\n")
    assert [*predict(path).row] == [2, 4]


def test_an_empty_column_is_reported(tmp_path, caplog):
    (path := tmp_path / "t.csv").write_text("age,creatinine\n" + "50,\n" * 10)
    predict(path)
    assert caplog.messages == ["No row has a value for creatinine."]


def test_columns_without_training_values_are_reported_as_unchecked(tmp_path, caplog):
    (path := tmp_path / "t.csv").write_text("age,creatinine\n50,70\n")
    assert [*predict(path, tables=[TRAINING.assign(creatinine=np.nan)]).warning] == [""]
    assert "Check the units of creatinine yourself, because this project folder lacks the training table" in caplog.text


def test_undeclared_code_does_not_widen_the_range_and_a_rare_low_value_does():
    training = pd.DataFrame({"creatinine": [*np.linspace(0.6, 2, 1000), 0.05, *[999] * 6]})
    verdicts = compare_with_training(pd.DataFrame({"creatinine": [97.2, 999, 0.04, 0.01]}), [training])
    assert verdicts[:, 0].tolist() == [TOO_HIGH, TOO_HIGH, PLAUSIBLE, TOO_LOW]


@pytest.mark.parametrize("ages", [[], [*range(40, 80)]])
def test_an_extreme_value_is_marked_and_never_replaced(tmp_path, ages):
    path = save(pd.DataFrame({"age": [650, *ages], "creatinine": 1}), tmp_path / "t.csv")
    output = predict(path, tables=[TRAINING.shift()])
    assert [*output.prediction] == [650, *ages]
    assert [*output.warning] == ["age is far above this site's training data", *[""] * len(ages)]


def test_an_undeclared_code_is_refused(tmp_path):
    path = save(pd.DataFrame({"age": [999, *range(40, 80)], "creatinine": 1}), tmp_path / "t.csv")
    with pytest.raises(ConfigError, match=r'age\.missing_values = \["999"\]'):
        predict(path, tables=[TRAINING])


def test_a_row_with_an_unexpected_value_does_not_stop_the_others(tmp_path):
    fields = (
        ColumnDefinition("age", maximum=500),
        ColumnDefinition("ward", "string", categories=("a",)),
        ColumnDefinition("drug", "string", categories=("x", "other"), other_values="other"),
    )
    (path := tmp_path / "t.csv").write_text(
        "id,age,ward,drug\n1,50,b,x\n2,400,a,x\n3,old,a,x\n4,600,a,x\n5,60,a,y\n6,70,a,x"
    )
    new = read_prediction_table(path, DataDictionary(fields), None, (), fields)
    output = new.annotate(pd.DataFrame({"prediction": new.rows.age}), compare_with_training(new.rows, [TRAINING]))
    np.testing.assert_equal([*output.prediction], [np.nan, 400, np.nan, np.nan, 60, 70])
    assert [*output.id] == [*"123456"]
    assert [text.partition(" ")[0] for text in output.warning] == ["ward", "age", "age", "age", "drug", ""]

    path.write_text("age,ward,drug\n480,a,x\n600,a,x\n720,a,x")
    with pytest.raises(ConfigError, match=r"age\.factor"):
        read_prediction_table(path, DataDictionary(fields), None, (), fields)


@pytest.mark.integration
def test_a_wide_table_marks_shifted_rows_and_columns_but_not_chance():
    training, rows = (pd.DataFrame(part) for part in np.split(np.random.default_rng(0).standard_t(5, (60, 500)), 2))
    rows.iloc[0] += 100
    rows[7] += 100
    is_marked = compare_with_training(rows, [training]) != PLAUSIBLE
    assert is_marked[0].all()
    assert is_marked[:, 7].all()
    assert not np.delete(is_marked[1:], 7, axis=1).any()
