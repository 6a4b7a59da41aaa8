"""A consortium without a first swarm admits exactly the partners that its founder has named."""

import pytest
import trio
import trio.testing

from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.peer.hosting.invitation_ticket import ticket_possession_hmac
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.founding.open import SwarmFoundingCommandOptions
from swarmp2p.sandbox.dry_run import load_project_swarm_settings
from swarmp2p.studies.context import ServiceContext
from swarmp2p.studies.proposals.study_file import proposed_terms_text
from swarmp2p.studies.roster.changes import key_fingerprint, pending_rosters, sign_roster
from swarmp2p.studies.roster.formation import create_consortium, issue_founding_tickets, report_formation
from swarmp2p.studies.roster.review import build_roster_review
from swarmp2p.studies.roster.tickets import redeem_ticket
from tests.cli.in_process import swarmp2p
from tests.studies.site_folders import IDS, KEYS, make_sites


@pytest.fixture
def folder(tmp_path):
    assert swarmp2p(tmp_path, "new", "heart", "--for", "numpy") == 0
    return tmp_path / "heart"


def open_with(folder, *partners, renew=()):
    store = create_consortium(folder, SwarmFoundingCommandOptions(partners, renew=renew))
    return store, issue_founding_tickets(store.site, [("north.example", 443)], renew)


def present(store, ticket, name):
    redeem_ticket(store, IDS[name], ticket_possession_hmac(ticket.secret, KEYS[name].address))


async def serve(store):
    async with trio.open_nursery() as nursery:
        nursery.start_soon(report_formation, ServiceContext(store, nursery, print))
        await trio.testing.wait_all_tasks_blocked()
        nursery.cancel_scope.cancel()


def admit(store):
    for pending in pending_rosters(store):
        assert (
            swarmp2p(store.site.path, "study", "approve", "roster-1", "--yes", build_roster_review(pending).code) == 0
        )
    store.refresh()
    return store.roster.sites.keys() - {store.site.id}


def test_a_stolen_ticket_admits_nobody_before_the_founder_has_seen_its_fingerprint(folder, capsys):
    store, tickets = open_with(folder, "south")
    present(store, tickets["south"], "east")
    trio.run(serve, store)
    assert store.roster.sites.keys() == {store.site.id}
    assert "study approve roster-1" in capsys.readouterr().out
    (pending,) = pending_rosters(store)
    assert key_fingerprint(IDS["east"]) in pending.description
    store, renewed = open_with(folder, renew=["south"])
    assert not admit(store)
    present(store, renewed["south"], "south")
    with pytest.raises(ConfigError, match="nothing was signed"):  # The first prompt is still open.
        sign_roster(store, pending.body)
    assert admit(store) == {IDS["south"]}


@pytest.mark.parametrize("sites", [2, 12])
def test_a_draft_may_require_the_updates_of_all_sites(folder, sites):
    draft = folder / "draft.toml"
    draft.write_text(draft.read_text().replace("rounds = {", f"rounds = {{ min_updates = {sites},"))
    assert load_project_swarm_settings(ProjectDir(folder)).min_updates == sites
    assert len(open_with(folder, *(f"site{number}" for number in range(1, sites)))[1]) == sites - 1


def test_admission_waits_for_all_partners_and_survives_a_restart(folder):
    store, tickets = open_with(folder, "south", "west")
    present(store, tickets["south"], "south")
    assert not admit(store)
    store, again = open_with(folder)
    assert again == {"west": tickets["west"]}
    present(store, tickets["west"], "west")
    assert admit(store) == {IDS["south"], IDS["west"]}
    with pytest.raises(ConfigError, match="invite --ticket NAME --consortium"):
        open_with(folder, "south", "west", "east")


def test_renewed_and_dropped_tickets_admit_nobody(folder):
    store, tickets = open_with(folder, "south", "west")
    present(store, tickets["south"], "east")
    present(store, tickets["west"], "west")
    store, renewed = open_with(folder, "south", renew=["south"])
    with pytest.raises(MessageRefused, match="does not know this ticket"):
        present(store, tickets["west"], "west")
    present(store, renewed["south"], "south")
    assert admit(store) == {IDS["south"]}
    assert not pending_rosters(store)


def test_new_studies_keep_the_thresholds_of_the_draft_that_they_copy(folder):
    with (folder / "draft.toml").open("a") as draft:
        draft.write("members.colluders = 2\n")
    store, tickets = open_with(folder, *KEYS)
    for name, ticket in tickets.items():
        present(store, ticket, name)
    admit(store)
    assert swarmp2p(folder, "study", "new", "first") == swarmp2p(folder, "study", "new", "copy", "--from", "first") == 0
    terms = parse_manifest(proposed_terms_text(copy := ProjectDir(folder / "studies/copy"), 5))
    assert (terms.name, terms.f) == ("copy", 2)
    with pytest.raises(ConfigError, match="already belongs to a consortium"):
        open_with(copy.path, "south")
    assert not (copy / "swarm.toml").exists()


def test_an_existing_swarm_is_not_replaced(tmp_path):
    with pytest.raises(ConfigError, match="already belongs to a consortium"):
        open_with(make_sites(tmp_path)["north"].path, "east")


def test_options_and_commands_of_a_swarm_are_refused(folder, capsys):
    assert swarmp2p(folder, "open", "south", "--consortium", "--share-results", "nothing") == 2
    assert not (folder / "swarm.toml").exists()
    open_with(folder, "south")
    for command in ("run", "status"):
        assert swarmp2p(folder, command) == 1
        assert "trains only in studies" in capsys.readouterr().err


def test_check_asks_for_the_service_instead_of_a_blockchain(folder, capsys):
    open_with(folder, "south")
    assert swarmp2p(folder, "check", "--no-sandbox", "--bundle", "help.txt") == 1
    assert "Start it with `swarmp2p serve`" in capsys.readouterr().out
    assert "FAIL service" in (folder / "help.txt").read_text()
