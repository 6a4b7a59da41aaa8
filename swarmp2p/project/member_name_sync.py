"""Sharing of the names of the partners whom a member invited, so that no member sees a bare address."""

import json
from collections.abc import Callable, Collection
from pathlib import Path

import trio

from swarmp2p.common.member_names import read_names, with_names
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.peer.extension import DocumentType, Swarm, content_id
from swarmp2p.peer.hosting.ticket_messages import MEMBER_NAME_PATTERN
from swarmp2p.peer.hosting.ticket_store import TicketStore


class MemberNames(DocumentType):
    """The names on the tickets that a member has issued, as one document. Nobody passes it on.

    Names from other members are added to `names_file`, which itself is never sent. A name that is in use is ignored.

    Args:
        swarm: The peer's swarm.
        names_file: The site's own names for the members.
        invitees: Returns the accounts that need a name although they are not members yet.
    """

    name = "names"
    max_bytes = 256 * 1024

    def __init__(self, swarm: Swarm, names_file: Path, invitees: Callable[[], Collection[Address]]) -> None:
        self._swarm = swarm
        self._file = names_file
        self._invitees = invitees
        self._tickets = TicketStore(swarm.home)
        self._own: dict[str, bytes] = {}
        self._offered: dict[Address, dict[str, object]] = {}
        """Each member's latest names. One may arrive before its owner is known to be invited."""
        swarm.documents.register(self)

    def ids(self) -> Collection[str]:
        return self._own.keys()

    def distant_recipients(self) -> Collection[Address]:
        return self._swarm.online() if self._own else ()

    async def read(self, id_: str) -> bytes:
        return self._own[id_]

    async def add(self, data: bytes, sender: Address) -> None:
        try:
            names = parse_untrusted_json(data)
        except ValueError:
            names = None
        if not isinstance(names, dict):
            raise MessageRefused("The names are not a JSON object.")
        self._offered[sender] = names

    async def refresh(self) -> None:
        tickets = (await trio.to_thread.run_sync(self._tickets.all)).values()
        names = {f"0x{ticket.holder}": ticket.name for ticket in tickets if ticket.holder}
        data = json.dumps(names, sort_keys=True).encode()
        self._own = {content_id(data): data} if names else {}
        if self._offered:
            wanted = {*self._invitees(), *(member.owner for member in self._swarm.view.members)}
            await trio.to_thread.run_sync(self._store_missing, wanted, [*self._offered.values()])

    def _store_missing(self, wanted: set[Address], offers: list[dict[str, object]]) -> None:
        known = read_names(self._file)
        for account in sorted(wanted - known.keys()):
            address = f"0x{account.hex()}"
            taken = {name.casefold() for name in known.values()}
            for name in (offer.get(address) for offer in offers):
                is_valid = isinstance(name, str) and MEMBER_NAME_PATTERN.fullmatch(name) and not name.startswith("0x")
                if is_valid and str(name).casefold() not in taken:
                    known = with_names(self._file, {address: str(name)})
                    break
