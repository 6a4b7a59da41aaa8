"""The store of signed documents, which keeps the members' copies equal (docs/reference/protocol/network.md, Documents).

Each `DocumentType` keeps its own files, judges what arrives, and says who may get a document. The store knows only IDs.
For each member and type, it remembers the IDs that the member has had, and sends whatever is not among them:

1. On a new connection, or after a restart, two members *compare* a digest of each type's IDs. Equal ones need nothing.
2. Otherwise, and whenever it gets a new document, a member *offers* the IDs, and the other names those that it wants.
3. The member *pushes* those documents. It skips the offer for documents that are hardly larger than their IDs.

For example, Ann signs a vote and pushes it to Bob, who verifies and stores it. It is now new at Bob, so he pushes it to
Cy, but not back to Ann. Dee was off. When she connects to Cy, their digests differ, and he sends her all signatures.

Three rules hold. Nothing is sent while nothing changes. A digest, an offer or an answer depends only on documents that
its receiver may get. And nothing that a member sends or withholds stops this peer, or delays another member or type.
"""

import hashlib
import json
import logging
import math
import re
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import trio

from swarmp2p import timeouts
from swarmp2p.core.errors import ConfigError, MessageRefused, SwarmError
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.network.interface import PREFIX, Host, Stream
from swarmp2p.dataplane.network.streams import receive_until_eof, send_request_and_read_response, send_with_eof

_log = logging.getLogger(__name__)

DOCUMENTS_PROTOCOL_ID = f"{PREFIX}/documents"
"""The protocol for comparisons. Each type has one for offers and pushes, whose ID ends in `/` and the type's name."""
POLL_INTERVAL = 1.0
"""Seconds between checks for new connections, and for documents that a command has stored. A check causes no traffic."""
INITIAL_RETRY_DELAY = 1.0
MAX_DELIVERY_RETRY_DELAY = 60.0
MAX_COMPARISON_RETRY_DELAY = 1800.0
"""The longest pause in seconds for a member that never answers, such as a minimal client. One that starts asks itself."""
PAUSE_PER_MEMBER = 0.01
"""Seconds between two deliveries to one member, for each connected member. A hub thereby sends fewer, larger batches."""
MAX_HEADER_BYTES = 1 << 20
MAX_PUSH_BYTES = 1 << 22
"""The largest total size of the documents in one push, unless a single document is larger."""
MAX_UNOFFERED_BYTES = 1024
"""The largest `max_bytes` of a type whose documents are pushed without an offer."""


class DocumentType(ABC):
    """A kind of document that members share, with its storage, its validation and its audience.

    A member passes on every document that it lists in `ids`, so a document must prove its author with a signature.
    Methods run in the peer's trio thread, and those that are not async must be quick.

    Attributes:
        name: The type's name on the network, in up to 64 lowercase letters, digits, dots and dashes.
        max_bytes: The size limit of one document.
        label: A short text that the other members learn when they connect, such as a version.
    """

    name: str
    max_bytes: int = 1 << 16
    label: str = ""

    @abstractmethod
    def ids(self) -> Collection[str]:
        """List the documents that this member holds. An ID always stands for the same content and audience.

        Returns:
            Their IDs, which are short texts without spaces.
        """

    @abstractmethod
    async def read(self, id_: str) -> bytes:
        """Read a document for another member.

        Args:
            id_: The document's ID.

        Returns:
            Its bytes.

        Raises:
            KeyError: If the document has been deleted or replaced. It is then skipped.
        """

    @abstractmethod
    async def add(self, data: bytes, sender: Address) -> None:
        """Validate and store a document.

        Args:
            data: Its bytes.
            sender: The member that has passed it on, which need not be its author.

        Raises:
            MessageRefused: If the document is invalid. After any other error, the sender tries again later.
        """

    async def add_all(self, documents: list[bytes], sender: Address) -> None:
        """Call `add` for the documents that have arrived together. Override this if they must take effect together.

        Args:
            documents: Their bytes.
            sender: The member that has passed them on.
        """
        failure = None
        for data in documents:
            try:
                await self.add(data, sender)
            except MessageRefused as refusal:
                _log.info("Refused a document of the type %s from 0x%s: %s", self.name, sender.hex(), refusal)
            except (SwarmError, OSError) as error:
                failure = error
        if failure is not None:
            raise failure

    def is_for(self, id_: str, member: Address) -> bool:
        """Decide who may get a document. Other members do not learn that it exists.

        Args:
            id_: The document's ID.
            member: The member's address.

        Returns:
            Whether the member may get it. By default, all may.
        """
        return True

    def wants(self, id_: str) -> bool:
        """Decide on an offered document that this member lacks.

        Args:
            id_: The document's ID.

        Returns:
            Whether to ask for it. By default, the peer asks for all.
        """
        return True

    def distant_recipients(self) -> Collection[Address]:
        """List the members that documents cannot reach through this peer's neighbors, so that it must connect to them.

        Returns:
            Their addresses. They matter in a swarm of eight or more, where a member has only a few neighbors.
        """
        return ()

    async def refresh(self) -> None:
        """Load what another process has stored. The peer calls this about once a second."""
        await trio.lowlevel.checkpoint()


def content_id(data: bytes) -> str:
    """Derive an ID from a document.

    Args:
        data: Its bytes.

    Returns:
        The first 32 hexadecimal digits of their SHA-256 hash.
    """
    return hashlib.sha256(data).hexdigest()[:32]


def require_protocol_name(name: str) -> str:
    """Return the name of a type of documents or of a stream. Raise `ConfigError` if it cannot be part of a protocol ID."""
    if not isinstance(name, str) or not re.fullmatch(r"[a-z0-9.-]{1,64}", name):
        raise ConfigError(
            f"Invalid name for a stream or a type of documents: {name!r:.80}.",
            "Use 1 to 64 lowercase letters, digits, dots and dashes.",
        )
    return name


@dataclass
class _Retries:
    """The growing pause after failures."""

    max_delay: float
    delay: float = 0.0
    """The length of the last pause, or 0 after a success."""
    due: float = -math.inf

    def record_failure(self) -> None:
        self.delay = min(self.max_delay, 2 * self.delay or INITIAL_RETRY_DELAY)
        self.due = trio.current_time() + timeouts.scale_for_latency(self.delay)

    def reset(self) -> None:
        self.delay = 0.0
        self.due = -math.inf


@dataclass
class _Progress:
    """What one member has of one type, since the last comparison."""

    label: str
    known: set[str]
    """The IDs that the member has offered, received or declined."""
    needs_full_offer: bool
    """Whether the digests have differed. The member then waits for all IDs, even if there are none."""
    settled: frozenset[str] | None = None
    """The type's IDs when there was last nothing to send."""
    failed: frozenset[str] = frozenset()
    """The IDs of the last delivery that failed. Any other one is sent without a pause."""
    retries: _Retries = field(default_factory=lambda: _Retries(MAX_DELIVERY_RETRY_DELAY))


@dataclass
class _Link:
    """The exchange with one member."""

    types: dict[str, _Progress] = field(default_factory=dict)
    """The progress for each type that both members have."""
    is_compared: bool = False
    retries: _Retries = field(default_factory=lambda: _Retries(MAX_COMPARISON_RETRY_DELAY))
    sending: set[str] = field(default_factory=set)
    """The types that are being delivered, and "" during a comparison."""


class DocumentStore:
    """The exchange of all types of documents for one peer in one contract.

    Args:
        host: The peer's network.
        request_session: Connects to a member that is not a neighbor.
    """

    def __init__(self, host: Host, request_session: Callable[[Address], Awaitable[None]]) -> None:
        self._host = host
        self._request_session = request_session
        self._types: dict[str, DocumentType] = {}
        self._ids: dict[str, frozenset[str]] = {}
        self._links: dict[Address, _Link] = {}
        self._caught_up: dict[str, trio.Event] = {}
        self._serving: set[tuple[Address, str]] = set()
        self._warnings: dict[str, str] = {}
        self._wakeup = trio.Event()

    def register(self, kind: DocumentType) -> None:
        """Start to exchange a type of documents.

        Args:
            kind: The type, with its stored documents.

        Raises:
            ConfigError: If its name is invalid, or another class has it.
        """
        if type(self._types.get(require_protocol_name(kind.name), kind)) is not type(kind):
            raise ConfigError(f"Two types of documents have the name {kind.name!r}.", "Give yours another `name`.")
        self._types[kind.name] = kind
        self._caught_up[kind.name] = trio.Event()
        self._host.handle(DOCUMENTS_PROTOCOL_ID, self._answer_comparison)
        self._host.handle(f"{DOCUMENTS_PROTOCOL_ID}/{kind.name}", partial(self._answer_delivery, kind))
        for link in self._links.values():
            link.is_compared = False
        self.wake()

    def wake(self) -> None:
        """Send new documents now, instead of within `POLL_INTERVAL`."""
        self._wakeup.set()

    def retry_now(self, kind: DocumentType) -> None:
        """Repeat what has failed, and count a member as unresponsive only if it fails again.

        Args:
            kind: A registered type.
        """
        for link in self._links.values():
            link.retries.reset()
            if (progress := link.types.get(kind.name)) is not None:
                progress.retries.reset()
        self.wake()

    # What the members have

    def caught_up(self, kind: DocumentType) -> trio.Event:
        """Find out when this member has had all documents of a type that some other member has.

        Args:
            kind: A registered type.

        Returns:
            An event that is set from then on.
        """
        return self._caught_up[kind.name]

    def has_delivered(self, kind: DocumentType, id_: str, member: Address) -> bool:
        """Find out whether a partner has had a document.

        Args:
            kind: A registered type.
            id_: The document's ID.
            member: The member's address.

        Returns:
            Whether it has the document, or has declined it.
        """
        progress = self._progress(kind, member)
        return progress is not None and id_ in progress.known

    def label_of(self, kind: DocumentType, member: Address) -> str | None:
        """Look up a partner's `DocumentType.label`.

        Args:
            kind: A registered type.
            member: The member's address.

        Returns:
            The label, or None if the member is not known to have the type.
        """
        progress = self._progress(kind, member)
        return None if progress is None else progress.label

    def partners(self, kind: DocumentType) -> frozenset[Address]:
        """List the members with which a type is exchanged.

        Args:
            kind: A registered type.

        Returns:
            The connected members and the type's distant recipients.
        """
        return self._host.connected().union(kind.distant_recipients())

    def is_unresponsive(self, kind: DocumentType, member: Address) -> bool:
        """Find out whether waiting for a partner is pointless for now.

        Args:
            kind: A registered type.
            member: The member's address.

        Returns:
            Whether it lacks the type, or the last attempt to exchange the type with it has failed.
        """
        if (link := self._links.get(member)) is None:
            return False
        if (progress := link.types.get(kind.name)) is None:
            return link.is_compared or link.retries.delay > 0
        return progress.retries.delay > 0

    def is_synced(self, kind: DocumentType) -> bool:
        """Find out whether anything is left to send.

        Args:
            kind: A registered type.

        Returns:
            Whether every partner that responds has had all documents of the type that are meant for it.
        """
        ids = frozenset(kind.ids())
        for member in self.partners(kind):
            progress = self._progress(kind, member)
            unsent = ids if progress is None else ids - progress.known
            if _meant_for(member, kind, unsent) and not self.is_unresponsive(kind, member):
                return False
        return True

    def _progress(self, kind: DocumentType, member: Address) -> _Progress | None:
        link = self._links.get(member)
        return None if link is None else link.types.get(kind.name)

    # The background task

    async def run(self, nursery: trio.Nursery) -> None:
        """Exchange documents until cancelled. The peer calls this.

        Args:
            nursery: The nursery for the tasks that send them.
        """
        next_poll = -math.inf
        while True:
            self._wakeup = trio.Event()
            if trio.current_time() >= next_poll:
                next_poll = trio.current_time() + timeouts.scale_for_load(POLL_INTERVAL)
                for kind in [*self._types.values()]:
                    await self._refresh(kind)
            self._start_exchanges(nursery)
            with trio.move_on_at(next_poll):
                await self._wakeup.wait()

    async def _refresh(self, kind: DocumentType) -> None:
        try:
            await kind.refresh()
        except (SwarmError, OSError) as error:
            if self._warnings.get(kind.name) != str(error):
                _log.warning("Could not read or store the documents of the type %s: %s (retrying)", kind.name, error)
            self._warnings[kind.name] = str(error)
        else:
            self._warnings.pop(kind.name, None)

    def _start_exchanges(self, nursery: trio.Nursery) -> None:
        connected = self._host.connected() if self._types else frozenset()
        distant = {name: {*kind.distant_recipients()} for name, kind in self._types.items()}
        self._links = {member: self._links.get(member) or _Link() for member in connected.union(*distant.values())}
        for name, kind in self._types.items():
            if (ids := frozenset(kind.ids())) != self._ids.get(name):  # `settled` relies on the object's identity.
                self._ids[name] = ids
        for member, link in self._links.items():
            if not link.is_compared and "" not in link.sending and trio.current_time() >= link.retries.due:
                link.sending.add("")
                nursery.start_soon(self._compare, member, link)
            for name, progress in link.types.items():
                is_partner = member in connected or member in distant[name]
                if is_partner and name not in link.sending and self._is_due(self._types[name], member, progress):
                    link.sending.add(name)
                    nursery.start_soon(self._deliver, self._types[name], member, link, progress)

    def _is_due(self, kind: DocumentType, member: Address, progress: _Progress) -> bool:
        ids = self._ids[kind.name]
        if progress.settled is ids:
            return False
        progress.known &= ids
        unsent = _meant_for(member, kind, ids - progress.known)
        if not unsent and not progress.needs_full_offer:
            progress.settled = ids
            progress.retries.reset()
            return False
        return trio.current_time() >= progress.retries.due or not progress.failed.issuperset(unsent)

    # Comparisons

    async def _compare(self, member: Address, link: _Link) -> None:
        own = self._list_for(member)
        try:
            theirs = await self._ask(member, DOCUMENTS_PROTOCOL_ID, self._summarize(own))
            self._apply_comparison(link, own, theirs)
        except Exception as error:  # It is starting, or is a minimal client.
            _log.debug("Could not compare documents with 0x%s: %r", member.hex(), error)
            link.retries.record_failure()
        finally:
            link.sending.remove("")

    async def _answer_comparison(self, stream: Stream, member: Address) -> None:
        theirs = _parse_header(await receive_until_eof(stream, MAX_HEADER_BYTES))
        own = self._list_for(member)
        link = self._links.setdefault(member, _Link())
        link.types = {}  # The member may have restarted, with other types and fewer documents.
        self._apply_comparison(link, own, theirs)
        await send_with_eof(stream, json.dumps(self._summarize(own)).encode())

    def _list_for(self, member: Address) -> dict[str, list[str]]:
        return {name: _meant_for(member, kind, kind.ids()) for name, kind in self._types.items()}

    def _summarize(self, own: Mapping[str, list[str]]) -> dict[str, list[str]]:
        return {name: [_digest(ids), self._types[name].label] for name, ids in own.items()}

    def _apply_comparison(self, link: _Link, own: Mapping[str, list[str]], theirs: Mapping[str, Any]) -> None:
        for name in own.keys() & theirs.keys():
            digest, label = _read_strings(theirs[name])
            is_equal = digest == _digest(own[name])
            link.types[name] = _Progress(label, {*own[name]} if is_equal else set(), needs_full_offer=not is_equal)
            if is_equal:
                self._caught_up[name].set()
        link.is_compared = own.keys() == self._types.keys()
        link.retries.reset()
        self.wake()

    # Offers and pushes

    async def _deliver(self, kind: DocumentType, member: Address, link: _Link, progress: _Progress) -> None:
        unsent = _meant_for(member, kind, [id_ for id_ in kind.ids() if id_ not in progress.known])
        is_full = progress.needs_full_offer
        protocol = f"{DOCUMENTS_PROTOCOL_ID}/{kind.name}"
        try:
            if kind.max_bytes <= MAX_UNOFFERED_BYTES:
                await self._push(kind, member, unsent, is_full=is_full)
            else:
                answer = await self._ask(member, protocol, {"offer": unsent, "complete": is_full})
                asked_for = {*_read_strings(answer["wanted"])}
                if wanted := [id_ for id_ in unsent if id_ in asked_for]:
                    await self._push(kind, member, wanted, is_full=is_full)
        except Exception as error:
            _log.info("Could not send documents of the type %s to 0x%s: %r", kind.name, member.hex(), error)
            progress.failed = frozenset(unsent)
            progress.retries.record_failure()
        else:
            progress.known.update(unsent)
            progress.needs_full_offer = False
            progress.retries.reset()
        await trio.sleep(PAUSE_PER_MEMBER * len(self._links))
        link.sending.remove(kind.name)
        self.wake()

    async def _push(self, kind: DocumentType, member: Address, ids: list[str], *, is_full: bool) -> None:
        async def send(batch: dict[str, bytes], *, is_complete: bool) -> None:
            header = {"sizes": {id_: len(data) for id_, data in batch.items()}, "complete": is_complete}
            await self._ask(member, f"{DOCUMENTS_PROTOCOL_ID}/{kind.name}", header, b"".join(batch.values()))

        batch: dict[str, bytes] = {}
        size = 0
        for id_ in ids:
            try:
                data = await kind.read(id_)
            except KeyError:
                continue
            if batch and size + len(data) > MAX_PUSH_BYTES:
                await send(batch, is_complete=False)
                batch = {}
                size = 0
            batch[id_] = data
            size += len(data)
        await send(batch, is_complete=is_full)

    async def _ask(
        self, member: Address, protocol: str, header: Mapping[str, object], body: bytes = b""
    ) -> dict[str, Any]:
        await self._request_session(member)
        request = json.dumps(header).encode() + b"\n" + body
        return _parse_header(
            await send_request_and_read_response(self._host, member, protocol, request, MAX_HEADER_BYTES)
        )

    async def _answer_delivery(self, kind: DocumentType, stream: Stream, member: Address) -> None:
        if (member, kind.name) in self._serving:
            raise MessageRefused("The member is already sending documents of this type.")
        self._serving.add((member, kind.name))
        try:
            request = await receive_until_eof(stream, MAX_HEADER_BYTES + max(kind.max_bytes, MAX_PUSH_BYTES))
            line, _, body = request.partition(b"\n")
            header = _parse_header(line)
            if "offer" in header:
                wanted = self._select_wanted(kind, member, _read_strings(header["offer"]))
            else:
                await self._receive(kind, member, _split(body, header["sizes"], kind.max_bytes))
                wanted = []
        finally:
            self._serving.remove((member, kind.name))
        if header.get("complete") is True and not wanted:
            self._caught_up[kind.name].set()
        await send_with_eof(stream, json.dumps({"wanted": wanted}).encode())

    def _select_wanted(self, kind: DocumentType, member: Address, offered: Collection[str]) -> list[str]:
        # A document that is not meant for the member counts as missing, so that the answer does not reveal it.
        held = {*_meant_for(member, kind, {*kind.ids()}.intersection(offered))}
        if (progress := self._progress(kind, member)) is not None:
            progress.known |= held
        return [id_ for id_ in offered if id_ not in held and kind.wants(id_)]

    async def _receive(self, kind: DocumentType, member: Address, documents: Mapping[str, bytes]) -> None:
        try:
            if wanted := self._select_wanted(kind, member, documents):
                await kind.add_all([documents[id_] for id_ in wanted], member)
        finally:
            self._select_wanted(kind, member, documents)  # What is held now need not go back to the member.
            self.wake()


def _meant_for(member: Address, kind: DocumentType, ids: Iterable[str]) -> list[str]:
    return [id_ for id_ in ids if kind.is_for(id_, member)]


def _digest(ids: Iterable[str]) -> str:
    return content_id(" ".join(sorted(ids)).encode())


def _parse_header(data: bytes) -> dict[str, Any]:
    header = parse_untrusted_json(data) if len(data) <= MAX_HEADER_BYTES else None
    if not isinstance(header, dict):
        raise MessageRefused("A message about documents does not start with a JSON object of at most 1 MiB.")
    return header


def _read_strings(value: object) -> list[str]:
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise MessageRefused("A message about documents lacks a list of strings.")
    return value


def _split(body: bytes, sizes: object, max_bytes: int) -> dict[str, bytes]:
    """Return the documents of a push by ID."""
    if not isinstance(sizes, dict) or not all(type(size) is int and 0 <= size <= max_bytes for size in sizes.values()):
        raise MessageRefused("A pushed document has no valid size, or is too large.")
    if sum(sizes.values()) != len(body):
        raise MessageRefused("The pushed documents do not have their stated sizes.")
    documents = {}
    offset = 0
    for id_, size in sizes.items():
        documents[id_] = body[offset : offset + size]
        offset += size
    return documents
