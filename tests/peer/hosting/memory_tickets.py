"""A founder's ticket server and its clients, connected without sockets."""

import json

import httpx

from swarmp2p import SwarmPeer
from swarmp2p.common.http_responses import Response
from swarmp2p.core.errors import PeerUnreachable
from swarmp2p.peer.hosting import founder_contact, hosted_member, joining
from swarmp2p.peer.hosting.admission import MemberTicketServer
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.ticket_planning import format_ticket


def answer_tickets_in_memory(patch, reaches_founder):
    """Pass the requests of each address for which `reaches_founder` is true to the founder that has started last."""
    server = None

    def answer_tickets(context, setup, records, exchange, seats):
        nonlocal server
        server = MemberTicketServer(
            context, setup.manifest, records, exchange, seats, setup.report, recovers=setup.recovers
        )
        return server

    class Client(TicketClient):
        def __init__(self, ticket, key, stack):
            super().__init__(ticket, key, stack)
            self.caller = key.address

        async def _post(self, target, fields):
            if not reaches_founder(self.caller):
                raise PeerUnreachable("The founder is off, or cut off.")
            request = json.dumps(fields | {"proof": self._proof}).encode()
            status, headers, body = await server.answer(self.caller, target, request)
            return Response(status, httpx.Headers(headers), body)

    def format_with_an_address(peer, issued):
        return format_ticket(
            issued, "fleet", peer.context.site.key, ["/ip4/192.0.2.1/tcp/4001"], peer.context.site.home.path
        )

    patch.setattr(hosted_member, "_answer_tickets", answer_tickets)
    patch.setattr(joining, "TicketClient", Client)
    patch.setattr(founder_contact, "TicketClient", Client)
    patch.setattr(SwarmPeer, "_format_ticket", format_with_an_address)
    patch.setattr("swarmp2p.peer.documents.POLL_INTERVAL", 1)  # Orders must reach a member when it connects.
