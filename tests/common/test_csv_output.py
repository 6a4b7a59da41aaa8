"""No CSV output contains a formula, whichever separator a spreadsheet assumes."""

import csv
import io
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

import swarmp2p
from swarmp2p.common.csv_output import format_csv
from swarmp2p.peer.evaluation.predictions import Predictions, predictions_to_csv
from swarmp2p.reporting import rounds_table
from tests.reporting.told_swarm import ToldSwarm


def formulas_in(text):
    cells = (
        cell for each in ",;\t" for row in csv.reader(io.StringIO(text, newline=""), delimiter=each) for cell in row
    )
    return [cell for cell in cells if cell.lstrip().startswith(("=", "+", "-", "@"))]


@pytest.mark.integration
@given(st.lists(st.text('=+-@;,"\t\r\n a', max_size=8), min_size=1, max_size=3))
def test_no_text_becomes_a_formula(cells):
    assert formulas_in(format_csv([cells, cells])) == []


@pytest.mark.parametrize("text", ["-1", "+0.5", "-1e-05", "a-b", "(0, -1]", "well; ill", 'say "no"', "süd"])
def test_numbers_and_harmless_text_stay_unchanged(text):
    assert [*csv.reader(io.StringIO(format_csv([[text, -2.5, None]])))] == [[text, "-2.5", ""]]


def test_names_of_classes_and_members_are_escaped_in_cells_and_headers():
    name = "ill;=1+1;"
    found = Predictions(model="b" + "a" * 58, classes=("well", name), rows=[1], truth=[1], probabilities=[[0.1, 0.9]])
    swarm = ToldSwarm(2, 1)
    board = swarm.board()
    board.names = {swarm.address(1): name}
    for text in (predictions_to_csv([(name, [found])], lambda _: name), "".join(rounds_table.rounds_csv(board))):
        assert "ill;'=1+1;" in text
        assert formulas_in(text) == []


def test_the_package_has_one_csv_writer():
    sources = Path(swarmp2p.__file__).parent.rglob("*.py")
    writers = [path.name for path in sources if re.search(r"csv\.(Dict)?[wW]riter", path.read_text(encoding="utf-8"))]
    # Apptainer's option --mount has the syntax of CSV. No spreadsheet reads it, and escaping would change its paths.
    assert sorted(writers) == ["apptainer.py", "csv_output.py"]
