"""Chain access through the RPC proxy of a member or relay."""

import base64
import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

import pytest
import trio

from swarmp2p.common.home import KEY_FILE, use_peer_home_dir
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.core.errors import ChainUnreachable, ConfigError
from swarmp2p.core.messages import Invite
from swarmp2p.core.types import Address
from swarmp2p.dataplane.relay.rpc_proxy import NOT_A_MEMBER_RESPONSE, HttpResponse
from tests.control.chain.port_server import port_server
from tests.control.chain.swarm_on_chain import FAR

MEMBER, RELAY = Key.from_seed("member"), Key.from_seed("relay")


class Node:
    """A node of chain 7 that records each request's account and headers."""

    def __init__(self) -> None:
        self.asked: list[tuple[Address | None, dict[str, str]]] = []

    async def __call__(self, who: Address | None, headers: dict[str, str], body: bytes) -> HttpResponse:
        self.asked.append((who, headers))
        return 200, {}, json.dumps({"jsonrpc": "2.0", "id": json.loads(body)["id"], "result": "0x7"}).encode()


@pytest.fixture(autouse=True)
def nobody(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Unset proxy variables and use a home directory without a key."""
    for name in ("HTTPS_PROXY", "ALL_PROXY", "NO_PROXY"):
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.lower(), raising=False)
    monkeypatch.setenv("SWARMP2P_HOME", str(tmp_path / "nobody"))


async def test_client_authenticates_with_one_mutual_tls_handshake() -> None:
    node = Node()
    async with port_server(RELAY, node) as port, RpcClient([port.multiaddr], chain_id=7, key=MEMBER) as rpc:
        assert await rpc.block_number() == 7
        assert await rpc.block_number() == 7
    assert [who for who, _ in node.asked] == 3 * [MEMBER.address]
    assert port.handshakes == 1


async def test_one_of_two_relays_may_be_down() -> None:
    """Two relays use failover, because a quorum would need both."""
    gone = f"/ip4/127.0.0.1/tcp/9/p2p/{RELAY.peer_id}"
    async with port_server(RELAY, Node()) as port, RpcClient([gone, port.multiaddr], key=MEMBER) as rpc:
        assert await rpc.block_number() == 7


async def test_invitee_sends_its_invitation_in_a_header() -> None:
    node, invite = Node(), Invite(MEMBER.address, 0, 1000, FAR, 0, bytes(32), FAR)
    invitation = Invitation(7, bytes(20), invite).signed(RELAY, bytes(32))
    async with port_server(RELAY, node) as port, RpcClient([port.multiaddr], key=MEMBER, invitation=invitation) as rpc:
        await rpc.block_number()
    (_, headers), *_ = node.asked
    assert Invitation.from_json(base64.b64decode(headers["swarmp2p-invitation"])) == invitation


async def test_server_with_the_wrong_peer_id_is_rejected() -> None:
    async with port_server(Key.from_seed("somebody"), Node()) as port:
        address = port.multiaddr.rpartition("/")[0] + f"/{RELAY.peer_id}"
        async with RpcClient([address], key=MEMBER) as rpc:
            with pytest.raises(
                ChainUnreachable,
                match=f"127.0.0.1:{port.port}: the server's TLS certificate does not match the peer ID",
            ):
                await rpc.block_number()


async def test_non_member_error_suggests_joining() -> None:
    async def nobody(*_: object) -> HttpResponse:
        return NOT_A_MEMBER_RESPONSE

    async with port_server(RELAY, nobody) as port, RpcClient([port.multiaddr], key=MEMBER) as rpc:
        with pytest.raises(ChainUnreachable, match=r"only members.* join --invitation"):
            await rpc.block_number()


async def test_proxy_access_needs_a_key_in_the_home_directory(tmp_path: Path) -> None:
    async with port_server(RELAY, Node()) as port:
        async with RpcClient([port.multiaddr]) as rpc:
            with pytest.raises(
                ChainUnreachable,
                match=r"requires a key for authentication: The key file .*nobody.* does not exist.*--home",
            ):
                await rpc.block_number()
        save_key(MEMBER, tmp_path / KEY_FILE)
        with use_peer_home_dir(tmp_path):
            async with RpcClient([port.multiaddr]) as rpc:
                assert await rpc.block_number() == 7


@asynccontextmanager
async def proxy(port: int, asked: list[bytes]) -> AsyncIterator[str]:
    """An HTTP proxy that tunnels every CONNECT to the given local port."""

    async def pump(source: trio.SocketStream, target: trio.SocketStream) -> None:
        async for data in source:
            await target.send_all(data)
        await target.send_eof()

    async def serve(caller: trio.SocketStream) -> None:
        head = b""
        while not head.endswith(b"\r\n\r\n"):
            head += await caller.receive_some()
        asked.append(head)
        async with await trio.open_tcp_stream("127.0.0.1", port) as called, trio.open_nursery() as pumps:
            await caller.send_all(b"HTTP/1.1 200 OK\r\n\r\n")
            pumps.start_soon(pump, caller, called)
            pumps.start_soon(pump, called, caller)

    async with trio.open_nursery() as nursery:
        (listener,) = await nursery.start(partial(trio.serve_tcp, host="127.0.0.1"), serve, 0)
        yield f"127.0.0.1:{listener.socket.getsockname()[1]}"
        nursery.cancel_scope.cancel()


async def test_https_proxy_receives_the_hostname_and_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[bytes] = []
    async with port_server(RELAY, Node()) as port, proxy(port.port, asked) as where:
        monkeypatch.setenv("HTTPS_PROXY", f"http://me:hunter2@{where}")
        async with RpcClient([f"/dns4/relay.example/tcp/443/p2p/{RELAY.peer_id}"], key=MEMBER) as rpc:
            assert await rpc.block_number() == 7
    (head,) = asked
    assert head.startswith(b"CONNECT relay.example:443 ")
    assert base64.b64encode(b"me:hunter2") in head


@pytest.mark.parametrize("address", ["/dns4/relay.example/tcp/443", "/dns4/relay.example/tcp/443/p2p/12D3KooW"])
def test_multiaddr_without_a_valid_peer_id_is_rejected(address: str) -> None:
    with pytest.raises(ConfigError, match="does not end with the libp2p peer ID"):
        RpcClient([address])
