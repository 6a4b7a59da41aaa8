"""Limits on non-members at a member's port, which must not lock out legitimate clients."""

import json
import logging
import struct
from contextlib import asynccontextmanager, suppress

import numpy as np
import pytest
import trio
from libp2p.exceptions import BaseLibp2pError
from libp2p.utils.varint import encode_uvarint

from swarmp2p import timeouts
from swarmp2p.common.home import key_of
from swarmp2p.control.admin.founding import join
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.endpoint import RpcProxyClientCredentials
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.control.terms.roster_facts import Admission, Renewal, Revocation
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.dataplane.content.exchange import tls_server
from swarmp2p.dataplane.network import host, libp2p_patches, limits
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.relay import server
from swarmp2p.dataplane.relay.rpc_proxy import MAX_REQUEST_BYTES, MEMBER_INVITATION_HTTP_HEADER
from swarmp2p.peer.connections import relay_access
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.ticket_server import MEMBERSHIP_OFFER_ROUTE
from swarmp2p.testing.local_swarm import local_swarm
from tests.limits.support import HOLDER, MEMBER, STRANGER, open_port, post, read_to_end, until

pytestmark = pytest.mark.integration

TICKET_REQUEST = b"POST /ticket/step HTTP/1.1\r\nHost: port\r\nContent-Length: 2\r\n\r\n{}"


@pytest.fixture(autouse=True)
def _log_limits(caplog):
    caplog.set_level(logging.INFO, "swarmp2p")


async def assert_others_get_in(port):
    assert await port.ticket_client().ask(MEMBERSHIP_OFFER_ROUTE) == b"{}"
    async with open_host(MEMBER.secret) as member:
        member.know(port.host.multiaddrs())
        await port.host.wait_connected([MEMBER.address])


async def test_a_huge_negotiation_message_is_refused_before_it_is_read(caplog):
    async with open_port() as port:
        stream = await port.connect()
        await stream.send_all(encode_uvarint(2**31) + b"/multistream")
        await read_to_end(stream)
        assert "limit of 1024 bytes" in caplog.text


@pytest.mark.parametrize(("start", "limit"), [(b"", "4 pending handshakes"), (b"\x16", "2 pending TLS handshakes")])
async def test_stalled_handshakes_do_not_block_other_clients(start, limit, monkeypatch, caplog):
    monkeypatch.setattr(limits, "MAX_PENDING_HANDSHAKES", 64 if start else 4)
    monkeypatch.setattr(tls_server, "BASE_CONCURRENT_HANDSHAKE_LIMIT", 2)
    async with open_port() as port:
        streams = []
        for _ in range(20):
            streams.append(await port.connect())
            await streams[-1].send_all(start)
        await read_to_end(streams[0])
        assert f"limit of {limit}" in caplog.text
        await assert_others_get_in(port)


async def test_silent_connections_are_closed_at_every_stage(monkeypatch):
    monkeypatch.setattr(host, "MAX_DIAL_SLOT_HANDSHAKE_SECONDS", 1.0)
    monkeypatch.setattr(server, "_NON_MEMBER_REQUEST_TIMEOUT", 0.2)
    async with open_port() as port:
        silent, dripping = await port.connect_tls(STRANGER), await port.connect_tls(STRANGER)
        await dripping.send_all(TICKET_REQUEST[:-1])
        monkeypatch.setattr(timeouts, "HANDSHAKE", 0.2)
        plain, in_handshake = await port.connect(), await port.connect()
        await in_handshake.send_all(b"\x16")
        for stream in (silent, dripping, plain, in_handshake):
            await read_to_end(stream)


async def test_new_connections_are_rate_limited_only_for_non_members(monkeypatch):
    monkeypatch.setattr(libp2p_patches, "MAX_NEW_CONNECTION_BURST", 2)
    monkeypatch.setattr(libp2p_patches, "MAX_NEW_CONNECTIONS_PER_SECOND", 0.001)
    async with open_port() as port:
        member, stranger = RpcProxyClientCredentials(MEMBER), port.client(STRANGER)
        for _ in range(5):
            assert (await post(port.client(member), "ticket/step")).status == 403
        for _ in range(2):
            assert (await post(stranger, "ticket/step")).status == 403
        with trio.move_on_after(0.5) as waiting:
            await post(stranger, "ticket/step")
        assert waiting.cancelled_caught


async def test_a_refusal_ends_the_connection():
    async with open_port() as port:
        stream = await port.connect_tls(STRANGER)
        await stream.send_all(TICKET_REQUEST * 2)
        response = await read_to_end(stream)
        assert response.startswith(b"HTTP/1.1 403")
        assert response.count(b"HTTP/1.1") == 1


async def test_idle_strangers_displace_neither_old_nor_new_ticket_holders(monkeypatch, caplog):
    monkeypatch.setattr(server, "MAX_UNAUTHORIZED_CLIENT_CONNECTIONS", 3)
    async with open_port() as port:
        holder = await port.connect_tls(HOLDER)
        await holder.send_all(TICKET_REQUEST)
        assert (await holder.receive_some()).startswith(b"HTTP/1.1 200")
        idle = [await port.connect_tls(STRANGER) for _ in range(10)]
        await read_to_end(idle[0])
        assert "limit of 3 unverified" in caplog.text
        await holder.send_all(TICKET_REQUEST)
        assert (await holder.receive_some()).startswith(b"HTTP/1.1 200")
        await assert_others_get_in(port)


async def test_a_ticket_holder_has_limits_that_the_refusal_names(monkeypatch):
    monkeypatch.setattr(server, "_MAX_NON_MEMBER_CONNECTIONS", 1)
    monkeypatch.setattr(server, "INVITE_TICKET_REQUEST_BURST_SIZE", 3)
    monkeypatch.setattr(server, "INVITE_TICKET_REQUESTS_PER_SECOND", 0.01)
    async with open_port() as port:
        first = port.client(HOLDER)
        assert (await post(first, "ticket/step")).status == 200
        assert b"limit is 1 connections per key" in (await post(port.client(HOLDER), "ticket/step")).body
        responses = [await post(first, "ticket/step") for _ in range(3)]
        assert [each.status for each in responses] == [200, 200, 429]
        assert b"limit is 0.01 ticket requests per second" in responses[-1].body
        with pytest.raises(PeerUnreachable, match="rate limited by the inviter's node") as caught:
            await port.ticket_client().ask(MEMBERSHIP_OFFER_ROUTE)
        assert "retries" in caught.value.hint


async def test_a_member_has_its_own_limits_on_connections_and_idle_time(monkeypatch):
    monkeypatch.setattr(server, "_MAX_MEMBER_CONNECTIONS", 1)
    async with open_port() as port:
        first = await port.connect_tls(MEMBER)
        await first.send_all(TICKET_REQUEST)
        assert (await first.receive_some()).startswith(b"HTTP/1.1 403")
        response = await post(port.client(MEMBER), "ticket/step")
        assert (response.status, b"limit is 1 connections per key" in response.body) == (429, True)
        monkeypatch.setattr(server, "_MEMBER_REQUEST_TIMEOUT", 0.2)
        await first.send_all(TICKET_REQUEST)
        assert b"HTTP/1.1 403" in await read_to_end(first)


async def test_large_requests_are_refused():
    async with open_port() as port:
        response = await post(port.client(HOLDER), "ticket/step", bytes(MAX_REQUEST_BYTES + 1))
        assert (response.status, b"at most 524288 bytes" in response.body) == (413, True)
        stream = await port.connect_tls(STRANGER)
        await stream.send_all(b"POST / HTTP/1.1\r\nName: " + b"x" * 40_000)
        assert b"limit of 16,384 bytes" in await read_to_end(stream)


async def test_a_client_that_does_not_read_is_dropped(monkeypatch):
    monkeypatch.setattr(server, "MIN_RESPONSE_BYTES_PER_SECOND", 2**30)
    monkeypatch.setattr(server, "_NON_MEMBER_REQUEST_TIMEOUT", 0.5)
    asked = trio.Event()

    async def large(*_):
        asked.set()
        return 200, {}, bytes(2**25)

    async with open_port() as port:
        port.tls.relay.desk = large
        await (await port.connect_tls(HOLDER)).send_all(TICKET_REQUEST)
        await asked.wait()
        await until(lambda: not port.tls.relay._connections_by_key)


def yamux_frame(stream_id, flags, payload=b""):
    return struct.pack("!BBHII", 0, 0, flags, stream_id, len(payload)) + payload


@pytest.mark.parametrize("limit", ["8 streams", "1,048,576 buffered bytes", "0.5 seconds of inactivity"])
async def test_a_visitor_is_disconnected_at_a_limit(limit, monkeypatch, caplog):
    monkeypatch.setattr(limits, "MAX_NON_MEMBER_STREAMS", 8)
    monkeypatch.setattr(limits, "MAX_NON_MEMBER_BUFFER_BYTES", 2**20)
    monkeypatch.setattr(limits, "NON_MEMBER_IDLE_TIMEOUT", 0.5 if "inactivity" in limit else 60)

    async def never_read(*_):
        await trio.sleep_forever()

    async with open_port() as port, open_host(STRANGER.secret) as visitor:
        port.host.neighbours.admit_visitors(1)
        port.host.neighbours.handle("/test/never-read", never_read)
        peer_id = await visitor.neighbours.visit(port.host.multiaddrs()[0])
        stream = (await visitor.neighbours.open_stream(peer_id, "/test/never-read"))._stream.muxed_stream
        frames = {
            "8": [yamux_frame(1001 + 2 * number, 1) for number in range(20)],
            "1": [yamux_frame(stream.stream_id, 0, bytes(60_000))] * 40,
            "0": [],
        }[limit[0]]
        with suppress(BaseLibp2pError):
            for frame in frames:
                await stream.conn._write_frame(frame)
        await port.host.wait_disconnected(STRANGER.address)
        assert f"because it exceeded the limit of {limit}" in caplog.text


async def test_a_visitor_is_read_at_a_limited_rate(monkeypatch):
    monkeypatch.setattr(limits, "NON_MEMBER_READ_RATE", 100.0)
    monkeypatch.setattr(limits, "NON_MEMBER_READ_BURST", 1)

    async def echo(stream, _):
        while data := await stream.receive_some():
            await stream.send_all(data)

    async with open_port() as port, open_host(STRANGER.secret) as visitor:
        port.host.neighbours.admit_visitors(1)
        port.host.neighbours.handle("/test/echo", echo)
        stream = await visitor.neighbours.open_stream(
            await visitor.neighbours.visit(port.host.multiaddrs()[0]), "/test/echo"
        )
        started = trio.current_time()
        for _ in range(25):
            await stream.send_all(b"x")
            assert await stream.receive_some() == b"x"
        assert trio.current_time() - started >= 0.45


@pytest.fixture
def swarm(tmp_path, chain_url):
    with local_swarm({"mean": np.zeros(3, np.float32)}, ["alice", "bob"], folder=tmp_path, rpc=chain_url) as founded:
        yield founded


@asynccontextmanager
async def port_with_chain(swarm, roster=None):
    """Yield a port that serves the swarm's chain, and a list with one entry for each of its reads of the chain."""
    manifest, reads = load_manifest(swarm.manifest), []
    async with RpcClient.of(manifest) as rpc, open_port() as port:
        contract = SwarmContract(rpc, manifest.contract, key_of(swarm.home("alice")).secret)
        relay_access.enable_rpc_proxy(port.tls.relay, rpc, contract, manifest, await contract.config(), roster)
        state = contract.state

        async def counted_state():
            reads.append("state")
            return await state()

        contract.state = counted_state
        yield port, reads


async def test_strangers_cause_few_chain_reads_and_an_invitee_still_gets_in(swarm, monkeypatch):
    monkeypatch.setattr(relay_access, "ACCOUNT_LOOKUP_RATE", 0.001)
    monkeypatch.setattr(relay_access, "ACCOUNT_LOOKUP_BURST", 3)
    invitation = Invitation.load(swarm.invitation("bob"))
    async with port_with_chain(swarm) as (port, reads):
        stranger, thief = port.client(STRANGER), port.client(RpcProxyClientCredentials(STRANGER, invitation))
        responses = [
            await post(stranger, **{MEMBER_INVITATION_HTTP_HEADER: f"forged {number}"}) for number in range(10)
        ]
        responses += [await post(thief) for _ in range(10)]
        assert [each.status for each in responses] == [403] * 3 + [429] * 17
        assert b"limit is 0.001 membership lookups per second" in responses[-1].body
        assert len(reads) == 3
        bob = port.client(RpcProxyClientCredentials(key_of(swarm.home("bob")), invitation))
        for _ in range(20):
            assert "result" in json.loads((await post(bob)).body)
        assert len(reads) == 4


async def test_a_successful_check_is_repeated_when_it_has_expired(swarm, monkeypatch):
    monkeypatch.setattr(relay_access, "ADMITTED_ACCOUNT_CACHE_TTL", 0.0)
    async with port_with_chain(swarm) as (port, reads):
        bob = port.client(
            RpcProxyClientCredentials(key_of(swarm.home("bob")), Invitation.load(swarm.invitation("bob")))
        )
        for checks in (1, 2, 3):
            assert (await post(bob)).status == 200
            assert len(reads) == 2 * checks  # One read looks for a member, and one checks the invitation.


async def test_the_roster_decides_who_gets_the_chain(swarm):
    alice, bob = (key_of(swarm.home(name)) for name in ("alice", "bob"))
    roster = RosterFile()
    async with port_with_chain(swarm, roster) as (port, _):
        admitted = port.client(STRANGER)
        invited = port.client(RpcProxyClientCredentials(bob, Invitation.load(swarm.invitation("bob"))))
        roster.sign([Admission("late", STRANGER.address, "", False, 1, 1, False, 1, 2)], alice)
        assert [(await post(client)).status for client in (admitted, invited)] == [403, 200]
        roster.sign([Renewal(STRANGER.address, 2**39), Revocation("bob", bob.address, "")], alice)
        assert [(await post(client)).status for client in (admitted, invited)] == [200, 403]


async def test_a_ticket_request_never_reaches_the_chain(swarm):
    bob = RpcProxyClientCredentials(key_of(swarm.home("bob")), Invitation.load(swarm.invitation("bob")))
    async with port_with_chain(swarm) as (port, _):
        assert (await post(port.client(bob))).status == 200
        port.tls.relay.desk = None
        assert (await post(port.client(bob), "ticket/step")).status == 503


async def test_an_expired_member_does_not_get_the_chain(swarm, monkeypatch):
    manifest, bob = load_manifest(swarm.manifest), key_of(swarm.home("bob"))
    invitation = Invitation.load(swarm.invitation("bob"))
    async with RpcClient.of(manifest) as rpc:
        await fund(rpc, bob.address)
        await SwarmContract(rpc, manifest.contract, bob.secret).enrol(invitation.invite, invitation.signatures, [])
    monkeypatch.setattr(relay_access, "ADMITTED_ACCOUNT_CACHE_TTL", 0.0)
    async with port_with_chain(swarm) as (port, _):
        assert (await post(port.client(bob))).status == 200
        monkeypatch.setattr(RpcClient, "now", lambda _: invitation.invite.expires + 1)
        assert (await post(port.client(bob))).status == 403


async def test_a_member_who_has_just_joined_is_not_locked_out(swarm, monkeypatch):
    monkeypatch.setattr(relay_access, "ACCOUNT_LOOKUP_BURST", 1)
    bob = key_of(swarm.home("bob"))

    done = trio.Event()

    async def flood(client):
        while not done.is_set():  # Cancelling a request while it is sent would leave a generator of httpx unclosed.
            await post(client)

    async with port_with_chain(swarm) as (port, _), trio.open_nursery() as nursery:
        assert (await post(port.client(bob))).status == 403
        nursery.start_soon(flood, port.client(STRANGER))
        manifest = load_manifest(swarm.manifest)
        await join(manifest, bob, Invitation.load(swarm.invitation("bob")))
        async with RpcClient(port.host.multiaddrs(), chain_id=manifest.chain_id, key=bob) as rpc:
            assert await rpc.block_number() > 0
        done.set()


async def test_a_signed_but_expired_invitation_is_checked_at_a_limited_rate(swarm, monkeypatch):
    monkeypatch.setattr(relay_access, "INVITATION_CHECK_RATE", 0.001)
    monkeypatch.setattr(relay_access, "INVITATION_CHECK_BURST", 2)
    invitation = Invitation.load(swarm.invitation("bob"))
    monkeypatch.setattr(RpcClient, "now", lambda _: invitation.invite.deadline + 1.0, raising=False)
    async with port_with_chain(swarm) as (port, _):
        bob = port.client(RpcProxyClientCredentials(key_of(swarm.home("bob")), invitation))
        responses = [await post(bob) for _ in range(3)]
        assert [each.status for each in responses] == [403, 403, 429]
        assert b"invitation check per second" in responses[-1].body
