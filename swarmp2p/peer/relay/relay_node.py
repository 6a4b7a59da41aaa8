"""A standalone relay on a non-member machine, through whose port members reach each other and the chain."""

import logging
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import trio

from swarmp2p import timeouts
from swarmp2p.common.home import Home
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.outages import CHAIN_RETRY_DELAY, retry_until_chain_reachable
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.swarm_size import is_sparse_size
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.peer.connections.relay_access import compute_relay_limits_for_bandwidth, enable_rpc_proxy
from swarmp2p.peer.connections.transfers import TlsConnectionManager, open_tls_connection_manager

_log = logging.getLogger(__name__)

MEMBERSHIP_REFRESH_INTERVAL = 10.0
"""Seconds after which membership is reevaluated without a change on the chain, since memberships expire."""


@dataclass(frozen=True, slots=True)
class RelayStats:
    """The traffic statistics of a relay."""

    connected: int
    """The number of connected members."""
    connections: int
    """The number of currently open connections between two members."""
    copied: int
    """The total number of bytes relayed between members."""


class StandaloneRelay:
    """A running relay that is not a member of the swarm, as created by `open_relay`."""

    def __init__(self, host: Libp2pHost, tls: TlsConnectionManager) -> None:
        self._host = host
        self._tls = tls

    @property
    def multiaddrs(self) -> list[str]:
        """The relay's multiaddrs, which members list as `bootstrap` under `[network]` and `rpc` under `[chain]` in
        `swarm.toml`.
        """
        return self._host.multiaddrs()

    def stats(self) -> RelayStats:
        """Return the relay's current traffic statistics."""
        splicer = self._tls.relay.splicer
        connections = sum(account.pairs for account in splicer.traffic.values())
        return RelayStats(len(self._host.connected()), connections, splicer.total_bytes_copied())


@asynccontextmanager
async def open_relay(
    manifest: str | Path,
    home: str | Path,
    *,
    listen: Sequence[str],
    announce: Sequence[str] = (),
    mbit: float = PeerSettings().relay_rate,
) -> AsyncIterator[StandaloneRelay]:
    """Run a relay for the members of a swarm for the duration of the `async with` block.

    Args:
        manifest: The path of the founded swarm's `swarm.toml`.
        home: The directory with the relay's key, which must not be a member's. It is created if necessary.
        listen: The addresses to listen on, as in `SwarmPeer.open`.
        announce: The addresses to announce, as in `SwarmPeer.open`.
        mbit: The bandwidth limit per member in Mbit/s.

    Yields:
        The running relay.

    Raises:
        ConfigError: If the manifest is invalid or lists no direct node of the chain.
        HomeLocked: If another process uses `home`.
        PortInUse: If a listening port is taken.
        WrongChain: If the contract does not belong to the manifest.
    """
    loaded_manifest = load_manifest(Path(manifest).expanduser())
    with Home.open(home) as relay_home:
        secret = relay_home.key.secret
        async with RpcClient.of(loaded_manifest, key=relay_home.key) as rpc:
            if not rpc.own_nodes:
                raise ConfigError(
                    "The relay's swarm.toml lists no direct URL of a blockchain node, only the addresses of "
                    "other peers or relays.",
                    "Set `rpc` under [chain], or the environment variable SWARMP2P_RPC, to the URL of a blockchain node.",
                )
            contract = SwarmContract(rpc, loaded_manifest.contract, secret)
            config = await retry_until_chain_reachable(lambda: contract.check(loaded_manifest.digest))
            view = await retry_until_chain_reachable(contract.state)
            async with (
                open_host(secret, listen, announce) as host,
                open_tls_connection_manager(host, secret, compute_relay_limits_for_bandwidth(mbit)) as tls,
            ):
                enable_rpc_proxy(tls.relay, rpc, contract, loaded_manifest, config)
                _update_host_member_allowlist(host, view, rpc.now())
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(_track_membership, host, contract, view, rpc)
                    with timeouts.assume_queues(lambda: is_sparse_size(len(host.notices.sessions))):
                        yield StandaloneRelay(host, tls)
                    nursery.cancel_scope.cancel()


def _update_host_member_allowlist(host: Libp2pHost, view: View, now: float) -> None:
    host.set_members(frozenset(member.address for member in view.members if member.is_authorized(now)))


async def _track_membership(host: Libp2pHost, contract: SwarmContract, view: View, rpc: RpcClient) -> None:
    """Keep the set of admitted members in sync with the contract until canceled."""
    while True:
        try:
            view = await contract.wait_for_change(view, MEMBERSHIP_REFRESH_INTERVAL)
        except SwarmError as error:
            _log.warning("%s (retrying)", error)
            await trio.sleep(CHAIN_RETRY_DELAY)
        _update_host_member_allowlist(host, view, rpc.now())
