"""The roster as a type of documents, which every member gets and passes on."""

import json
import logging
import math
from collections.abc import Collection

import trio

from swarmp2p import timeouts
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Entry, Fact
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.peer.chain.chain_watcher import update_network_allowlist
from swarmp2p.peer.context import Context
from swarmp2p.peer.documents import DocumentType, content_id

_log = logging.getLogger(__name__)

CHECK_INTERVAL = 1.0
"""Seconds between the checks with which the services around the roster notice a change. A check causes no traffic."""
MAX_ROSTER_MESSAGE_BYTES = 4 * 2**20
CATCH_UP_TIMEOUT = 20.0
"""Seconds after its start for which a founder waits to hear from a member, in case its home is from a backup."""
_STORAGE_RETRY_DELAY = 30.0


class RosterExchange(DocumentType):
    """The entries of the home's roster, which this class keeps equal to the connected members', and enforces.

    An entry's ID as a document covers its signatures too.

    Attributes:
        compared: An event that is set once this copy has everything that some other member's has.
    """

    name = "roster"
    max_bytes = MAX_ROSTER_MESSAGE_BYTES

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._applied = ctx.site.roster.current
        self._serialized = _serialize(self._applied)
        self._started_at = trio.current_time()
        self._retry_at = -math.inf
        self._had_others = any(member.address != ctx.store.me for member in ctx.view.members)
        ctx.documents.register(self)
        self.compared = ctx.documents.caught_up(self)

    def has_informed(self, member: Address, fact: Fact) -> bool:
        """Return whether a connected member has a fact."""
        ids = (content_id(_encode(entry)) for entry in self._applied.entries.values() if entry.fact == fact)
        return any(self._ctx.documents.has_delivered(self, id_, member) for id_ in ids)

    @property
    def has_caught_up(self) -> bool:
        """Whether this copy has been compared with another member's, the wait has timed out, or no other member exists."""
        is_overdue = trio.current_time() >= self._started_at + timeouts.scale_for_latency(CATCH_UP_TIMEOUT)
        return self.compared.is_set() or is_overdue or not self._had_others

    def apply(self) -> None:
        """Enforce whatever has been added to the roster, and pass it on."""
        ctx = self._ctx
        if ctx.site.roster.current is not self._applied:
            self._applied = ctx.site.roster.current
            self._serialized = _serialize(self._applied)
            update_network_allowlist(ctx)
            ctx.notify_change()
            ctx.documents.wake()

    async def merge(self, roster: Roster) -> None:
        """Store and enforce verified facts. They hold even if the disk is full, and `refresh` then stores them later."""
        try:
            await trio.to_thread.run_sync(self._ctx.site.roster.add, roster)
        except (SwarmError, OSError) as error:
            _log.info("Could not store the swarm's roster: %s", error)
        finally:
            self.apply()

    def ids(self) -> Collection[str]:
        return self._serialized.keys()

    async def read(self, id_: str) -> bytes:
        return self._serialized[id_]

    async def add(self, data: bytes, sender: Address) -> None:
        await self.add_all([data], sender)

    async def add_all(self, documents: list[bytes], sender: Address) -> None:
        """Add all entries or none, so that an admission never takes effect without its revocation."""

        def verify() -> Roster:
            return self._ctx.site.roster.verify([*map(parse_untrusted_json, documents)])

        await self.merge(await trio.to_thread.run_sync(verify))

    async def refresh(self) -> None:
        roster = self._ctx.site.roster
        try:
            if trio.current_time() >= self._retry_at and roster.needs_refresh:
                await trio.to_thread.run_sync(roster.refresh)
        except (SwarmError, OSError) as error:
            _log.warning("Could not read or store the swarm's roster: %s (retrying)", error)
            self._retry_at = trio.current_time() + _STORAGE_RETRY_DELAY
        self.apply()


def _encode(entry: Entry) -> bytes:
    return json.dumps(entry.to_json(), sort_keys=True, separators=(",", ":")).encode()


def _serialize(roster: Roster) -> dict[str, bytes]:
    return {content_id(data): data for data in map(_encode, roster.entries.values())}
