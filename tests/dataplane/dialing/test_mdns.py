"""The names and filters of local discovery. These tests open no socket: see interop/peer/test_changed_addresses.py."""

import errno
import logging

import pytest
import trio
import zeroconf

from swarmp2p.dataplane.dialing import mdns
from swarmp2p.dataplane.dialing.address_book import AddressBook

CONTRACT, MEMBER, OTHER = bytes([1] * 20), bytes([2] * 20), bytes([3] * 20)


def test_a_name_is_a_label_that_differs_by_swarm_and_member() -> None:
    names = {mdns.instance_name(*pair) for pair in [(CONTRACT, MEMBER), (CONTRACT, OTHER), (OTHER, MEMBER)]}
    assert len(names) == 3
    for name in names:
        assert len(bytes.fromhex(name)) == 16
        assert not any(address.hex()[:8] in name for address in (CONTRACT, MEMBER, OTHER))


@pytest.mark.parametrize(
    "host", ["127.0.0.1", "224.0.0.251", "0.0.0.0", "0.1.2.3", "169.254.0.1", "255.255.255.255", "::1", "node.example"]
)
def test_only_another_machines_address_is_usable(host: str) -> None:
    assert mdns.usable_endpoints([(host, 4001), ("10.0.0.2", 0), ("10.0.0.2", 4001)]) == [("10.0.0.2", 4001)]


async def test_unavailable_multicast_is_retried_with_one_warning(
    autojump_clock: object, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    attempts = []

    def refuse(interfaces: list[str]) -> None:
        attempts.append(interfaces)
        raise OSError(errno.ENODEV, "No such device")

    monkeypatch.setattr(zeroconf, "Zeroconf", refuse)
    monkeypatch.setattr(mdns.LocalDiscovery, "_own_addresses", lambda self: (["10.0.0.2"], []))
    async with trio.open_nursery() as nursery:
        nursery.start_soon(mdns.LocalDiscovery(AddressBook(), MEMBER, CONTRACT, list, set).run)
        while len(attempts) < 3:
            await trio.sleep(mdns.RESTART_DELAY)
        nursery.cancel_scope.cancel()
    assert [record.levelno for record in caplog.records].count(logging.WARNING) == 1
