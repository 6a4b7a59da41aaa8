"""The heart example's data dictionary detects a differently encoded column, which the hospital corrects in own.toml."""

from collections.abc import Callable
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from swarmp2p import ConfigError, read_table

HEART = Path(__file__).parents[2] / "examples" / "heart"


def _unit(rows: pd.DataFrame) -> None:
    rows["chol"] = (rows["chol"] / 38.67).round(4)


def _swapped(rows: pd.DataFrame) -> None:
    rows[["age", "chol"]] = rows[["chol", "age"]].to_numpy()


def _rename_labels(rows: pd.DataFrame) -> None:
    rows["num"] = np.where(rows["num"] > 0, "sick", "healthy")


def _missing_as_9999(rows: pd.DataFrame) -> None:
    rows["chol"] = rows["chol"].fillna(9999)


def _missing_as_minus_9(rows: pd.DataFrame) -> None:
    rows["trestbps"] = rows["trestbps"].fillna(-9)


MISTAKES = {
    "another unit": (
        _unit,
        r"chol: 3\.4135 is outside the allowed range of 50 to 800 mg/dl\. 100%",
        "chol = { factor = 38.67 }",
    ),
    "two columns swapped": (
        _swapped,
        "age: 132 is outside the allowed range of 0 to 120 years",
        'age = { column = "chol" }\nchol = { column = "age" }',
    ),
    "other words": (
        _rename_labels,
        "num: 'healthy' is not an allowed value",
        'num = { value_map = { healthy = "0", sick = "1" } }',
    ),
    "a number for gaps": (
        _missing_as_9999,
        "chol: 9999 is outside the allowed range of 50 to 800 mg/dl",
        'missingValues = ["9999"]',
    ),
    "-9 for gaps": (
        _missing_as_minus_9,
        "trestbps: -9 is outside the allowed range of 0 to 300 mmHg",
        'missingValues = ["-9"]',
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize("mistake", MISTAKES)
def test_miscoded_column_is_reported_and_own_toml_corrects_it(tmp_path: Path, mistake: str) -> None:
    change, told, mend = MISTAKES[mistake]
    assert isinstance(change, Callable)
    rows = pd.read_csv(HEART / "heart.csv")
    rows = rows[rows["hospital"] == "Hungary"].astype({"chol": float})
    path = tmp_path / "patients.csv"
    rows.to_csv(path, index=False)
    meant = read_table(path, HEART / "data.toml")
    change(rows)
    rows.to_csv(path, index=False)
    with pytest.raises(ConfigError, match=told):
        read_table(path, HEART / "data.toml")
    (tmp_path / "own.toml").write_text(mend)
    mended = read_table(path, HEART / "data.toml")
    mended["num"], meant["num"] = mended["num"] != "0", meant["num"] != "0"
    pd.testing.assert_frame_equal(mended, meant, atol=0.01)
