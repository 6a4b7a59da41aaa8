"""A ticket's holder and its inviter compare their protocol numbers."""

import json

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.core.errors import ConfigError, PeerUnreachable
from swarmp2p.core.version import PROTOCOL
from swarmp2p.peer.hosting.invitation_ticket import ticket_possession_hmac
from swarmp2p.peer.hosting.ticket_messages import MEMBERSHIP_OFFER_ROUTE, OTHER_PROTOCOL_STATUS
from swarmp2p.peer.hosting.ticket_server import TicketServer
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from swarmp2p.testing.local_swarm import local_draft
from tests.limits.support import open_port

FOUNDER = Key.from_seed("founder")
HOLDER = Key.from_seed("holder").address
TICKET = IssuedInvitationTicket("press", 30, 10, secret="01" * 16, last_day=2**16 - 1)


@pytest.mark.parametrize(
    ("keys", "status", "report"),
    [
        ({"protocol": PROTOCOL, "can_validate": True}, 200, "has presented its ticket"),
        ({"revision": 1}, 200, "has presented its ticket"),
        ({"revision": 3, "can_validate": True}, 403, "press must upgrade swarmp2p"),
        ({"protocol": PROTOCOL - 1}, OTHER_PROTOCOL_STATUS, "press must upgrade swarmp2p"),
        ({"protocol": PROTOCOL + 1}, OTHER_PROTOCOL_STATUS, "once you have upgraded this node"),
    ],
)
async def test_the_inviter_refuses_another_number_and_leaves_the_ticket_unbound(tmp_path, keys, status, report):
    reports = []
    TicketStore(tmp_path).put(TICKET)
    terms = local_draft((FOUNDER.address,), members=2, rounds=1, rpc=())
    server = TicketServer(tmp_path / "swarm.toml", tmp_path, FOUNDER, terms, reports.append)
    body = json.dumps(keys | {"proof": ticket_possession_hmac(bytes.fromhex(TICKET.secret), HOLDER)}).encode()
    for _ in range(2):
        assert (await server.answer(HOLDER, MEMBERSHIP_OFFER_ROUTE, body))[0] == status
    assert [report in line for line in reports] == [True]
    assert (TicketStore(tmp_path).all()["press"].address is None) == (status != 200)


@pytest.mark.parametrize(
    ("number", "error", "text"),
    [(PROTOCOL - 1, PeerUnreachable, "The inviter must upgrade"), (PROTOCOL + 1, ConfigError, "You must upgrade")],
)
async def test_the_holder_waits_only_for_an_inviter_with_a_lower_number(number, error, text):
    async def refuse(*_):
        return OTHER_PROTOCOL_STATUS, {}, json.dumps({"protocol": number}).encode()

    async with open_port() as port:
        port.tls.relay.desk = refuse
        with pytest.raises(error, match=text):
            await port.ticket_client().step()
