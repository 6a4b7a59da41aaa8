"""The result of `swarmp2p check` for the port of a running peer."""

import pytest

from swarmp2p.project.diagnostics.check_result import CheckResult
from swarmp2p.project.diagnostics.health_checks import _check_own_port_reachable


@pytest.mark.parametrize(
    ("callers", "connected", "said"),
    [
        (2, 2, "2 members have connected to this port"),
        (1, 2, "1 member has connected to this port"),
        (
            0,
            2,
            "no member has connected to this port to send models, so they travel over outgoing connections",
        ),
        (0, 0, "no member has connected to this port"),
    ],
)
def test_port_check_counts_members_with_inbound_connections(callers: int, connected: int, said: str) -> None:
    here = {"listens": [], "dialled_by": ["0x01"] * callers, "connected": ["0x01"] * connected}
    assert _check_own_port_reachable(here) == CheckResult("port", f": {said}")
