"""A row means the same alone, in any subset of its table, in each file format and for each purpose."""

import numpy as np
import pandas as pd
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmp2p import read_table
from swarmp2p.ml.tabular.data_dictionary import read_data_dictionary, read_site_settings
from swarmp2p.statistics.analyses.site_table import read_site_table
from swarmp2p.tables.prediction_table import read_prediction_table
from tests.tables.reader import SUFFIXES, save

pytestmark = pytest.mark.integration

DICTIONARY = """
label = "ill"
fields = [
  { name = "grade", type = "integer" },
  { name = "weight", missingValues = ["-9"] },
  { name = "egfr" },
  { name = "smokes", type = "boolean" },
  { name = "stage", type = "string", categories = ["Stage I", "None"] },
  { name = "ill", type = "boolean" },
]
"""
CODES = [-99, -9, -1, 8, 9, 99, 999]
MEANINGS = {
    "egfr": {"55": 55, "7.5": 7.5, ">90": 90, "<5": 2.5, "NA": np.nan, "": np.nan},
    "smokes": {"t": 1, "No": 0, "1": 1, "ja": 1, "": np.nan},
    "stage": {"Stage I": "Stage I", "stage i": "Stage I", "None": "None", "n/a": None},
    "ill": {"yes": 1, "no": 0},
}
ROWS = 60


@st.composite
def datasets(draw):
    """Return a table with codes and gaps, a site's settings, and the meaning of each cell."""
    rng = np.random.default_rng(draw(st.integers(0, 2**32)))
    rows = pd.DataFrame({"grade": rng.integers(1, 7, ROWS) * 1.0, "weight": rng.normal(80, 9, ROWS).round(2)})
    for name in rows:
        for cell in (np.nan, *draw(st.lists(st.sampled_from(CODES), min_size=1, max_size=2))):
            rows.loc[rng.choice(ROWS, draw(st.integers(1, 12))), name] = cell
    rows = rows.assign(**{name: rng.choice([*cells], ROWS) for name, cells in MEANINGS.items()})
    everywhere, in_grade = (draw(st.lists(st.sampled_from(CODES), max_size=2)) for _ in range(2))
    factor = draw(st.sampled_from([1, 0.4536]))
    own = (
        f"missing_values = {everywhere}\ngrade.missing_values = {in_grade}\nweight.factor = {factor}\n"
        'egfr.value_map = { "<5" = 2.5 }\nsmokes.value_map = { ja = "yes" }'
    )
    for name, missing in (("grade", in_grade), ("weight", [-9])):
        real = ", ".join(f'"{code}" = {code}' for code in CODES if code not in (*everywhere, *missing))
        own += f"\n{name}.value_map = {{ {real} }}"
    expected = rows.assign(
        grade=rows.grade.mask(rows.grade.isin([*everywhere, *in_grade])),
        weight=rows.weight.mask(rows.weight.isin([*everywhere, -9])) * factor,
        **{name: rows[name].map(cells) for name, cells in MEANINGS.items()},
    )
    return rows, own, expected.astype(dict.fromkeys(rows, float) | {"stage": pd.CategoricalDtype(["Stage I", "None"])})


@pytest.mark.parametrize("suffix", SUFFIXES)
@settings(max_examples=12)
@given(dataset=datasets(), order=st.permutations(range(ROWS)), size=st.integers(2, ROWS))
def test_a_row_is_read_identically_everywhere(tmp_path_factory, suffix, dataset, order, size):
    rows, own, expected = dataset
    folder = tmp_path_factory.mktemp("pure")
    (folder / "data.toml").write_text(DICTIONARY)
    (folder / "own.toml").write_text(own)
    dictionary = read_data_dictionary(folder / "data.toml")
    for subset in (rows.index, order[:size], order[:1], [rows.grade.abs().idxmax()]):
        path = save(rows.loc[subset], folder / f"t.{suffix}")
        meant = expected.loc[subset].reset_index(drop=True)
        for frame in (
            read_table(path, folder / "data.toml"),
            read_site_table(path, dictionary, read_site_settings(folder / "own.toml", dictionary))[meant.columns],
            read_prediction_table(path, dictionary, folder / "own.toml", (), dictionary.fields[:-1]).rows.assign(
                ill=meant.ill
            ),
        ):
            pd.testing.assert_frame_equal(frame, meant, check_exact=True)
