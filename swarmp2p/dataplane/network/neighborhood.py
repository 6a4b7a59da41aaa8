"""The members with which a host of a sparse swarm keeps sessions, and those that it knows to be online without one.

All members agree on an order. The first one that runs is the *hub*, and has a session with every member. Each other member
has sessions with the hub and with the members next to it in the order. Those form a ring, which carries the gossip that a
hub loses or withholds. Neighbors tell each other whom they have sessions with, so the hub's notice says who is online.

A member without a usable hub dials the first member, then the first two, four and so on. Once that includes itself, it acts
as a hub. For example, a member whose firewall blocks only the founder ends up with a session to every other member.
"""

import math
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

from swarmp2p import timeouts
from swarmp2p.core.types import Address

SEARCH_STEP = 4.0
"""Seconds after which a member without a hub doubles the number of members that it dials."""
SLOW_HUB_WAIT = 30.0
"""Seconds for which it waits instead if the first member has answered, but not yet sent its notice."""
LOST_HUB_MEMORY = 45.0
"""Seconds for which the members of a lost hub still count as online, while they connect to the next one."""
REQUESTED_SESSION_SECONDS = 300.0
NEEDS_ALL_SESSIONS = 1
"""The session number of a client that sends no notices, such as a minimal one. It takes an unconnected member for offline."""


@dataclass(frozen=True, slots=True)
class Notice:
    """A member's statement to one of its neighbors.

    Attributes:
        wants_session: Whether it needs the session with this neighbor.
        forwards_calls: Whether it relays connections for those that can reach its port.
        sessions: A number for each member that it has a session with. The number changes when that member reconnects.
    """

    is_hub: bool = False
    wants_session: bool = True
    forwards_calls: bool = True
    sessions: Mapping[Address, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Links:
    """A host's own connections.

    Attributes:
        sessions: The session number of each connected member.
        dialable: The connected nodes whose ports this host has reached.
        callers: The members that have reached this host's port.
        has_relay: Whether the swarm has a relay that is not a member.
        handshaking: The nodes that have accepted a connection which is not a session yet.
    """

    sessions: Mapping[Address, int] = field(default_factory=dict)
    dialable: Collection[Address] = ()
    callers: Collection[Address] = ()
    has_relay: bool = False
    handshaking: Collection[Address] = ()


class Neighborhood:
    """The choice of one host's sessions. It does no I/O, and `update` applies all changes.

    Attributes:
        order: The members of a sparse swarm. While it is empty, the host wants a session with everybody.
        notices: The latest notice of each connected member.
        bootstrap_members: The members among this host's bootstrap addresses.
        partners: Returns further members to stay connected to, such as a validator's fellow validators.
        hub: The hub that this host relies on. It is None while the host looks for one, or is one.
        listed: The members that the neighbors have sessions with.
    """

    def __init__(self, own_address: Address) -> None:
        self.order: Sequence[Address] = ()
        self.notices: dict[Address, Notice] = {}
        self.bootstrap_members: set[Address] = set()
        self.partners: Callable[[], Iterable[Address]] = tuple
        self.hub: Address | None = None
        self.is_hub = False
        self.listed: frozenset[Address] = frozenset()
        self._own_address = own_address
        self._unwanted: frozenset[Address] = frozenset()
        self._requested_until: dict[Address, float] = {}
        self._remembered_until: dict[Address, float] = {}
        self._hub_session = 0
        self._answered_at = math.inf
        self._search_width = 0
        self._widen_at = -math.inf

    @property
    def is_sparse(self) -> bool:
        return bool(self.order)

    def wants(self, node: Address) -> bool:
        """Return whether this host should have a session with a member or a relay."""
        return node not in self._unwanted

    def request(self, member: Address, now: float) -> None:
        """Want a session with `member` for a while."""
        self._requested_until[member] = now + REQUESTED_SESSION_SECONDS

    def is_surplus(self, member: Address) -> bool:
        """Return whether neither side needs the session with `member`."""
        return self.hub is not None and not (self.wants(member) or self.notices.get(member, Notice()).wants_session)

    def common_nodes(self) -> list[Address]:
        """Return the members that every member stays connected to if they run, so that they can relay between any two."""
        return [] if self.hub is None else [*dict.fromkeys([self.hub, self.order[0]])]

    def update(self, links: Links, now: float) -> None:
        """Choose the hub and the wanted sessions."""
        members = {*self.order} - {self._own_address}
        self._forget_lost_neighbors(links, now)
        self._requested_until = {member: until for member, until in self._requested_until.items() if until > now}
        listed = {*self._remembered_until}.union(*(notice.sessions for notice in self.notices.values()))
        self.listed = frozenset(listed & members if links.sessions else ())
        if self._own_address not in self.order:
            self.hub = None
            self.is_hub = False
            self._unwanted = frozenset()
            return
        position = self.order.index(self._own_address)
        self.hub = next((member for member in self.order[:position] if self._is_usable_hub(member, links)), None)
        if self.hub is not None:
            self._hub_session = links.sessions[self.hub]
            self._search_width = 0
            self._widen_at = -math.inf
            self._answered_at = math.inf
        elif self._awaits_first_member(links, now):
            self._search_width = 1  # It is probably overloaded, and would have to relay the dials to all others.
        elif now >= self._widen_at:
            self._search_width = min(len(self.order), 2 * self._search_width or 1)
            self._widen_at = now + timeouts.adapt(SEARCH_STEP)
        self.is_hub = position < self._search_width
        self._unwanted = frozenset(() if self.is_hub else members - self._wanted_members(position, links))

    def _awaits_first_member(self, links: Links, now: float) -> bool:
        first = self.order[0]
        has_answered = first in links.sessions or first in links.handshaking
        if not has_answered or first in self.notices or links.sessions.get(first) == NEEDS_ALL_SESSIONS:
            return False
        self._answered_at = min(self._answered_at, now)
        return now < self._answered_at + timeouts.adapt(SLOW_HUB_WAIT)

    def _forget_lost_neighbors(self, links: Links, now: float) -> None:
        # A hub that has restarted lists few members at first.
        if self.hub is not None and links.sessions.get(self.hub) != self._hub_session:
            self._remember_members_of(self.hub, now)
        for member in self.notices.keys() - links.sessions.keys():
            del self.notices[member]
            self._remembered_until.pop(member, None)
        self._remembered_until = {member: until for member, until in self._remembered_until.items() if until > now}

    def _remember_members_of(self, hub: Address, now: float) -> None:
        self._remembered_until |= dict.fromkeys(self.notices[hub].sessions, now + timeouts.adapt(LOST_HUB_MEMORY))

    def _is_usable_hub(self, member: Address, links: Links) -> bool:
        """Return whether `member` is a hub, and the others can reach this host without having a session with it."""
        if member not in self.notices or not self.notices[member].is_hub:
            return False
        return (
            links.has_relay
            or member in links.callers
            or any(
                node in links.dialable and self.notices.get(node, Notice()).forwards_calls
                for node in (member, self.order[0])
            )
        )

    def _wanted_members(self, position: int, links: Links) -> set[Address]:
        wanted = {*self.order[: self._search_width], *self.bootstrap_members, *self.partners(), *self._requested_until}
        if self.hub is None:
            return wanted
        wanted.update(self.common_nodes())
        wanted.update(
            member for member, number in self.notices[self.hub].sessions.items() if number == NEEDS_ALL_SESSIONS
        )
        ring = [*self.order[position + 1 :], *self.order[:position]]
        online = [member for member in ring if member in self.listed or member in links.sessions]
        # The adjacent members are dialed even if they are not listed, so that a hub cannot cut the ring.
        return wanted | {ring[0], ring[-1], online[0], online[-1]}
