"""Finding free ports outside the ephemeral range."""

import socket
from contextlib import ExitStack
from pathlib import Path

import pytest

from swarmp2p.common import ports
from swarmp2p.core.errors import PortInUse

HOST = "127.0.0.1"


def test_free_ports_are_outside_the_ephemeral_range() -> None:
    found = ports.free_ports(50)
    assert len(set(found)) == 50
    with ExitStack() as stack:
        listening = stack.enter_context(socket.create_server((HOST, 0)))
        for _ in range(50):
            stack.enter_context(socket.create_connection(listening.getsockname()))
        # Port 0 is served from the same range as outgoing connections.
        lowest, highest = ports._ephemeral_port_range()
        assert lowest <= listening.getsockname()[1] <= highest
        assert not any(lowest <= port <= highest for port in found)
        for port in found:
            stack.enter_context(socket.create_server((HOST, port)))


def test_port_in_use_is_not_reported_as_free(monkeypatch: pytest.MonkeyPatch) -> None:
    three = ports.free_ports(3)
    monkeypatch.setattr(ports, "_sample_non_ephemeral_ports", lambda: iter(three))
    with socket.create_server((HOST, three[1])):
        assert ports.free_ports(2) == [three[0], three[2]]
        assert three[1] not in ports.free_ports(3)
        with pytest.raises(PortInUse, match=str(three[1])):
            ports.require_free_ports(three, HOST)
    assert ports.free_ports(3) == three
    ports.require_free_ports(three, HOST)


def test_ephemeral_range_defaults_to_the_iana_range(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(ports, "_EPHEMERAL_RANGE_FILE", tmp_path / "none")
    assert ports._ephemeral_port_range() == (49152, 65535)
    assert all(10000 <= port < 49152 for port in ports.free_ports(5))


def test_the_kernel_chooses_if_all_ports_are_ephemeral(monkeypatch):
    monkeypatch.setattr(ports, "_ephemeral_port_range", lambda: (1024, 65535))
    found = ports.free_ports(5)
    assert len({*found} - {0}) == 5
    ports.require_free_ports(found, HOST)
