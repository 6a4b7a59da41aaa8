"""A Bitswap peer and a file size for transfers to and from other IPFS implementations."""

from collections.abc import AsyncIterator, Collection
from contextlib import asynccontextmanager

from swarmp2p.common.identity import Key
from swarmp2p.core.types import Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.peer.connections.ipfs import FetchFromIpfs, run_bitswap_service

SIZE = 100_000_000


@asynccontextmanager
async def peer(
    store: EmbeddedStore, *, max_ipfs_peers: int = 1, public: Collection[Digest] = ()
) -> AsyncIterator[tuple[Libp2pHost, FetchFromIpfs]]:
    """Run a single member's host with its Bitswap service."""
    async with open_host(Key.generate().secret) as host:
        host.set_members(frozenset({host.address}))
        async with run_bitswap_service(host, store, max_ipfs_peers=max_ipfs_peers, public=lambda: public) as fetch:
            assert fetch is not None
            yield host, fetch
