"""Generators of the test vectors for tickets, manifests, masked updates, the roster, the merge plan and light devices.

Run `python -m tests.vectors` to write them to interop/vectors/. The generators follow the text of the specification, and
use swarmp2p only for keys, signatures and Keccak-256. The tests beside them check swarmp2p against the files.
"""

import json
from pathlib import Path
from typing import Any

import pytest

FOLDER = Path(__file__).parents[2] / "interop" / "vectors"
NAMES = ("tickets", "manifests", "masked", "masked_grid", "roster", "merge_plan", "light_devices")
"""Each name is that of a file in `FOLDER`, and of the module whose function `vectors` returns its content."""


def read_vectors(name: str) -> dict[str, Any]:
    return json.loads((FOLDER / f"{name}.json").read_text(encoding="utf-8"))


def each_case(cases: list[dict[str, Any]]) -> pytest.MarkDecorator:
    """Run a test with each of `cases` as its argument `case`."""
    return pytest.mark.parametrize("case", cases, ids=[case["name"] for case in cases])
