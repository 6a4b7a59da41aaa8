"""A ticket survives email formatting, and a corrupted ticket is rejected."""

import textwrap

import pytest

from swarmp2p import ConfigError
from swarmp2p.common.identity import Key
from swarmp2p.common.ticket_format import slugify_swarm_name
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, address_set_fingerprint, ticket_possession_hmac
from tests.project.inviter import INVITER, TICKET

WRITTEN = (
    "herz-2-aeaacaqdaqcqmbyibefawdanbyhqfxyhzq2g2ubtznefcue4k2wbzljzuimnc5iua3ay46ntw"
    "i2jevgbkieay3tpmrss4zlymfwxa3dfag5qwmrqgaytuzdcha5dumipuhk67fqt"
)
"""`TICKET` as encoded by the first release that had tickets."""


@pytest.mark.parametrize("text", [WRITTEN, WRITTEN.upper(), f'"{WRITTEN}".', "\r\n> ".join(textwrap.wrap(WRITTEN, 40))])
def test_ticket_is_parsed_despite_case_quotes_and_line_wrapping(text: str) -> None:
    assert InvitationTicket.read(text) == TICKET


def test_ticket_encodes_the_inviters_address_and_endpoints() -> None:
    assert str(TICKET) == WRITTEN
    assert TICKET.address == INVITER.address
    assert TICKET.multiaddrs == [
        f"/{place}/p2p/{INVITER.peer_id}" for place in ("dns/node.example/tcp/443", "ip6/2001:db8::1/tcp/4001")
    ]


def test_every_deleted_or_changed_character_is_detected() -> None:
    for place, letter in enumerate(WRITTEN[:-1]):  # The last character contains padding bits.
        for instead in ("", "b" if letter == "a" else "a"):
            with pytest.raises(ConfigError, match="is incomplete, mistyped or not a ticket"):
                InvitationTicket.read(WRITTEN[:place] + instead + WRITTEN[place + 1 :])


@pytest.mark.parametrize("folder", ["../up", "/etc", ".hidden", ""])
def test_ticket_with_an_unsafe_folder_name_is_rejected(folder: str) -> None:
    with pytest.raises(ConfigError, match="is incomplete, mistyped or not a ticket"):
        InvitationTicket.read(str(InvitationTicket(folder, TICKET.secret, TICKET.inviter, 1, TICKET.endpoints)))


def test_any_swarm_name_is_slugified_to_a_valid_folder_name() -> None:
    assert [*map(slugify_swarm_name, ["Herz & Gefäße", "心臓", "a" * 23 + " b"])] == ["herz-gefae", "swarm", "a" * 23]


def test_possession_proof_and_fingerprint_depend_on_the_addresses() -> None:
    a, b, c = (Key.from_seed(name).address for name in "abc")
    assert ticket_possession_hmac(TICKET.secret, a) != ticket_possession_hmac(TICKET.secret, b)
    assert address_set_fingerprint(a, b) == address_set_fingerprint(b, a) != address_set_fingerprint(a, c)


@pytest.mark.parametrize(
    "text",
    [
        *(WRITTEN[:60] + mark + WRITTEN[60:] for mark in "\u200b\xad\u2060\ufeff\u200e"),
        *(f"{left}{WRITTEN}{right}" for left, right in ["\u202a\u202c", "‘’", "«»", "()", "[]", "**"]),
        *(WRITTEN.replace("-", dash) for dash in "\u2010\u2011\u2013\u2212"),
        f"swarmp2p accept {WRITTEN}",
    ],
)
def test_marks_that_email_programs_add_are_ignored(text: str) -> None:
    assert InvitationTicket.read(text) == TICKET
