"""Transfer of loaded tables to a training script, and recognition of their rows in the script's data."""

import json
from pathlib import Path
from typing import Any

import pandas as pd
from numpy.typing import NDArray


def write_table_json(rows: pd.DataFrame, path: Path) -> None:
    """Write a DataFrame as JSON, so that the training script, which runs in another process, can read it with any
    version of pandas.
    """
    columns = [
        (name, column.cat.codes.tolist(), column.cat.categories.tolist())
        if column.dtype == "category"
        else (name, column.tolist(), None)
        for name, column in rows.items()
    ]
    path.write_text(json.dumps(columns), encoding="utf-8")


def read_table_json(path: Path) -> pd.DataFrame:
    """Read a table that `write_table_json` wrote."""
    columns = json.loads(path.read_bytes())
    return pd.DataFrame(
        {
            name: values if categories is None else pd.Categorical.from_codes(values, categories)
            for name, values, categories in columns
        }
    )


def are_all_samples_in_table(table: pd.DataFrame, x: Any, targets: NDArray[Any] | None) -> bool:
    """Return whether all rows of `x` occur in `table`, each with its target in one of the remaining columns."""
    if not isinstance(x, pd.DataFrame) or not {*x.columns} <= {*table.columns}:
        return False

    def is_within(part: pd.DataFrame) -> bool:
        hashes, table_hashes = (
            pd.util.hash_pandas_object(frame, index=False) for frame in (part, table[[*part.columns]])
        )
        return bool(hashes.isin(table_hashes).all())

    if targets is None:
        return is_within(x)
    others = table.columns.difference(x.columns) if targets.ndim == 1 else ()
    return any(is_within(x.assign(**{name: targets})) for name in others)
