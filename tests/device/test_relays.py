"""Light devices reach gateways without an open port through a real standalone relay."""

import socket
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from threading import Event

import pytest
import trio

from swarmp2p import BlockingSwarmPeer, PeerUnreachable, check_in
from swarmp2p.common.identity import Key
from swarmp2p.common.ports import free_ports
from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.common.ticket_format import TicketFields
from swarmp2p.device import client as client_module
from swarmp2p.device.addresses import address_of
from swarmp2p.peer.relay.standalone_relay import open_standalone_relay
from tests.device.support import ObservedGateway, Shift, cut_off, found_gateway


def behind_firewall(stack):
    """Return a peer's options that announce a port which refuses all connections."""
    closed = stack.enter_context(socket.socket())
    closed.bind(("127.0.0.1", 0))
    return {"listen": f"127.0.0.1:{free_ports(1)[0]}", "announce": f"127.0.0.1:{closed.getsockname()[1]}"}


@pytest.mark.parametrize("seed", range(20))
def test_a_device_derives_the_same_address_as_a_member(seed):
    key = Key.from_seed(str(seed))
    assert address_of(key.public) == key.address


@pytest.mark.parametrize(("seconds", "expected"), [(0, 400_000), (2, 200_000), (8, 50_000), (19, 32_768)])
def test_the_pieces_of_an_upload_follow_the_speed_of_its_route(seconds, expected):
    assert client_module._choose_piece_size(100_000, seconds) == expected


@pytest.fixture
def relay(tmp_path):
    started, stop = Future(), Event()

    async def run():
        async with open_standalone_relay(tmp_path / "relay", listen=["127.0.0.1:0"]) as running:
            started.set_result(running)
            await trio.to_thread.run_sync(stop.wait)

    with ThreadPoolExecutor(1) as thread:
        ended = thread.submit(trio.run, run)
        yield started.result(60)
        stop.set()
        ended.result()


@pytest.mark.integration
def test_devices_train_at_two_gateways_through_a_relay(tmp_path, relay, monkeypatch):
    first, second = ObservedGateway(), ObservedGateway()
    with ExitStack() as stack:
        options = {"relay": str(relay.string), **behind_firewall(stack)}
        founder = stack.enter_context(found_gateway(tmp_path / "first", first, members=2, **options))
        options = {"home": tmp_path / "second", "learner": second, **behind_firewall(stack)}
        stack.enter_context(BlockingSwarmPeer.join(founder.ticket("second"), **options))
        for gateway in (first, second):
            gateway.next_model()
        tickets = {name: founder.device_ticket(name) for name in "abc"}
        for name, ticket in tickets.items():
            check_in(ticket, home=tmp_path / name, learner=Shift(0, rows=0))

        fields = TicketFields.read(tickets["a"])
        impostor = replace(RelayPass.from_bytes(fields.relays[0]), relay=Key.generate().address)
        with pytest.raises(PeerUnreachable, match=r"the relay at .* has another key"):
            check_in(str(replace(fields, relays=(impostor.to_bytes(),))), home=tmp_path / "wary")

        routes = cut_off(monkeypatch, fields.inviter)
        for name in tickets:
            assert check_in(home=tmp_path / name, learner=Shift(2)).has_uploaded
        assert routes
        assert all(route.relay is not None for route in routes)
        assert first.next_model() == pytest.approx(2, rel=0.02)
