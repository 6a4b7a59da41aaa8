"""A relay on a machine with an open port, through which any swarm that has its string connects its members."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio
from multiaddr import Multiaddr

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
from swarmp2p.dataplane.relay.standalone import StandaloneRelayServer
from swarmp2p.peer.hosting.node_settings import open_or_create_home
from swarmp2p.peer.relay_access import compute_relay_limits_for_bandwidth
from swarmp2p.peer.relay_node import RelayStats


@dataclass(frozen=True, slots=True)
class RunningRelay:
    """A relay that `open_standalone_relay` has started.

    Attributes:
        string: The secret that founders pass as `relay`.
    """

    string: RelayString
    _server: StandaloneRelayServer

    def stats(self) -> RelayStats:
        """Return the traffic of all swarms together."""
        forwarders = self._server.forwarders
        pairs = sum(usage.pairs for forwarder in forwarders for usage in forwarder.traffic.values())
        return RelayStats(self._server.listening_keys, pairs, sum(item.total_bytes_copied() for item in forwarders))


@asynccontextmanager
async def open_standalone_relay(
    home: str | Path, *, listen: Sequence[str], announce: Sequence[str] = (), mbit: float = PeerSettings().relay_rate
) -> AsyncIterator[RunningRelay]:
    """Run a relay for the duration of the block. Its string stays valid for as long as it keeps its home and address.

    Args:
        home: The directory with the relay's key. It is created if necessary.
        listen: The addresses to listen on.
        announce: The addresses to put into the string, if they differ.
        mbit: The bandwidth limit per member in Mbit/s.

    Raises:
        HomeLocked: If another process uses `home`.
        PortInUse: If a listening port is taken.
    """
    with open_or_create_home(home) as opened, unwrapped():
        announced = [parse_announce_address(text, str(opened.key.peer_id)) for text in announce]
        addresses = [*map(parse_listen_address, listen)]
        async with trio.open_nursery() as nursery:
            server = StandaloneRelayServer(opened.key, opened.path, compute_relay_limits_for_bandwidth(mbit), nursery)
            listening: list[Multiaddr] = []
            for address in addresses:
                check_can_listen(address)
                host, port = host_and_port(address)
                listeners = await nursery.start(
                    trio.serve_listeners, server.accept, await trio.open_tcp_listeners(port, host=host)
                )
                listening.append(tcp_multiaddr(host, listeners[0].socket.getsockname()[1]))
            endpoints = [*map(host_and_port, announced or addresses_to_announce(listening))]
            yield RunningRelay(RelayString.of(opened.key, endpoints), server)
            nursery.cancel_scope.cancel()
