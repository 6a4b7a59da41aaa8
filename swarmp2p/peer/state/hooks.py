"""What the code that starts a peer supplies to it, before the peer's context exists."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TypeAlias

import trio

from swarmp2p.core.actions import Action
from swarmp2p.core.chain_view import View
from swarmp2p.core.contributions import Invitee
from swarmp2p.core.types import Address
from swarmp2p.peer.events import EventBroadcaster

ActionHandler: TypeAlias = Callable[[], Awaitable[None]]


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
    wrap_action: Callable[[Action, ActionHandler], Awaitable[None]] | None = None
    """For a nested swarm, a function that receives each action and its handler, and decides when to call the handler."""
