"""Helpers that `test_invitation_ticket.py` shares with other tests."""

from swarmp2p.common.identity import Key
from swarmp2p.project.invitation_ticket import InvitationTicket

INVITER = Key.from_seed("inviter")
TICKET = InvitationTicket(
    "herz-2", bytes(range(16)), INVITER.public, 21_000, (("node.example", 443), ("2001:db8::1", 4001))
)
