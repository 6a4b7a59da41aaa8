"""Limits of the dashboard, the embedded chain, and the port for private predictions."""

import logging
from contextlib import AsyncExitStack, suppress

import httpx
import pytest
import trio

from swarmp2p import timeouts
from swarmp2p.apps.private_inference import server
from swarmp2p.apps.private_inference.channel import MAX_BULK_DATA_MESSAGE_BYTES, AuthenticatedChannelFactory
from swarmp2p.control.devchain.embedded import server as chain_server
from swarmp2p.core.errors import NoAnswer
from swarmp2p.reporting import server as dashboard
from tests.apps.private_inference.conversation_support import NAMES, announce
from tests.apps.private_inference.conversation_support import connect as connect_as
from tests.apps.private_inference.party import ASKER, KEYS, model_of, network, open_party
from tests.control.devchain.chain_server_support import chain
from tests.limits.support import CHAIN_ID, HOLDER, MEMBER, STRANGER, before_idle_timeout, read_to_end, until
from tests.reporting.told_swarm import ToldSwarm


async def connect(url):
    return await trio.open_tcp_stream("127.0.0.1", httpx.URL(url).port)


async def drip_until_closed(stream, start):
    with before_idle_timeout(), suppress(trio.BrokenResourceError):
        await stream.send_all(start)
        while True:
            await stream.send_all(b"x")
            await trio.sleep(0.02)


async def test_the_dashboard_limits_size_time_and_rate(monkeypatch):
    monkeypatch.setattr(dashboard._DashboardRequestHandler, "timeout", 0.5)
    monkeypatch.setattr(dashboard, "MAX_REQUESTS_PER_SECOND", 0.01)
    monkeypatch.setattr(dashboard, "MAX_REQUEST_BURST", 2)
    with dashboard.serve_dashboard(ToldSwarm(2, 1).board()) as url:
        async with await connect(url) as stream:
            await stream.send_all(b"GET / HTTP/1.1\r\nName: ".ljust(dashboard.MAX_REQUEST_HEAD_BYTES, b"x"))
            assert b"request headers exceed the limit of 65,536 bytes" in await read_to_end(stream)
        async with await connect(url) as stream:
            await drip_until_closed(stream, b"GET / HTTP/1.1\r\nName: ")
        async with httpx.AsyncClient(trust_env=False) as client:
            responses = [await client.get(url) for _ in range(3)]
        assert [each.status_code for each in responses] == [200, 200, 429]
        assert "limit is 0.01 requests per second" in responses[-1].text


async def test_idle_connections_do_not_block_the_dashboard(monkeypatch, caplog):
    caplog.set_level(logging.INFO, "swarmp2p")
    monkeypatch.setattr(dashboard, "MAX_CONNECTIONS", 3)
    with dashboard.serve_dashboard(ToldSwarm(2, 1).board()) as url:
        async with AsyncExitStack() as stack, httpx.AsyncClient(trust_env=False) as client:
            for _ in range(8):
                await stack.enter_async_context(await connect(url))
            await until(lambda: caplog.text.count("limit of 3 connections") == 5)
            assert (await client.get(url)).status_code == 200


@pytest.mark.integration
async def test_the_embedded_chain_limits_size_time_and_the_rate_of_other_machines(tmp_path, monkeypatch):
    monkeypatch.setattr(chain_server, "MAX_REQUESTS_PER_SECOND_PER_IP", 0.01)
    monkeypatch.setattr(chain_server, "MAX_REQUEST_BURST_PER_IP", 2)
    monkeypatch.setattr(chain_server, "REQUEST_TIMEOUT", 0.5)
    monkeypatch.setattr(chain_server, "IDLE_CONNECTION_TIMEOUT", 0.5)
    head = b"POST / HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\nContent-Length: %d\r\n\r\n"
    async with chain(tmp_path) as endpoint:

        async def exchange(data):
            async with await connect(endpoint.url) as stream:
                await stream.send_all(data)
                return await read_to_end(stream)

        assert b"larger than the limit of 2097152 bytes" in await exchange(head % 2**31)
        assert b"limit is 0.5 seconds" in await exchange(head % 10)
        three = (head % len(CHAIN_ID) + CHAIN_ID) * 3
        assert (await exchange(three)).count(b"HTTP/1.1 200") == 3
        monkeypatch.setattr(chain_server, "_LOOPBACK_SOURCE_ADDRESSES", ())
        limited = await exchange(three)
        assert limited.count(b"HTTP/1.1 200") == 2
        assert b"limit is 0.01 requests per second" in limited


@pytest.mark.integration
async def test_strangers_do_not_block_private_predictions(tmp_path, monkeypatch, caplog):
    caplog.set_level(logging.INFO, "swarmp2p")
    monkeypatch.setattr(server, "MAX_NOT_YET_AUTHORIZED_CONNECTIONS", 3)
    async with open_party(tmp_path, model_of(tmp_path, network(2, 1), "values")) as party, AsyncExitStack() as stack:
        port = int(party.members[KEYS[0].address].rpartition(":")[2])
        idle = [await stack.enter_async_context(await trio.open_tcp_stream("127.0.0.1", port)) for _ in range(80)]
        await read_to_end(idle[0])
        await until(lambda: caplog.text.count("limit of 3 connections from unknown clients") >= 77)
        async with await AuthenticatedChannelFactory(STRANGER).connect(KEYS[0].address, "127.0.0.1", port) as channel:
            await channel.send_bytes((2**31).to_bytes(4, "big"))
            with pytest.raises(NoAnswer, match="limit of 32,768 bytes"):
                await channel.receive()


@pytest.fixture
def model(tmp_path):
    return model_of(tmp_path, network(2, 1), "values")


@pytest.mark.integration
async def test_private_predictions_pace_strangers_but_not_allowed_clients_or_members(tmp_path, model, monkeypatch):
    monkeypatch.setattr(server, "MAX_NEW_CONNECTION_BURST", 2)
    monkeypatch.setattr(server, "MAX_NEW_CONNECTIONS_PER_SECOND", 0.001)

    async def assert_refused(key, message, reason):
        async with await connect_as(party, 0, key) as channel:
            await channel.send(message)
            with pytest.raises(NoAnswer, match=reason):
                await channel.receive()

    async with open_party(tmp_path, model) as party:
        for _ in range(3):
            await assert_refused(ASKER, {"link": "unknown"}, "received different prediction requests")
            await assert_refused(KEYS[1], {"ask": True}, "has not authorized you")
        for _ in range(2):
            await assert_refused(STRANGER, {"ask": True}, "has not authorized you")
        with trio.move_on_after(0.5) as waiting:
            await connect_as(party, 0, STRANGER)
        assert waiting.cancelled_caught


@pytest.mark.integration
@pytest.mark.parametrize(
    "clients", [[ASKER] * 3, [ASKER, ASKER, HOLDER, HOLDER, MEMBER]], ids=["per client", "all clients"]
)
async def test_a_question_beyond_the_limit_is_refused_at_once_until_another_one_ends(tmp_path, model, clients):
    async def begin_question(key, nonce):
        channel = await stack.enter_async_context(await connect_as(party, 0, key))
        await channel.send({"ask": True})
        await channel.receive()
        await channel.send({"party": NAMES[:3], "records": 1, "steps": 1, "nonce": nonce})
        assert await channel.receive() == {"ready": True}
        return channel

    async with open_party(tmp_path, model) as party, AsyncExitStack() as stack:
        party.allowances[0].limits = {key.address: 10 for key in clients}
        admitted = [await begin_question(key, nonce) for nonce, key in enumerate(clients[:-1])]
        with pytest.raises(NoAnswer, match="the limit is 4 at a time, and 2 per client"):
            await begin_question(clients[-1], "refused")
        await admitted[0].aclose()
        await until(lambda: len(party.answerers[0]._queries) < len(admitted))
        await begin_question(clients[-1], "admitted")


@pytest.mark.integration
async def test_oversized_shares_are_refused_before_they_are_read(tmp_path, model):
    async with open_party(tmp_path, model) as party, await announce(party, 0) as channel:
        await channel.send_bytes((MAX_BULK_DATA_MESSAGE_BYTES + 1).to_bytes(4, "big"))
        with pytest.raises(NoAnswer, match="limit of 25,165,824 bytes"):
            await channel.receive()


@pytest.mark.integration
async def test_private_predictions_close_silent_connections(tmp_path, model, monkeypatch):
    monkeypatch.setattr(timeouts, "HANDSHAKE", 1.5)
    async with (
        open_party(tmp_path, model) as party,
        await connect(f"tcp://{party.members[KEYS[0].address]}") as plain,
        await connect_as(party, 0, STRANGER) as channel,
    ):
        await read_to_end(plain)
        with pytest.raises(NoAnswer, match="timed out waiting for the client"):
            await channel.receive()
