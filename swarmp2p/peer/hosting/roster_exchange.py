"""The exchange of the roster between connected members, which compare their copies and send each other what differs."""

import json
import logging
from collections.abc import Collection
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Entry, Fact
from swarmp2p.core.errors import MessageRefused, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.streams import receive_until_eof, send_request_and_read_response, send_with_eof
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS
from swarmp2p.peer.chain.chain_watcher import update_network_allowlist
from swarmp2p.peer.context import Context
from swarmp2p.peer.hosting.member_updates import CHECK_INTERVAL, keep_members_informed

_log = logging.getLogger(__name__)

ROSTER_PROTOCOL_ID = f"{PREFIX}/roster"
MAX_ROSTER_MESSAGE_BYTES = 4 * 2**20
CATCH_UP_TIMEOUT = 20.0
"""Seconds after its start for which a founder waits to hear from a member, in case its home is from a backup."""
_STORAGE_RETRY_DELAY = 30.0


class RosterExchange:
    """A background task that keeps the home's roster and the connected members' equal, and enforces it.

    Attributes:
        compared: An event that is set once this copy has everything that some other member's has.
    """

    def __init__(self, ctx: Context) -> None:
        self._ctx = ctx
        self._applied = ctx.site.roster.current
        self._started_at = trio.current_time()
        self._had_others = any(member.address != ctx.store.me for member in ctx.view.members)
        self.compared = trio.Event()
        self._sent: dict[Address, Roster] = {}

    def has_informed(self, member: Address, fact: Fact) -> bool:
        """Return whether a member has had a fact since this peer last compared its copy with that member's."""
        return member in self._sent and fact in self._sent[member].facts(type(fact))

    @property
    def has_caught_up(self) -> bool:
        """Whether this copy has been compared with another member's, the wait has timed out, or no other member exists."""
        is_overdue = trio.current_time() >= self._started_at + timeouts.scale_for_latency(CATCH_UP_TIMEOUT)
        return self.compared.is_set() or is_overdue or not self._had_others

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run until cancelled."""
        ctx = self._ctx
        ctx.host.handle(ROSTER_PROTOCOL_ID, self._answer)
        async with trio.open_nursery() as nursery:
            nursery.start_soon(keep_members_informed, ctx.host, lambda _: self._applied.digest.encode(), self._compare)
            task_status.started()
            while True:
                await trio.sleep(CHECK_INTERVAL)
                try:
                    if ctx.site.roster.needs_refresh:
                        await trio.to_thread.run_sync(ctx.site.roster.refresh)
                except (SwarmError, OSError) as error:
                    _log.warning("Could not read or store the swarm's roster: %s (retrying)", error)
                    self.apply()
                    await trio.sleep(_STORAGE_RETRY_DELAY)
                self.apply()

    def apply(self) -> None:
        """Enforce whatever has been added to the roster."""
        ctx = self._ctx
        if ctx.site.roster.current is not self._applied:
            self._applied = ctx.site.roster.current
            update_network_allowlist(ctx)
            ctx.notify_change()

    async def add(self, roster: Roster) -> None:
        """Store and enforce verified facts. They hold even if the disk is full, and `run` then stores them later."""
        try:
            await trio.to_thread.run_sync(self._ctx.site.roster.add, roster)
        except (SwarmError, OSError) as error:
            _log.info("Could not store the swarm's roster: %s", error)
        finally:
            self.apply()

    async def _compare(self, member: Address, digest: bytes) -> bool:
        roster = self._applied
        try:
            response = await self._ask(member, {"digest": digest.decode()})
            if "ids" in response:
                theirs, ours = _read_ids(response["ids"]), self._ctx.site.roster.current.entries.keys()
                request = {"entries": self._select(ours - theirs), "wanted": sorted(theirs - ours)}
                await self._receive(await self._ask(member, request))
        except (SwarmError, ValueError, *CONNECTION_ERRORS) as error:  # It is starting, or is a minimal client.
            _log.debug("Could not compare the roster with that of 0x%s: %r", member.hex(), error)
            return False
        self.compared.set()
        self._sent[member] = roster
        return True

    async def _ask(self, member: Address, request: dict[str, Any]) -> dict[str, Any]:
        data = json.dumps(request).encode()
        host = self._ctx.host
        return _parse(
            await send_request_and_read_response(host, member, ROSTER_PROTOCOL_ID, data, MAX_ROSTER_MESSAGE_BYTES)
        )

    async def _answer(self, stream: Stream, _: Address) -> None:
        request = _parse(await receive_until_eof(stream, MAX_ROSTER_MESSAGE_BYTES))
        roster = self._ctx.site.roster.current
        response: dict[str, Any] = {}
        if "digest" not in request:
            await self._receive(request)
            response["entries"] = self._select(_read_ids(request.get("wanted")))
        elif request["digest"] != roster.digest:
            response["ids"] = [*roster.entries]
        if "ids" not in response:
            self.compared.set()
        await send_with_eof(stream, json.dumps(response).encode())

    def _select(self, ids: Collection[str]) -> list[dict[str, Any]]:
        return [entry.to_json() for id_, entry in self._ctx.site.roster.current.entries.items() if id_ in ids]

    async def _receive(self, message: dict[str, Any]) -> None:
        if message.get("entries"):
            await self.add(
                await trio.to_thread.run_sync(verify_roster, message["entries"], self._ctx.site.roster.founder)
            )


def verify_roster(entries: object, founder: Address) -> Roster:
    """Read another site's entries. Raise `MessageRefused` unless the founder has signed all of them."""
    if not isinstance(entries, list):
        raise MessageRefused("The entries of the roster are not a list.")
    return Roster(Entry.parse(entry, founder) for entry in entries)


def _parse(data: bytes) -> dict[str, Any]:
    message = parse_untrusted_json(data)
    if not isinstance(message, dict):
        raise MessageRefused("The message about the roster is not a JSON object.")
    return message


def _read_ids(value: object) -> set[str]:
    if not isinstance(value, list) or not all(isinstance(id_, str) for id_ in value):
        raise MessageRefused("The IDs of the roster's entries are not a list of strings.")
    return set(value)
