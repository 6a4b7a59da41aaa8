"""The files equal what the generators derive from the specification."""

from importlib import import_module

import pytest

from tests.vectors import NAMES, read_vectors


@pytest.mark.parametrize("name", NAMES)
def test_file_is_up_to_date(name: str) -> None:
    assert read_vectors(name) == import_module(f"tests.vectors.{name}").vectors(), "Run `python -m tests.vectors`."
