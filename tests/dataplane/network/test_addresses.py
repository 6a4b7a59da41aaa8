"""Listen and announce addresses."""

import pytest
import trio
from multiaddr import Multiaddr
from trio.abc import Clock

from swarmp2p.common.ports import free_ports
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.network import addresses
from swarmp2p.dataplane.network.addresses import (
    MAX_ANNOUNCED_INTERFACE_ADDRESSES,
    addresses_to_announce,
    choose_stable_listen_port,
    parse_announce_address,
    parse_listen_address,
)
from swarmp2p.dataplane.network.host import open_host
from tests.dataplane.network.host_support import key


def test_wildcard_expands_to_interface_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(addresses, "get_network_addrs", lambda family: ["10.1.1.1", "10.1.1.2", "10.1.1.3"])
    monkeypatch.setattr("socket.socket.connect", lambda *_: (_ for _ in ()).throw(OSError("no route")))
    assert addresses_to_announce([Multiaddr("/ip4/0.0.0.0/tcp/5"), Multiaddr("/ip4/127.0.0.1/tcp/6")]) == [
        Multiaddr("/ip4/10.1.1.1/tcp/5"),
        Multiaddr("/ip4/127.0.0.1/tcp/6"),
        Multiaddr("/ip4/10.1.1.2/tcp/5"),
    ]
    monkeypatch.setattr(addresses, "get_network_addrs", lambda family: [])
    assert addresses_to_announce([Multiaddr("/ip4/0.0.0.0/tcp/5")]) == [Multiaddr("/ip4/127.0.0.1/tcp/5")]
    assert addresses_to_announce([Multiaddr("/ip6/::/tcp/5")]) == [Multiaddr("/ip6/::1/tcp/5")]


async def test_wildcard_listener_is_reachable_at_its_announced_addresses(autojump_clock: Clock) -> None:
    with trio.fail_after(20):
        async with open_host(key("a").secret, ["/ip4/0.0.0.0/tcp/0"]) as a, open_host(key("b").secret) as b:
            told = a.multiaddrs()
            assert 1 <= len(told) <= MAX_ANNOUNCED_INTERFACE_ADDRESSES
            assert all("/0.0.0.0/" not in multiaddr for multiaddr in told)
            assert len("\n".join(told)) <= 256
            b.know(told)
            await b.wait_connected([a.address])


@pytest.mark.parametrize(
    ("written", "meant"),
    [
        ("192.0.2.7:4001", "/ip4/192.0.2.7/tcp/4001"),
        ("[2001:DB8:0::7]:4001", "/ip6/2001:db8::7/tcp/4001"),
        (" /ip4/192.0.2.7/tcp/4001\r\n", "/ip4/192.0.2.7/tcp/4001"),
    ],
)
def test_host_port_and_multiaddr_formats_are_accepted(written: str, meant: str) -> None:
    assert parse_listen_address(written) == parse_announce_address(written, "me") == Multiaddr(meant)


def test_hostnames_can_be_announced_but_not_listened_on() -> None:
    assert parse_announce_address("node.hospital.example:4001", "me") == Multiaddr(
        "/dns/node.hospital.example/tcp/4001"
    )
    assert parse_announce_address("/dns4/node.example/tcp/1/p2p/me", "me") == Multiaddr("/dns4/node.example/tcp/1")
    assert parse_listen_address("localhost:0") == Multiaddr("/ip4/127.0.0.1/tcp/0")
    for name in ("node.example:4001", "/dns4/node.example/tcp/4001"):
        with pytest.raises(ConfigError, match=r"not a hostname. Listen on 0.0.0.0:4001 instead, and .* --announce"):
            parse_listen_address(name)


@pytest.mark.parametrize(
    "wrong",
    ["", "4001", ":4001", "a.example", "a.example:x", "2001:db8::7:4001", "http://a.example:1", "/ip4/192.0.2.7:1"],
)
def test_malformed_address_is_rejected_with_an_example(wrong: str) -> None:
    with pytest.raises(ConfigError, match=r"expected a host and a TCP port. Use an address such as 0.0.0.0:4001 or"):
        parse_listen_address(wrong)
    with pytest.raises(
        ConfigError, match=r"expected a host and a TCP port. Use an address such as node.hospital.example:4001 or"
    ):
        parse_announce_address(wrong, "me")


def test_announcing_an_unreachable_address_or_foreign_peer_id_is_rejected() -> None:
    for nowhere in ("0.0.0.0:4001", "[::]:4001", "192.0.2.7:0"):
        with pytest.raises(ConfigError, match="is not reachable from other machines"):
            parse_announce_address(nowhere, "me")
    with pytest.raises(ConfigError, match=r"another peer. Remove the /p2p/ suffix, or use this peer's ID, me"):
        parse_announce_address("/ip4/192.0.2.7/tcp/1/p2p/you", "me")


async def test_announce_addresses_replace_listen_addresses(autojump_clock: Clock) -> None:
    (port,) = free_ports(1)
    where = [f"192.0.2.7:{port}", "node.example:4001"]
    async with open_host(key("a").secret, ["127.0.0.1:0"], where) as a, open_host(key("b").secret) as b:
        told = [f"/ip4/192.0.2.7/tcp/{port}", "/dns/node.example/tcp/4001"]
        assert a.multiaddrs() == [f"{each}/p2p/{a.peer_id}" for each in told]
        b.know([f"/ip4/127.0.0.1/tcp/{port}/p2p/{a.peer_id}"])  # the forwarded port
        with trio.fail_after(20):
            await b.wait_connected([a.address])


async def test_listening_on_a_foreign_address_suggests_announce() -> None:
    with pytest.raises(
        ConfigError, match=r"does not belong to this machine. Listen on 0.0.0.0:4001 instead, and .* --announce"
    ):
        async with open_host(key("a").secret, ["192.0.2.7:4001"]):
            raise AssertionError


def test_wildcard_falls_back_to_ipv6_and_then_loopback(monkeypatch: pytest.MonkeyPatch) -> None:
    ways = {"ip4": [], "ip6": ["2001:db8::7"]}
    monkeypatch.setattr(addresses, "_non_loopback_ip_addresses", ways.__getitem__)
    assert addresses_to_announce([parse_listen_address("0.0.0.0:4001")]) == [Multiaddr("/ip6/2001:db8::7/tcp/4001")]
    ways["ip6"] = []  # a machine without a network
    assert addresses_to_announce([parse_listen_address("0.0.0.0:4001")]) == [Multiaddr("/ip4/127.0.0.1/tcp/4001")]


async def test_previous_port_is_reused_if_free() -> None:
    me, (port,) = key("a").secret, free_ports(1)
    async with open_host(me, port=port) as a:
        told = a.multiaddrs()
        assert choose_stable_listen_port(told) == port
        async with open_host(key("b").secret, port=port) as b:
            assert choose_stable_listen_port(b.multiaddrs()) != port
    assert choose_stable_listen_port(["nonsense"]) != 0
