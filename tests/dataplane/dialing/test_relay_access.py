"""The relay's string, its passes in tickets, and the stored address book."""

import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.core.errors import ConfigError
from swarmp2p.dataplane.dialing.address_book import ADDRESS_BOOK_FILE, MAX_ADDRESSES_PER_KEY, AddressBook
from swarmp2p.dataplane.dialing.relay_access import RelayString, read_relay_strings
from swarmp2p.dataplane.dialing.relay_list import RELAYS_FILE, read_relays
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket

ARCHIVE = Path(__file__).parents[3] / "interop/released/relays/1"
RELAY, SECOND, FOUNDER = (Key.from_seed(name) for name in ("relay", "second", "founder"))
STRING = RelayString.of(RELAY, [("relay.example", 443), ("2001:db8::1", 443)])
PASSES = (STRING.pass_for(FOUNDER.address), RelayString.of(SECOND, [("192.0.2.2", 1)]).pass_for(FOUNDER.address))
TICKET = InvitationTicket("swarm", bytes(16), FOUNDER.public, 30_000, (("10.0.0.2", 4001),), None, True, PASSES)


def test_a_string_is_read_from_text_and_files_as_people_save_it(tmp_path):
    text = str(STRING)
    (tmp_path / "relay.txt").write_text(f"{text}\r\nFounders pass the line above as --relay.\r\n", "utf-8-sig")
    for value in (text, f' "{text}"\n', f"{text[:40]}\n{text[40:]}", tmp_path / "relay.txt", f"{tmp_path}/relay.txt"):
        assert read_relay_strings(value) == read_relay_strings([value, value]) == [STRING]


@pytest.mark.parametrize("value", [str(STRING)[:-1], "relay.example:443", "", 443, Path("missing"), [None]])
def test_anything_else_is_refused_without_repeating_it(value):
    with pytest.raises(ConfigError, match="`relay`") as caught:
        read_relay_strings(value)
    assert str(STRING)[10:30] not in str(caught.value)


@pytest.mark.parametrize(
    "change", [{}, {"for_device": False}, {"for_device": False, "consortium": bytes(32), "endpoints": ()}]
)
def test_a_ticket_carries_passes_but_not_the_secret(change):
    ticket = replace(TICKET, **change)
    assert InvitationTicket.read(str(ticket)) == ticket
    assert STRING.secret not in b"".join(item.to_bytes() for item in ticket.relays)
    assert STRING.pass_for(SECOND.address).token != PASSES[0].token
    assert repr(PASSES[0].token) not in repr(ticket)


def test_a_ticket_with_a_new_address_updates_the_book_and_keeps_the_relays(tmp_path):
    TICKET.store_routes(tmp_path)
    replace(TICKET, endpoints=(("10.0.0.3", 4001),), relays=()).store_routes(tmp_path)
    book = AddressBook(tmp_path)
    assert (book.addresses(FOUNDER.address), book.relays) == ([("10.0.0.3", 4001), ("10.0.0.2", 4001)], PASSES)


def test_the_book_is_bounded_and_suggestions_displace_nothing(tmp_path):
    book = AddressBook(tmp_path)
    book.add(FOUNDER.address, [("10.0.0.1", port) for port in range(1, 100)])
    known = book.addresses(FOUNDER.address)
    assert len(known) == MAX_ADDRESSES_PER_KEY
    for port in range(1, 100):
        book.suggest(FOUNDER.address, [("10.6.6.6", port)])
        book.suggest(RELAY.address, [("10.6.6.6", port)])
    assert book.addresses(FOUNDER.address)[:-4] == AddressBook(tmp_path).addresses(FOUNDER.address) == known
    assert not book.addresses(RELAY.address)


@pytest.mark.parametrize("text", ["", "\0\0", '{"version": 1, "addresses": {"0xzz": 1}, "passes": ["00"]}'])
def test_damaged_addresses_are_ignored_but_damaged_relays_are_not(tmp_path, text):
    (tmp_path / ADDRESS_BOOK_FILE).write_text(text)
    assert not AddressBook(tmp_path).keys()
    (tmp_path / RELAYS_FILE).write_text(text)
    with pytest.raises(ConfigError, match=RELAYS_FILE):
        AddressBook(tmp_path)
    TICKET.store_routes(tmp_path)
    assert read_relays(tmp_path) == PASSES


def test_the_archived_files_open(tmp_path):
    home = shutil.copytree(ARCHIVE, tmp_path / "home")
    assert read_relay_strings(home / "relay.txt") == [STRING]
    assert InvitationTicket.read((home / "ticket.txt").read_text()) == TICKET
    book = AddressBook(home)
    assert (book.addresses(FOUNDER.address), book.relays) == ([*TICKET.endpoints], PASSES)
