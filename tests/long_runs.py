"""Marks slow test cases that have quicker equivalents, so that only `make accept-tests` runs them."""

from collections.abc import Iterable
from typing import Any

import pytest


def long_cases(cases: Iterable[Any]) -> list[Any]:
    """Mark each case of a `parametrize` list as `long`."""
    return [pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.long) for case in cases]
