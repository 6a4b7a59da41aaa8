"""The names and filters of local discovery. These tests open no socket: see interop/peer/test_changed_addresses.py."""

import errno
import logging
import random
from unittest.mock import Mock

import pytest
import trio
import zeroconf

from swarmp2p.dataplane.dialing import mdns
from swarmp2p.dataplane.dialing.address_book import AddressBook
from swarmp2p.dataplane.dialing.zeroconf_patches import use_private_random_numbers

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


def test_delayed_answers_leave_the_global_random_generator_alone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(zeroconf._core, "create_sockets", lambda *_, **__: (None, []))
    monkeypatch.setattr(zeroconf.Zeroconf, "start", Mock())
    monkeypatch.setattr(zeroconf.Zeroconf, "async_send", send := Mock())
    use_private_random_numbers()
    responder = zeroconf.Zeroconf()
    responder.loop = Mock()
    name = f"member.{mdns.SERVICE_TYPE}"
    responder.registry.async_add(zeroconf.ServiceInfo(mdns.SERVICE_TYPE, name, port=4001, server="member.local."))
    query = zeroconf.DNSOutgoing(0)
    for each in (name, f"other.{mdns.SERVICE_TYPE}"):  # A single question would be answered at once.
        query.add_question(zeroconf.DNSQuestion(each, 33, 1))
    received = zeroconf.DNSIncoming(query.packets()[0], now=zeroconf.current_time_millis() - 1000)
    seeded = random.getstate()

    for _ in range(3):
        responder.query_handler.handle_assembled_query([received], "10.0.0.2", 5353, None, ())

    assert random.getstate() == seeded
    ((delay, send_answers),) = (call.args for call in responder.loop.call_later.mock_calls)
    assert 0.02 <= delay <= 0.12
    send_answers()
    assert [record.port for call in send.mock_calls for record, _ in call.args[0].answers] == [4001]


def test_every_interface_is_announced_with_a_valid_txt_record(monkeypatch: pytest.MonkeyPatch) -> None:
    addresses = ["10.0.0.2", "172.17.0.1", "192.168.1.2"]
    monkeypatch.setattr(mdns, "get_network_addrs", lambda _: addresses)
    discovery = mdns.LocalDiscovery(AddressBook(), MEMBER, CONTRACT, lambda: [("0.0.0.0", 4001)], set)
    interfaces, endpoints = discovery._own_addresses()
    discovery._announce(responder := Mock(), endpoints)
    (service,) = responder.register_service.call_args.args
    assert interfaces == sorted(service.parsed_addresses()) == addresses
    assert service.dns_text().text == b"\0"
    nearest = mdns.nearest_first(endpoints, ["172.17.0.1", "192.168.1.7"])
    assert [host for host, _ in nearest] == ["192.168.1.2", "10.0.0.2", "172.17.0.1"]
