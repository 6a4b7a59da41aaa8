"""The part of a peer's state that real and simulated peers have in common."""

from typing import Protocol

from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config, PeerSettings
from swarmp2p.core.facts import Fact, step
from swarmp2p.core.local_state import LocalState
from swarmp2p.core.types import Address


class PeerState(Protocol):
    """The state of a real or simulated peer: its latest snapshot of the swarm contract, its settings and its local
    state.
    """

    config: Config
    settings: PeerSettings
    store: LocalState
    view: View

    def monotonic_time(self) -> float:
        """Return the seconds on the peer's monotonic clock, by which `decide_peer_actions` measures time."""

    def notify_change(self) -> None:
        """Signal that the peer's state has changed, so that `decide_peer_actions` must run again."""


class ObservablePeer(PeerState, Protocol):
    """A peer whose state can be changed and awaited."""

    def reachable_members(self) -> frozenset[Address]: ...

    async def wait_for_change(self) -> None: ...


def record_fact(peer: PeerState, fact: Fact) -> None:
    """Take a fact into a peer's local state, and make the peer choose its actions again if the fact calls for that."""
    if step(peer.view, peer.store, peer.config, fact, peer.monotonic_time()):
        peer.notify_change()
