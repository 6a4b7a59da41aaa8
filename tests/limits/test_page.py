"""The figures in docs/reference/limits.md equal the constants that the page names.

To document a limit, add a table row whose second cell has the figures and whose last cell has the constants, in
the same order.
"""

import dataclasses
import pkgutil
import re
from pathlib import Path

import pytest

from tests.limits.cap import MEMORY_CAP

PAGE = (Path(__file__).parents[2] / "docs/reference/limits.md").read_text(encoding="utf-8")
CELLS = [[cell.strip() for cell in line.strip("|").split("|")] for line in PAGE.splitlines() if line.startswith("| ")]
# tests/sandbox/test_launch_plan.py compares the sandbox's table, whose rows begin with a key.
ROWS = [row for row in CELLS if row[0] != "Limit" and "`" not in row[0]]
UNITS = {"KiB": 2**10, "MiB": 2**20, "GiB": 2**30, "minutes": 60, "hours": 3600}


def value_of(name):
    owner, _, attribute = f"swarmp2p.{name}".rpartition(".")
    found = pkgutil.resolve_name(owner)
    return getattr(found() if dataclasses.is_dataclass(found) else found, attribute)


@pytest.mark.parametrize("row", ROWS, ids=lambda row: row[0])
def test_the_figures_equal_the_constants(row):
    figures = re.findall(r"(\d+(?:,\d{3})*(?:\.\d+)?) ?(\w*)", row[1])
    assert figures
    documented = [float(number.replace(",", "")) * UNITS.get(unit, 1) for number, unit in figures]
    assert documented == [value_of(name) for name in re.findall(r"`([\w.]+)`", row[-1])]


def test_the_memory_cap_is_in_force():
    with pytest.raises(MemoryError):
        bytearray(2 * MEMORY_CAP)
