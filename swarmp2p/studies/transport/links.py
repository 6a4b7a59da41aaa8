"""Standing connections between all sites, which carry documents, offers of free slots and heartbeats."""

import logging
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from typing import Annotated, Any

import trio
from pydantic import Field, TypeAdapter, ValidationError

from swarmp2p import timeouts
from swarmp2p.common.retries import Backoff
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.core.errors import MessageRefused, PeerUnreachable, QuotaExceeded, SwarmError
from swarmp2p.dataplane.relay.loopback import CONNECTION_ERRORS
from swarmp2p.studies.documents import MAX_SITES, MAX_STUDY_BYTES, HexDigest, RunIndex, SiteId, StrictModel
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.channel import Channel
from swarmp2p.studies.transport.network import SiteNetwork

_log = logging.getLogger(__name__)

HEARTBEAT_INTERVAL, LINK_TIMEOUT = 10.0, 35.0
"""Seconds between messages on an idle link, and the silence after which the link counts as broken."""
MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY = 0.5, 15.0
REFUSED_DOCUMENT_RETRY_DELAY = 60.0
"""Seconds after which refused documents are sent again, because the reason may have been temporary."""
MAX_LINK_MESSAGE_BYTES = 4 * MAX_STUDY_BYTES
_IDS_PER_MESSAGE = 10_000
_MAX_PENDING_CALLS, _MAX_PENDING_REFUSALS, _MAX_OFFERS = 64, 10_000, 256
_MAX_WARNINGS_PER_SITE = 100
"""The number of different warnings about one site that are logged, so that it cannot fill the disk through the log."""
LOCAL_FAILURE_PREFIX = "The receiving site could not store the document"


class Offer(StrictModel):
    """A site's statement that it would join an attempt now. Offers are not signed, and can be taken back."""

    study: HexDigest
    run: RunIndex
    number: int
    sites: tuple[SiteId, ...] = Field(max_length=MAX_SITES)
    rounds_done: int
    """The number of rounds in the newest model from which this site could continue the run, or -1 if it has none."""


_OFFERS: TypeAdapter[tuple[Offer, ...]] = TypeAdapter(Annotated[tuple[Offer, ...], Field(max_length=_MAX_OFFERS)])


@dataclass(eq=False)
class _Link:
    channel: Channel
    scope: trio.CancelScope = field(default_factory=trio.CancelScope)
    known: set[str] = field(default_factory=set)
    """The IDs of the documents that the other site has."""
    has_inventory: bool = False
    offers: tuple[Offer, ...] | None = None
    """The other site's offers, which it sends after its documents. None means that it is still sending those."""
    unsent_refusals: dict[str, str] = field(default_factory=dict)
    wakeup: trio.Event = field(default_factory=trio.Event)


class SiteLinks:
    """The links to all sites in the roster. A site is present while a link to it is up and synchronized.

    Attributes:
        errors: For each absent site, the reason why the last connection failed.
        refusals: The reasons for which other sites have refused this site's documents, by site and document ID.
        storage_error: The reason why this site could not store a document, until it has stored another.
    """

    def __init__(self, store: DocumentStore, network: SiteNetwork, on_change: Callable[[], None]) -> None:
        self._store, self._network, self._on_change = store, network, on_change
        self._links: dict[SiteId, list[_Link]] = {}
        self._offers: tuple[Offer, ...] = ()
        self._started_at = trio.current_time()
        self._lost_at: dict[SiteId, float] = {}
        self._routes_changed = trio.Event()
        self._roster = store.roster
        self._calls = trio.CapacityLimiter(_MAX_PENDING_CALLS)
        self.errors: dict[SiteId, str] = {}
        self.refusals: dict[tuple[SiteId, str], str] = {}
        self.storage_error: str | None = None
        self._warnings: dict[SiteId, set[str]] = {}
        network.handlers["link"] = self._accept
        network.linked_sites, network.notify_callee = self.present, self._send_call

    def present(self) -> list[SiteId]:
        """Return the other sites that are connected."""
        return [site for site, links in self._links.items() if any(link.offers is not None for link in links)]

    def absent_for(self, site: SiteId) -> float | None:
        """Return the seconds since `site` was last connected or this service started, or None if it is present."""
        if site == self._store.site.id or site in self.present():
            return None
        return trio.current_time() - self._lost_at.get(site, self._started_at)

    def offers_of(self, site: SiteId) -> tuple[Offer, ...]:
        """Return a site's current offers."""
        if site == self._store.site.id:
            return self._offers
        return next((link.offers for link in reversed(self._links.get(site, ())) if link.offers is not None), ())

    def announce(self, offers: Sequence[Offer]) -> None:
        """Send new documents and this site's offers to all linked sites, and drop the links to removed sites."""
        self._offers = tuple(offers)
        for site, links in self._links.items():
            for link in links:
                link.wakeup.set() if site in self._store.roster.sites else link.scope.cancel()
        if self._roster is not self._store.roster:
            self._roster = self._store.roster
            self._retry_now()

    async def run(self) -> None:
        """Keep a link to every site in the roster, until cancelled."""
        dialed = {self._store.site.id}
        async with trio.open_nursery() as nursery:
            while True:
                changed = self._routes_changed
                for site in self._store.roster.sites.keys() - dialed:
                    dialed.add(site)
                    nursery.start_soon(self._keep_linked, site)
                await changed.wait()

    def _retry_now(self) -> None:
        self._routes_changed.set()
        self._routes_changed = trio.Event()

    async def _keep_linked(self, site: SiteId) -> None:
        backoff = Backoff(MIN_RECONNECT_DELAY, MAX_RECONNECT_DELAY)
        while True:
            changed = self._routes_changed
            if self._links.get(site) or site not in self._store.roster.sites:
                backoff.reset()
                await changed.wait()
                continue
            try:
                channel, _ = await self._network.request(site, type="link")
            except Exception as error:
                self._note_error(site, error)
            else:
                async with channel:
                    await self._run_link(channel)
            await trio.sleep(MIN_RECONNECT_DELAY)
            with trio.move_on_after(max(0.0, backoff.next_delay() - MIN_RECONNECT_DELAY)):
                await changed.wait()

    def _note_error(self, site: SiteId, error: Exception) -> None:
        self.errors[site] = escape_to_single_line(str(error)[:500]) or "the site stopped responding"
        if not isinstance(error, (*CONNECTION_ERRORS, SwarmError, ValidationError)):
            self._warn(site, "Unexpected error on the link to", repr(error))

    def _warn(self, site: SiteId, event: str, reason: str) -> None:
        logged, reason = self._warnings.setdefault(site, set()), escape_to_single_line(reason[:500])
        if reason not in logged and len(logged) < _MAX_WARNINGS_PER_SITE:
            logged.add(reason)
            _log.warning("%s %s: %s", event, self._store.names()[site], reason)

    async def _accept(self, channel: Channel, _: dict[str, Any]) -> None:
        for stale in self._links.get(channel.remote, [])[:-1]:  # Two links remain if both sites dial at once.
            stale.scope.cancel()
        await channel.send()
        await self._run_link(channel)

    async def _send_call(self, site: SiteId, token: str) -> None:
        for link in reversed(self._links.get(site, ())):
            with suppress(*CONNECTION_ERRORS):
                return await link.channel.send(call=token)
        raise PeerUnreachable("there is no open connection to the requested site")

    async def _run_link(self, channel: Channel) -> None:
        link, site = _Link(channel), channel.remote

        async def run_until_failure(direction: Callable[..., Any], *arguments: Any) -> None:
            try:
                await direction(link, *arguments)
            except Exception as error:  # One link's problem must not stop the service.
                self._note_error(site, error)
                link.scope.cancel()

        self._links.setdefault(site, []).append(link)
        try:
            with link.scope:
                async with trio.open_nursery() as nursery:
                    nursery.start_soon(run_until_failure, self._send)
                    nursery.start_soon(run_until_failure, self._receive, nursery)
        finally:
            self._links[site].remove(link)
            if link.offers is not None:
                self._lost_at[site] = trio.current_time()
            self._retry_now()
            self._on_change()

    async def _send(self, link: _Link) -> None:
        store, channel, site = self._store, link.channel, link.channel.remote
        inventory = [item.id for item in store.documents.values() if store.is_visible_to(item, site)]
        for offset in range(0, len(inventory), _IDS_PER_MESSAGE):
            await channel.send(have=inventory[offset : offset + _IDS_PER_MESSAGE])
        await channel.send(have=[])
        del inventory
        sent_offers, retry_at = None, -math.inf
        while True:
            if trio.current_time() >= retry_at:
                retry_at = trio.current_time() + REFUSED_DOCUMENT_RETRY_DELAY
                for key in [key for key in self.refusals if key[0] == site]:
                    link.known.discard(key[1])
            wakeup = link.wakeup = trio.Event()
            refusals, link.unsent_refusals = link.unsent_refusals, {}
            for document_id, reason in refusals.items():
                await channel.send(refused=document_id, reason=reason)
            if link.has_inventory:
                offers = [offer for offer in self._offers if site in offer.sites]
                missing = [store.documents[item] for item in store.documents.keys() - link.known]
                for document in sorted(missing, key=lambda item: item.sort_key):
                    link.known.add(document.id)
                    if not self._network.is_in_roster(site):
                        return link.scope.cancel()
                    if document.id in store.documents and store.is_visible_to(document, site):
                        self.refusals.pop((site, document.id), None)
                        await channel.send(id=document.id, document=store.read_bytes(document.id).decode())
                if offers != sent_offers:
                    sent_offers = offers
                    await channel.send(offers=[offer.model_dump() for offer in offers])
            with trio.move_on_at(channel.last_sent_at + HEARTBEAT_INTERVAL):
                await wakeup.wait()
            if trio.current_time() >= channel.last_sent_at + HEARTBEAT_INTERVAL:
                await channel.send()

    async def _receive(self, link: _Link, nursery: trio.Nursery) -> None:
        site = link.channel.remote
        while True:
            with trio.fail_after(timeouts.adapt(LINK_TIMEOUT)):
                message = await link.channel.receive(MAX_LINK_MESSAGE_BYTES)
            match message:
                case {"have": list(ids)}:
                    known = (self._store.documents.get(item) for item in ids if isinstance(item, str))
                    link.known.update(document.id for document in known if document is not None)
                    link.has_inventory |= not ids
                    link.wakeup.set()
                case {"id": str(document_id), "document": str(text)}:
                    self._receive_document(link, document_id[:64], text)
                case {"refused": str(document_id), "reason": str(reason)} if document_id in self._store.documents:
                    self.refusals[site, document_id] = escape_to_single_line(reason[:500])
                    self._on_change()
                case {"offers": offers}:
                    is_new, link.offers = link.offers is None, _OFFERS.validate_python(offers)
                    if is_new:
                        self.errors.pop(site, None)
                        self._retry_now()
                    self._on_change()
                case {"call": str(token)} if token.isascii() and token.isalnum() and self._calls.available_tokens:
                    nursery.start_soon(self._answer_call, site, token)

    def _receive_document(self, link: _Link, document_id: str, text: str) -> None:
        site, revision = link.channel.remote, self._store.revision
        try:
            link.known.add(self._store.add(text.encode(errors="replace")).id)
        except MessageRefused as refusal:
            self._warn(site, "Refused a document from", str(refusal))
            self._refuse(site, document_id, str(refusal))
            return
        except Exception as error:
            self.storage_error = f"This site could not store a document from {self._store.names()[site]}: {error}"
            self.report_local_failure(site, document_id, error)
        if self._store.revision != revision:
            self.storage_error = None
        self._on_change()

    def report_local_failure(self, site: SiteId, document_id: str, error: Exception) -> None:
        """Tell a site that this one is at fault. The error's text stays here, because it names local files."""
        cause = "its disk is full" if isinstance(error, QuotaExceeded) else "of a local error"
        self._refuse(site, document_id, f"{LOCAL_FAILURE_PREFIX}, because {cause}. It is sent again every minute.")

    def _refuse(self, site: SiteId, document_id: str, reason: str) -> None:
        for link in self._links.get(site, ()):
            if len(link.unsent_refusals) < _MAX_PENDING_REFUSALS:
                link.unsent_refusals[document_id] = reason[:500]
                link.wakeup.set()

    async def _answer_call(self, relay: SiteId, token: str) -> None:
        try:
            async with self._calls:
                await self._network.answer_call(relay, token)
        except Exception as error:
            self._note_error(relay, error)
