"""A relay on a machine with an open port, through which any swarm that has its string connects its members."""

import math
from collections.abc import AsyncIterator, Sequence
from contextlib import ExitStack, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio
from multiaddr import Multiaddr

from swarmp2p import timeouts
from swarmp2p.common.relay_pass import MAX_ENDPOINTS_PER_RELAY
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.config import PeerSettings
from swarmp2p.dataplane.dialing.relay_access import RelayString
from swarmp2p.dataplane.network.addresses import (
    addresses_to_announce,
    check_can_listen,
    host_and_port,
    parse_announce_address,
    parse_listen_address,
    tcp_multiaddr,
)
from swarmp2p.dataplane.relay.access_policy import save_string
from swarmp2p.dataplane.relay.metrics import serve_metrics
from swarmp2p.dataplane.relay.standalone import StandaloneRelayServer
from swarmp2p.peer.connections.relay_access import compute_relay_limits_for_bandwidth
from swarmp2p.peer.hosting.node_settings import open_or_create_home
from swarmp2p.peer.relay.relay_node import RelayStats


@dataclass(frozen=True, slots=True)
class RunningRelay:
    """A relay that `open_standalone_relay` has started.

    Attributes:
        string: The secret that founders pass as `relay`.
        metrics_url: The address of the Prometheus metrics, if they are served.
    """

    string: RelayString
    metrics_url: str | None
    _server: StandaloneRelayServer

    def stats(self) -> RelayStats:
        """Return the traffic of all swarms together."""
        forwarders = self._server.forwarders
        pairs = sum(forwarder.count_pairs() for forwarder in forwarders)
        return RelayStats(self._server.listening_keys, pairs, sum(item.total_bytes_copied() for item in forwarders))


@asynccontextmanager
async def open_standalone_relay(
    home: str | Path,
    *,
    listen: Sequence[str],
    announce: Sequence[str] = (),
    mbit: float = PeerSettings().relay_rate,
    total_mbit: float | None = None,
    metrics: str | None = None,
) -> AsyncIterator[RunningRelay]:
    """Run a relay for the duration of the block. Its string is also stored in its home.

    Args:
        home: The directory with the relay's key. It is created if necessary.
        listen: The addresses to listen on.
        announce: The addresses to put into the string, if they differ.
        mbit: The bandwidth limit per member in Mbit/s.
        total_mbit: The limit for all swarms together, if any.
        metrics: The host and port at which to serve Prometheus metrics, if any.

    Raises:
        HomeLocked: If another process uses `home`.
        PortInUse: If a listening port is taken.
    """
    with open_or_create_home(home) as opened, unwrapped(), ExitStack() as stack:
        announced = [parse_announce_address(text, str(opened.key.peer_id)) for text in announce]
        addresses = [*map(parse_listen_address, listen)]
        async with trio.open_nursery() as nursery:
            server = StandaloneRelayServer(
                opened.key, opened.path, compute_relay_limits_for_bandwidth(mbit), (total_mbit or math.inf) * 1e6 / 8
            )
            nursery.start_soon(server.follow_policy)
            stack.enter_context(timeouts.assume_queues(server.serves_sparse_swarm))
            url = None
            if metrics is not None:
                url = stack.enter_context(serve_metrics(server, *host_and_port(parse_listen_address(metrics))))
            listening: list[Multiaddr] = []
            for address in addresses:
                check_can_listen(address)
                host, port = host_and_port(address)
                listeners = await nursery.start(
                    trio.serve_listeners, server.accept, await trio.open_tcp_listeners(port, host=host)
                )
                listening.append(tcp_multiaddr(host, listeners[0].socket.getsockname()[1]))
            endpoints = [*map(host_and_port, announced or addresses_to_announce(listening))]
            string = server.policy.string(endpoints[:MAX_ENDPOINTS_PER_RELAY])
            await trio.to_thread.run_sync(save_string, opened.path, string)
            yield RunningRelay(string, url, server)
            nursery.cancel_scope.cancel()
