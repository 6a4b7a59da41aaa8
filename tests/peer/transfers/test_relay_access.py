"""Connection limits of a member that acts as a relay."""

import resource
from collections.abc import Iterator

import pytest

from swarmp2p.common.open_file_limit import raise_open_file_limit
from swarmp2p.peer.connections.relay_access import compute_relay_limits_for_bandwidth


@pytest.fixture
def few_files() -> Iterator[None]:
    """Lower the open file limit to that of a typical login shell."""
    usual, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, most))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, (usual, most))


def test_relay_connections_fit_within_the_open_file_limit(few_files: None) -> None:
    """Otherwise relaying could use up the peer's own file descriptors."""
    assert 6 * compute_relay_limits_for_bandwidth(100).max_pairs <= 1024
    raise_open_file_limit()
    files, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    assert files == most


def test_zero_bandwidth_disables_relaying() -> None:
    assert compute_relay_limits_for_bandwidth(0).max_pairs == 0
