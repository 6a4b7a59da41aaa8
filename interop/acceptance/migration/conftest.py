import pytest

from interop.acceptance.migration.support import offline_host


@pytest.fixture
def terminal():
    """A function that opens a terminal in a directory. All terminals of a test share a host without a network."""
    with offline_host() as open_terminal:
        yield open_terminal
