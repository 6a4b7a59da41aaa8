"""Row selection for each supported dataset type."""

from typing import Any

import numpy as np
import pytest

from swarmp2p.simulation.data import get_column, get_labels, sample_count, select_rows

ROWS = np.array([0, 2])


class Table:
    """Imitates a Hugging Face dataset."""

    def __init__(self, columns: dict[str, list[Any]]) -> None:
        self.columns_ = columns
        self.column_names = list(columns)
        self.shape = len(next(iter(columns.values()))), len(columns)

    def __getitem__(self, name: str) -> list[Any]:
        return self.columns_[name]

    def select(self, rows: Any) -> "Table":
        return Table({name: [values[row] for row in rows] for name, values in self.columns_.items()})


@pytest.mark.parametrize(
    ("data", "part"),
    [
        (np.arange(3), [0, 2]),
        (["a", "b", "c"], ["a", "c"]),
        ((np.arange(3), ["a", "b", "c"]), ([0, 2], ["a", "c"])),
        ({"x": np.arange(3)}, {"x": [0, 2]}),
    ],
    ids=["array", "list", "several", "by name"],
)
def test_row_selection_preserves_the_container_type(data: Any, part: Any) -> None:
    def plain(some: Any) -> Any:
        if isinstance(some, tuple):
            return tuple(map(plain, some))
        return {name: plain(each) for name, each in some.items()} if isinstance(some, dict) else list(some)

    assert sample_count(data) == 3
    assert type(select_rows(data, ROWS)) is type(data)
    assert plain(select_rows(data, ROWS)) == part


def test_hugging_face_style_dataset_supports_row_and_column_selection() -> None:
    data = Table({"x": [1, 2, 3], "kind": ["a", "b", "a"]})
    assert sample_count(data) == 3
    assert get_column(data, "kind").tolist() == get_labels(data, "kind").tolist() == ["a", "b", "a"]
    assert select_rows(data, ROWS).columns_ == {"x": [1, 3], "kind": ["a", "a"]}
