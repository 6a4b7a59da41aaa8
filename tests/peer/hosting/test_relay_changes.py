"""Members follow their founder to another relay, and no old ticket, file or backup takes them back."""

import shutil
from dataclasses import replace

import pytest

from swarmp2p.common.home import KEY_FILE, Home
from swarmp2p.common.identity import Key, save_key
from swarmp2p.dataplane.dialing.relay_access import RelayString, read_relay_strings
from swarmp2p.dataplane.dialing.relay_list import RELAYS_FILE, RelayList, read_relays
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.hosting.relay_changes import choose_relays, store_listed_relays
from tests.dataplane.dialing.test_relay_access import ARCHIVE, FOUNDER, TICKET

OLD, NEW = (RelayString.of(Key.from_seed(name), [(f"{name}.example", 443)]) for name in ("old", "new"))
OLD_PASS, NEW_PASS = (string.pass_for(FOUNDER.address) for string in (OLD, NEW))
OLD_TICKET, NEW_TICKET = (replace(TICKET, for_device=True, relays=(each,)) for each in (OLD_PASS, NEW_PASS))


@pytest.fixture
def choose(tmp_path):
    def start_founder_with(*strings):
        with Home.open(tmp_path / "founder") as home:
            choose_relays(home, strings)
        return RosterFile(home.path, FOUNDER.address).current

    save_key(FOUNDER, tmp_path / "founder" / KEY_FILE)
    return start_founder_with


@pytest.mark.parametrize("source", ["roster", "copied file", "new ticket"])
def test_neither_an_old_ticket_nor_an_old_roster_undoes_a_change(tmp_path, choose, source):
    before = choose(OLD)
    OLD_TICKET.store_routes(tmp_path)
    store_listed_relays(tmp_path, before)
    after = choose(NEW)
    if source == "roster":
        store_listed_relays(tmp_path, after)
    elif source == "copied file":
        shutil.copy(tmp_path / "founder" / RELAYS_FILE, tmp_path)
    else:
        NEW_TICKET.store_routes(tmp_path)
    OLD_TICKET.store_routes(tmp_path)
    assert store_listed_relays(tmp_path, before).in_use == (NEW_PASS, OLD_PASS)
    assert store_listed_relays(tmp_path, after).passes == (NEW_PASS,)


def test_a_restart_signs_nothing_and_a_founder_can_return_to_a_relay(tmp_path, choose):
    assert not choose().entries
    assert choose(OLD).digest == choose(OLD).digest
    store_listed_relays(tmp_path, choose(NEW))
    assert store_listed_relays(tmp_path, choose(OLD)).passes == (OLD_PASS,)


def test_a_partners_first_ticket_does_not_undo_its_second(tmp_path):
    for ticket in (OLD_TICKET, NEW_TICKET, OLD_TICKET):
        replace(ticket, for_device=False).store_routes(tmp_path)
    assert RelayList.load(tmp_path).in_use == (NEW_PASS,)


def test_the_archived_change_opens(tmp_path):
    home = shutil.copytree(ARCHIVE.with_name("2"), tmp_path / "home")
    stored = RelayList.load(home)
    assert stored.passes == (read_relay_strings(home / "relay.txt")[0].pass_for(FOUNDER.address),)
    assert stored.retiring == read_relays(ARCHIVE)
    assert store_listed_relays(tmp_path, RosterFile(home, FOUNDER.address).current) == stored
