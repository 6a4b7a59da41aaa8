"""What the code that starts a peer supplies to it, and what its extensions have registered."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, AsyncExitStack
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Literal

import trio

from swarmp2p.core.actions import Action, Apply, FetchFile, SendUpdate, Train
from swarmp2p.core.chain_view import View
from swarmp2p.core.contributions import Invitee
from swarmp2p.core.types import Address, Digest
from swarmp2p.peer.events import EventBroadcaster

if TYPE_CHECKING:
    from swarmp2p.peer.devices.passes import DeviceHandler


@dataclass(frozen=True)
class PeerHooks:
    """The calls from a peer to the layers above it. The defaults suit a peer that runs by itself, in one swarm."""

    events: EventBroadcaster = field(default_factory=EventBroadcaster)
    """The application's subscriptions, which outlast a move to another contract."""
    member_names: Callable[[], Mapping[Address, str]] = dict
    """Returns the members' display names by owner, as far as this site knows them. It may read a file."""
    invitees: Callable[[], Sequence[Invitee]] = tuple
    """Returns the sites that were asked to train, as far as this site knows them. It may read files."""
    prepare_to_restart: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    """Saves the models and the record, before the peer moves to its founder's next swarm."""
    close_record: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
    require_own_history: Callable[[], Awaitable[None]] | None = None
    """Ends the peer if the chain has lost a merge. It is None on chains where that may be a normal reorganization."""
    departing_validators: Callable[[View, frozenset[Address]], frozenset[Address]] | None = None
    """Takes the view and its members, and returns the validators that stay connected although they are not members."""


@dataclass(frozen=True, slots=True)
class Work:
    """A longer task of a peer, which an extension can guard.

    Attributes:
        kind: "fetch" downloads a merged model, "apply" loads and validates one, "train" trains from one and writes an
            update, and "submit" sends that update's digest to the contract.
        model: The digest of that merged model or update.
    """

    kind: Literal["fetch", "apply", "train", "submit"]
    model: Digest


def _describe_work(action: Action) -> Work | None:
    match action:
        case FetchFile():
            return Work("fetch", action.digest)
        case Apply():
            return Work("apply", action.digest)
        case Train():
            return Work("train", action.base)
        case SendUpdate():
            return Work("submit", action.digest)
    return None


@dataclass
class ExtensionHooks:
    """What the extensions have registered in one contract. `peer.extension.Swarm` documents each part."""

    checks: list[Callable[[str], object]] = field(default_factory=list)
    guards: list[Callable[[Work], AbstractAsyncContextManager[object]]] = field(default_factory=list)
    device_routes: dict[str, "DeviceHandler"] = field(default_factory=dict)
    device_servers: list[str] = field(default_factory=list)
    device_summary: Mapping[str, Any] | None = None
    """The latest value of `Status.devices`."""
    owns_weights: bool = False
    """Whether an extension loads models of its own into the learner, so that one round need not continue another."""

    async def run_guarded(self, action: Action, handler: Callable[[], Awaitable[None]]) -> None:
        """Run an action's handler inside all guards."""
        async with AsyncExitStack() as stack:
            if self.guards and (work := _describe_work(action)) is not None:
                for guard in self.guards:
                    await stack.enter_async_context(guard(work))
            await handler()
