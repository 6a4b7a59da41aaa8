"""Sharing of the names of the partners whom a member invited, so that no member sees a bare address."""

import json
import logging
from collections.abc import Collection
from pathlib import Path

import trio

from swarmp2p.common.member_names import read_names, with_names
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.network.interface import PREFIX, Host, Stream
from swarmp2p.dataplane.network.streams import receive_until_eof, send_request_and_read_response, send_with_eof
from swarmp2p.peer.hosting.ticket_messages import MEMBER_NAME_PATTERN
from swarmp2p.peer.hosting.ticket_store import TicketStore

_log = logging.getLogger(__name__)

MEMBER_NAMES_PROTOCOL_ID = f"{PREFIX}/names"
"""The libp2p protocol for member names.

The request is empty. The response is a JSON object that maps each ticket holder's address to the name on its ticket.
"""
MAX_RESPONSE_BYTES = 256 * 1024


class MemberNameExchangeService:
    """A service through which members exchange the display names that belong to their addresses.

    It serves the names on the invitation tickets that this member issued, and adds names from other members to
    `names_file`. That file itself is never sent.
    """

    def __init__(self, host: Host, home: Path, names_file: Path) -> None:
        self._host, self._tickets, self._file = host, TicketStore(home), names_file
        self._members_being_asked: set[Address] = set()
        host.handle(MEMBER_NAMES_PROTOCOL_ID, self._serve)

    async def _serve(self, stream: Stream, member: Address) -> None:
        await receive_until_eof(stream, 0)
        tickets = (await trio.to_thread.run_sync(self._tickets.all)).values()
        await send_with_eof(
            stream, json.dumps({f"0x{ticket.holder}": ticket.name for ticket in tickets if ticket.holder}).encode()
        )

    def find_unnamed(self, wanted: Collection[Address]) -> set[Address]:
        return {*wanted} - read_names(self._file).keys()

    async def request_names(self, member: Address, wanted: Collection[Address]) -> None:
        """Ask `member` for the display names of those `wanted` addresses that have no name stored locally yet. A name
        that is already in use is ignored.
        """
        if member in self._members_being_asked:
            return
        self._members_being_asked.add(member)
        try:
            if unnamed := self.find_unnamed(wanted):
                offered = parse_untrusted_json(
                    await send_request_and_read_response(
                        self._host, member, MEMBER_NAMES_PROTOCOL_ID, b"", MAX_RESPONSE_BYTES
                    )
                )
                for address in (f"0x{item.hex()}" for item in sorted(unnamed)):
                    name, taken = (
                        offered.get(address, ""),
                        {item.casefold() for item in read_names(self._file).values()},
                    )
                    if (
                        MEMBER_NAME_PATTERN.fullmatch(name)
                        and name.casefold() not in taken
                        and not name.startswith("0x")
                    ):
                        with_names(self._file, {address: name})
        except Exception as error:  # No answer of another member may stop this node.
            _log.info("Could not fetch member names from 0x%s: %r", member.hex(), error)
        finally:
            self._members_being_asked.remove(member)
