"""Which tickets can be read, and which holders an inviter accepts."""

from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.control.terms.roster_facts import Admission, Revocation, Withdrawal
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.core.types import Status
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting import admission, invitation_ticket, issued_tickets
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, ticket_possession_hmac
from swarmp2p.peer.hosting.ticket_server import NotReadyError, TicketRefusal, TicketServer
from swarmp2p.peer.hosting.ticket_store import IssuedInvitationTicket, TicketStore
from tests.core.builders import address, member

FOUNDER = Key.from_seed("founder")
HOLDER = address(1)
OTHER = address(2)
TODAY = 20_000
PRESS = IssuedInvitationTicket("press", 30, 10, secret="01" * 16, last_day=TODAY)
LATHE = IssuedInvitationTicket("lathe", 30, 10, secret="02" * 16, last_day=TODAY)
ADMISSION = Admission("press", HOLDER, PRESS.digest, False, 10, 90, True, time=10, expires=100)
TICKET = InvitationTicket("my-fleet", bytes(16), FOUNDER.public, TODAY, (("founder.example", 4001),))
RELAY = RelayPass(OTHER, (("relay.example", 443),), FOUNDER.address, bytes(16))


@pytest.fixture(autouse=True)
def fixed_day(monkeypatch):
    for module in (invitation_ticket, issued_tickets):
        monkeypatch.setattr(module, "current_unix_day", lambda: TODAY)


@pytest.mark.parametrize(
    "changes", [{}, {"for_device": True}, {"consortium": b"c" * 32}, {"relays": (RELAY,)}, {"relays": (RELAY,) * 4}]
)
def test_every_kind_of_ticket_is_read_back(changes):
    ticket = replace(TICKET, **changes)
    assert InvitationTicket.read(str(ticket)) == ticket


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"endpoints": ()}, "incomplete"),
        ({"endpoints": (), "consortium": b"c" * 32}, "address is missing"),
        ({"inviter": bytes(33)}, "public key"),
        ({"relays": (RELAY,) * 5}, "malformed"),
    ],
)
def test_a_malformed_ticket_is_refused_despite_its_checksum(changes, reason):
    with pytest.raises(ConfigError, match=reason):
        InvitationTicket.read(str(replace(TICKET, **changes)))


def test_two_tickets_are_refused_even_if_one_is_damaged():
    second = str(replace(TICKET, secret=b"s" * 16))
    for text in (second, second[:-3]):
        with pytest.raises(ConfigError, match="2 tickets"):
            InvitationTicket.read(f"{TICKET}\n{text}")


def test_an_expired_ticket_only_resumes_its_own_folder():
    expired = replace(TICKET, last_day=TODAY - 1)
    assert TICKET.choose_folder(None, is_own=lambda _: False) == Path("my-fleet")
    assert expired.choose_folder(Path("site"), is_own=lambda _: True) == Path("site")
    with pytest.raises(ConfigError, match="expired"):
        expired.choose_folder(None, is_own=lambda _: False)


@pytest.fixture
def tickets(tmp_path):
    store = TicketStore(tmp_path)
    store.put(PRESS)
    store.put(LATHE)
    return store


@pytest.fixture
def server(tmp_path, tickets):
    return TicketServer(tmp_path / "swarm.toml", tmp_path, FOUNDER, Mock(), report=Mock())


def present(server, issued, caller=HOLDER):
    return server._authenticate(caller, ticket_possession_hmac(bytes.fromhex(issued.secret), caller))


def test_a_proof_holds_only_for_its_secret_and_its_key(server):
    with pytest.raises(TicketRefusal, match="unknown"):
        present(server, replace(PRESS, secret="03" * 16))
    with pytest.raises(TicketRefusal, match="unknown"):
        server._authenticate(OTHER, ticket_possession_hmac(bytes.fromhex(PRESS.secret), HOLDER))


def test_a_ticket_and_its_first_key_belong_to_each_other(server):
    assert present(server, PRESS) == present(server, PRESS) == replace(PRESS, holder=HOLDER.hex())
    with pytest.raises(TicketRefusal, match="different key"):
        present(server, PRESS, OTHER)
    for caller in (HOLDER, FOUNDER.address):
        with pytest.raises(TicketRefusal, match="already belongs"):
            present(server, LATHE, caller)


def test_a_ticket_expires_after_its_last_day(server, tickets):
    with pytest.raises(TicketRefusal, match="expired"):
        present(server, tickets.put(replace(PRESS, last_day=TODAY - 1)))


async def test_a_ticket_gives_access_to_the_chain_only_until_its_holder_has_joined(server):
    relay = SimpleNamespace(check_invitation=None)
    server.attach(relay)
    assert not await relay.check_invitation(HOLDER, None)
    present(server, PRESS)
    server.mark_joined([OTHER])
    assert await relay.check_invitation(HOLDER, None)
    server.mark_joined([HOLDER])
    assert not await relay.check_invitation(HOLDER, None)
    with pytest.raises(TicketRefusal, match="already been used"):
        present(server, PRESS)


def test_a_ticket_that_is_revoked_during_a_request_is_not_stored_again(server, tickets, monkeypatch):
    snapshot = tickets.all()
    tickets.remove("press")
    monkeypatch.setattr(TicketStore, "all", lambda _: snapshot)
    with pytest.raises(MessageRefused, match="revoked"):
        present(server, PRESS)


@pytest.fixture
def founder_with(tmp_path, tickets):
    """A function that starts the ticket server of a sole founder whose roster has the given facts."""

    def start(*facts, has_caught_up=True):
        roster = RosterFile()
        roster.sign(facts, FOUNDER)
        site = Mock(home=Mock(path=tmp_path), key=FOUNDER, roster=roster)
        context = Mock(site=site, clock=lambda: 50)
        records = Mock(tickets=TicketStore(tmp_path, roster))
        exchange = Mock(has_caught_up=has_caught_up)
        return admission.MemberTicketServer(context, tmp_path / "swarm.toml", records, exchange, None, Mock())

    return start


@pytest.mark.parametrize(
    ("fact", "reason"),
    [
        (Revocation("press", HOLDER, ""), "key has been revoked"),
        (Revocation("press", b"", PRESS.digest), "ticket has been revoked"),
        (Withdrawal(PRESS.digest), "expired"),
        (replace(ADMISSION, key=OTHER), "different key"),
        (replace(ADMISSION, key=OTHER, ticket="another"), "another ticket"),
        (replace(ADMISSION, name="lathe", ticket=LATHE.digest), "the member lathe"),
    ],
)
def test_the_roster_overrules_a_stored_ticket(founder_with, fact, reason):
    with pytest.raises(TicketRefusal, match=reason):
        present(founder_with(fact), PRESS)


def test_an_admitted_key_needs_no_valid_ticket(founder_with):
    server = founder_with(ADMISSION, Withdrawal(PRESS.digest))
    assert present(server, PRESS).name == "press"
    assert server._authenticate(HOLDER, "").name == "press"


def test_a_ticket_from_before_a_restart_waits_until_the_founder_has_caught_up(founder_with):
    with pytest.raises(NotReadyError):
        present(founder_with(has_caught_up=False), PRESS)
    server = founder_with()
    assert present(server, PRESS).address == HOLDER
    assert not server._holds_open_ticket(HOLDER)


@pytest.mark.parametrize(
    ("entry", "invitations"),
    [(member(1, status=Status.NONE, term=0), 1), (member(1), 1), (member(1, status=Status.BARRED), 0), (member(2), 0)],
)
def test_a_founder_invites_only_admitted_keys_in_good_standing(founder_with, monkeypatch, entry, invitations):
    monkeypatch.setattr(admission, "complete_invitation", Mock())
    assert len(founder_with(ADMISSION)._invite(entry, 10)) == invitations
