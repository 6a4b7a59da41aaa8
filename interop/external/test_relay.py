"""A running relay connects two members and answers their chain requests. The tests send no transactions."""

import os
import socket
from contextlib import AsyncExitStack, asynccontextmanager, closing

import pytest
import trio

from interop.external.relay_support import SIZE
from swarmp2p.common.identity import Key, load_key
from swarmp2p.common.ports import free_ports
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import SwarmError
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import Fetcher, LiveRegistry
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.relay.rpc_proxy import MEMBERS_ONLY_ERROR_TEXT
from swarmp2p.peer.connections.transfers import FileTransferHostAdapter, open_tls_connection_manager

pytestmark = pytest.mark.external("--relay")

TIMEOUT = 120


@pytest.fixture
def relay(request):
    return request.config.getoption("--relay")


@pytest.fixture
def manifest(request):
    return load_manifest(request.config.getoption("--relay-swarm").expanduser())


@pytest.fixture
def keys(request):
    paths = request.config.getoption("--relay-key")
    return [load_key(path.expanduser(), os.environ.get("SWARMP2P_PASSWORD")) for path in paths]


async def read_state(relay, manifest, key):
    async with RpcClient([relay], chain_id=manifest.chain_id, key=key) as rpc:
        return await SwarmContract(rpc, manifest.contract, key.secret).state()


@asynccontextmanager
async def open_undialable_member(key, members, relay, folder):
    """Run a member's host that announces a closed port of this machine, and so is reached only through the relay."""
    with socket.socket() as closed, closing(EmbeddedStore(folder)) as store:
        closed.bind(("127.0.0.1", 0))
        async with AsyncExitStack() as stack:
            host = await stack.enter_async_context(
                open_host(key.secret, [f"127.0.0.1:{free_ports(1)[0]}"], [f"127.0.0.1:{closed.getsockname()[1]}"])
            )
            tls = await stack.enter_async_context(open_tls_connection_manager(host, key.secret))
            host.set_members(members)
            tls.serve(store, LiveRegistry())
            host.add_relays([relay])
            yield tls, store


async def test_members_read_the_contract_through_the_relay(relay, manifest, keys):
    for key in keys:
        assert (await read_state(relay, manifest, key)).member(key.address) is not None


async def test_the_relay_refuses_a_key_that_is_not_a_member(relay, manifest):
    with pytest.raises(SwarmError, match=MEMBERS_ONLY_ERROR_TEXT):
        await read_state(relay, manifest, Key.generate())


async def test_members_transfer_a_file_through_the_relay(relay, keys, tmp_path):
    members, data = frozenset(key.address for key in keys), os.urandom(SIZE)
    async with (
        open_undialable_member(keys[0], members, relay, tmp_path / "sender") as (sender, source),
        open_undialable_member(keys[1], members, relay, tmp_path / "receiver") as (receiver, target),
    ):
        digest = source.put(data).digest
        with trio.move_on_after(TIMEOUT):
            while not (sender.host.relays() and receiver.host.relays()):
                await trio.sleep(0.05)
            receiver.host.know(sender.host.multiaddrs())
            await receiver.host.wait_connected([sender.host.address])
        assert sender.host.address in receiver.host.connected(), receiver.host.status().targets
        # The sender serves no libp2p streams, so the file must come over a second relayed connection, with TLS.
        await Fetcher(target, FileTransferHostAdapter(receiver.host), direct=receiver.links).fetch_file(digest, SIZE)
        assert target.read(digest) == data
