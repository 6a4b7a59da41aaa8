"""A peer's IPFS integration: Bitswap transfers in both directions, and publishing public models to its own node."""

import logging
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Collection
from contextlib import asynccontextmanager
from functools import partial
from typing import TypeAlias

import trio
from libp2p.peer.id import ID
from multiformats import CID

from swarmp2p.common.closing import closing_timeout
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError, StoreUnreachable, SwarmError
from swarmp2p.core.types import Address, Digest
from swarmp2p.dataplane.content.bitswap import BitswapFetcher, open_bitswap
from swarmp2p.dataplane.content.bitswap_messages import BITSWAP_PROTOCOL
from swarmp2p.dataplane.content.interface import ContentStore, OpenStore, Publishes, ReportsPublishingProgress
from swarmp2p.dataplane.network.interface import HasNeighbours, Host
from swarmp2p.dataplane.network.peer_ids import account_address_from_peer_id

_log = logging.getLogger(__name__)

PUBLISH_RETRY_DELAY = 30.0
"""Seconds to wait before publishing again after the IPFS node has failed."""
REQUEST_RETRY_TIMEOUT = 1.0
"""Seconds for which one request to the IPFS node is retried. This is short, because a closing peer waits for it."""
MIN_FINAL_UPLOAD_RATE = 1_000_000
"""The lowest rate in bytes per second at which a closing peer finishes publishing its models."""
MIN_PIN_RATE = 100_000_000
"""The rate in bytes per second at which an IPFS node is expected to read a file that it pins. It is silent meanwhile."""


FetchFromIpfs: TypeAlias = Callable[[str | CID, str], Awaitable[Digest]]
"""A function that fetches a file from an IPFS node into the content store and returns its digest.

It takes the file's CID and the node's multiaddress, as `SwarmPeer.fetch` does.
"""


@asynccontextmanager
async def run_bitswap_service(
    host: Host,
    store: ContentStore,
    *,
    max_ipfs_peers: int,
    public: Callable[[], Collection[Digest]],
    unserved: Callable[[], Collection[Address]] = tuple,
) -> AsyncIterator[FetchFromIpfs | None]:
    """Run Bitswap for the duration of the block.

    Args:
        host: The network host.
        store: The content store that is served and that receives fetched files.
        max_ipfs_peers: The maximum number of non-member IPFS nodes that may be connected at once.
        public: A function that returns the files that those nodes may fetch.
        unserved: A function that returns the connected keys that may fetch nothing.

    Yields:
        A function that fetches a file from an IPFS node, or None if the host connects to members only.
    """
    if not isinstance(host, HasNeighbours):
        yield None
        return
    neighbours = host.neighbours

    def allowed_digests(peer: str) -> Collection[Digest] | None:
        if unserved() and account_address_from_peer_id(ID.from_base58(peer)) in unserved():
            return ()
        return None if neighbours.is_member(peer) else public()

    open_stream = partial(neighbours.open_stream, protocol=BITSWAP_PROTOCOL)
    async with open_bitswap(store, open_stream, may_have=allowed_digests) as bitswap:
        neighbours.handle(BITSWAP_PROTOCOL, bitswap.serve)
        neighbours.admit_visitors(max_ipfs_peers)
        fetcher = BitswapFetcher(bitswap, store)

        async def fetch(wanted: str | CID, multiaddr: str) -> Digest:
            return (await fetcher.fetch(wanted, [await neighbours.visit(multiaddr)])).digest

        yield fetch


def are_models_public(manifest: Manifest, max_ipfs_peers: int, ipfs: str | None = None) -> bool:
    """Return whether anyone may fetch the swarm's merged models over IPFS.

    The swarm's shared configuration (`manifest`) decides. If it leaves this open, the member decides through
    `max_ipfs_peers`, the number of non-member IPFS nodes that it lets connect.

    Raises:
        ConfigError: If the manifest keeps the models private and `max_ipfs_peers` is not 0, or if `ipfs` names a node
            for models that are not public.
    """
    if manifest.public is False and max_ipfs_peers:
        raise ConfigError(
            "Cannot let outside IPFS nodes download models, because swarm.toml restricts the models to members "
            "(public = false).",
            "Omit `max_ipfs_peers` (--max-ipfs-peers), or set it to 0.",
        )
    public = manifest.public or max_ipfs_peers > 0
    if ipfs is not None and not public:
        raise ConfigError(
            "Cannot publish to the node in `ipfs`, because this swarm's models are not public, and an IPFS node gives "
            "its files to anyone.",
            "Omit `ipfs` (--ipfs), or create a swarm with public = true under [model].",
        )
    return public


def kubo_store_factory(api: str) -> OpenStore:
    """Return a function that opens a store which publishes to the Kubo node at `api`, even if that node is down now."""
    from swarmp2p.dataplane.content.kubo import (  # Its HTTP client is slow to import.
        KuboStore,
        parse_api_address,
        read_ipfs_auth,
    )

    _, _, auth = parse_api_address(api)
    return partial(KuboStore, api=api, auth=auth or read_ipfs_auth(), patience=REQUEST_RETRY_TIMEOUT, lazy=True)


@asynccontextmanager
async def keep_publishing_files_to_ipfs(
    store: ContentStore,
    files: Callable[[], Collection[Digest]] | None,
    next_change: Callable[[], trio.Event],
    has_stopped: Callable[[], bool] = lambda: False,
) -> AsyncIterator[None]:
    """Publish files as they arrive in the store, during the block and once more at its end.

    This does nothing if the store does not support publishing.

    Args:
        store: The content store.
        files: A function that returns the digests to publish, or None if nothing may ever be published.
        next_change: A function that returns an event that is set when the files may have changed.
        has_stopped: A function that returns whether the swarm has stopped. Its final files are published even if the
            block is cancelled, which is how the blocking and asyncio interfaces close a peer.
    """
    if not isinstance(store, Publishes):
        yield
        return
    if files is None:
        _log.warning(
            "This swarm's models are not public, so they are not published to the IPFS node. To let outside "
            "IPFS nodes download the models, pass --max-ipfs-peers (not allowed if swarm.toml sets public = false)"
        )
    published: set[Digest] | None = None
    publish_lock = threading.Lock()

    def wanted_files() -> set[Digest]:
        return set(filter(store.has, files() if files else ()))

    def publish_in_thread(wanted: set[Digest]) -> None:
        with publish_lock:  # A cancelled call may still be running.
            store.publish(wanted)

    async def publish() -> bool:
        """Publish the current files, and return whether they differed from those already published."""
        nonlocal published
        wanted = wanted_files()
        if wanted == published:
            return False
        published = None  # An attempt that fails or is cancelled may have changed some of the files.
        await trio.to_thread.run_sync(publish_in_thread, wanted, abandon_on_cancel=True)
        published = wanted
        return True

    async def keep_published() -> None:
        needs_withdrawal = True
        while True:
            changed = next_change()
            try:
                if await publish():
                    needs_withdrawal = True
                elif needs_withdrawal:
                    needs_withdrawal = await trio.to_thread.run_sync(store.withdraw, abandon_on_cancel=True)
                else:
                    await changed.wait()
            except (SwarmError, OSError) as error:
                _log.warning("%s", error)
                await trio.sleep(PUBLISH_RETRY_DELAY)

    completed = False
    try:
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_published)
            yield
            nursery.cancel_scope.cancel()
        completed = True
    finally:
        if completed or has_stopped():
            try:
                # This also makes up for an attempt that failed or was cancelled above.
                await _publish_before_closing(store, publish, sum(map(store.size, wanted_files())))
            except (SwarmError, OSError) as error:
                _log.warning(
                    "Could not publish the latest models to IPFS. Run the peer again to retry. The error was: %s", error
                )


async def _publish_before_closing(store: ContentStore, publish: Callable[[], Awaitable[object]], size: int) -> None:
    """Publish up to `size` bytes despite any cancellation. Raise `StoreUnreachable` if the node is silent or too slow."""

    async def cancel_when_stalled(read_progress: Callable[[], int]) -> None:
        progress = None
        while (latest := read_progress()) != progress:
            progress = latest
            await trio.sleep(closing_timeout() + size / MIN_PIN_RATE)
        scope.cancel()

    with trio.move_on_after(2 * closing_timeout() + size / MIN_FINAL_UPLOAD_RATE, shield=True) as scope, unwrapped():
        async with trio.open_nursery() as nursery:
            if isinstance(store, ReportsPublishingProgress):
                nursery.start_soon(cancel_when_stalled, store.publishing_progress)
            await publish()
            nursery.cancel_scope.cancel()
            return
    raise StoreUnreachable("The IPFS node did not respond in time while the peer was closing.")
