"""Changes of a consortium's roster: tickets, votes, concurrent proposals, and changes that the first swarm proves."""

import time
from dataclasses import replace
from itertools import permutations

import pytest
import trio

from swarmp2p.common.identity import Key
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.ports import free_ports
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.core.contract_events import Acquitted, Enrolled, Expelled
from swarmp2p.core.errors import ConfigError, MessageRefused, PeerUnreachable
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, ticket_possession_hmac
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.studies import service
from swarmp2p.studies.documents import Roster, SiteAddress, site_id
from swarmp2p.studies.roster.changes import (
    PROPOSAL_LIFETIME,
    key_fingerprint,
    name_pending_rosters,
    pending_rosters,
    propose_removal,
    sign_roster,
)
from swarmp2p.studies.roster.review import approve_roster, build_roster_review, find_pending_roster
from swarmp2p.studies.roster.service import membership_from_events, sign_proven_change
from swarmp2p.studies.roster.tickets import accept_consortium_ticket, issue_consortium_ticket, redeem_ticket
from swarmp2p.studies.site import Site
from swarmp2p.studies.store import DocumentStore
from tests.control.terms.manifest_support import MINIMAL

KEYS = {name: Key.from_seed(name) for name in ("north", "south", "west")}
EAST, OTHER = Key.from_seed("east"), Key.from_seed("other")
YES = ApprovalPrompter(lambda _: None, lambda _: None)


@pytest.fixture
def stores(tmp_path):
    founders = ", ".join(f'"0x{key.address.hex()}"' for key in KEYS.values())
    draft = parse_manifest(MINIMAL.replace("founders = [", f"founders = [{founders}] # "))
    draft = draft.with_genesis(b"m" * 32, 1000, b"s" * 32)
    manifest = manifest_with_founder_signatures(draft, [agree(draft, key) for key in KEYS.values()])
    manifest = manifest.with_contract(31_337, b"c" * 20)
    for name in KEYS:
        (tmp_path / name).mkdir()
        with_names(names_file(tmp_path / name / "swarm.toml"), {site_id(k.address): n for n, k in KEYS.items()})
    stores = [DocumentStore(Site(tmp_path / name, key, manifest, manifest.digest.hex())) for name, key in KEYS.items()]
    stores[0].publish(SiteAddress(endpoints=(("127.0.0.1", free_ports(1)[0]),)))
    return stores


def synchronize(*stores):
    for source, target in permutations(stores, 2):
        for document in sorted(source.documents.values(), key=lambda item: item.sort_key):
            if document.id in source.documents:
                target.add(source.read_bytes(document.id))


def redeem(store, ticket, key):
    return redeem_ticket(store, site_id(key.address), ticket_possession_hmac(ticket.secret, key.address))


def approve(name, *stores):
    for store in stores:
        approve_roster(find_pending_roster(store, name), YES)


def site_names(store):
    return sorted(store.names()[site] for site in store.roster.sites)


def advance_clock(monkeypatch, seconds):
    now = time.time() + seconds
    monkeypatch.setattr(time, "time", lambda: now)


def test_a_ticket_works_for_one_key_until_it_expires_or_is_replaced(stores, monkeypatch):
    north, south, _ = stores
    with pytest.raises(ConfigError, match="no open port"):
        issue_consortium_ticket(south, "east")
    void, ticket, unused = (issue_consortium_ticket(north, name)[0] for name in ("east", "east", "late"))
    assert InvitationTicket.read(str(ticket)) == ticket
    with pytest.raises(MessageRefused, match="does not know this ticket"):
        redeem(north, void, EAST)
    with pytest.raises(MessageRefused, match="does not know this ticket"):
        redeem_ticket(north, site_id(OTHER.address), ticket_possession_hmac(ticket.secret, EAST.address))
    assert redeem(north, ticket, EAST) == redeem(north, ticket, EAST) == "east"
    with pytest.raises(MessageRefused, match="another key"):
        redeem(north, ticket, OTHER)
    (pending,) = pending_rosters(north)
    assert not pending.signers
    advance_clock(monkeypatch, 32 * 86_400)
    with pytest.raises(MessageRefused, match="expired"):
        redeem(north, unused, OTHER)
    assert not pending_rosters(north)


def test_inviting_an_existing_name_replaces_its_key(stores):
    north, south, west = stores
    ticket, replaced = issue_consortium_ticket(north, "west")
    assert replaced == west.site.id
    redeem(north, ticket, EAST)
    synchronize(*stores)
    pending = find_pending_roster(south, "roster-1")
    assert pending.description == f"replace the key of west (new fingerprint {key_fingerprint(site_id(EAST.address))})"
    with pytest.raises(ConfigError, match="does not match"):
        approve_roster(pending, replace(YES, code="-".join(["00000"] * 5)))
    approve_roster(pending, replace(YES, code=build_roster_review(pending).code))
    assert south.roster.number == 0
    approve("roster-1", north)
    synchronize(*stores)
    assert {*west.roster.sites} == {north.site.id, south.site.id, site_id(EAST.address)}
    assert site_names(south) == ["north", "south", "west"]
    with pytest.raises(MessageRefused, match="in the roster before"):
        redeem(north, issue_consortium_ticket(north, "again")[0], KEYS["west"])


def test_concurrent_proposals_take_effect_one_after_the_other(stores):
    north, south, west = stores
    redeem(north, issue_consortium_ticket(north, "east")[0], EAST)
    propose_removal(south, "west")
    approve("roster-1", north, south)
    synchronize(*stores)
    with pytest.raises(ConfigError, match="Several changes"):
        find_pending_roster(west, "roster-1")
    (admission,) = (name for name, item in name_pending_rosters(west).items() if item.added)
    with pytest.raises(ConfigError, match="already approved another change"):
        approve(admission, south)
    approve(admission, west)
    synchronize(*stores)
    assert site_names(south) == ["east", "north", "south", "west"]
    approve("roster-2", *stores)
    synchronize(*stores)
    assert [site_names(store) for store in stores] == [["east", "north", "south"]] * 3
    assert not pending_rosters(north)


def test_a_late_vote_for_an_expired_roster_does_not_fork_it(stores, monkeypatch):
    north, south, west = stores
    redeem(north, issue_consortium_ticket(north, "east")[0], EAST)
    approve("roster-1", north)
    synchronize(north, west)
    approve("roster-1", west)  # West completes the quorum, and is cut off before anyone learns of it.
    advance_clock(monkeypatch, PROPOSAL_LIFETIME + 1)
    redeem(north, issue_consortium_ticket(north, "other")[0], OTHER)
    synchronize(north, south)
    approve("roster-1", north, south)
    synchronize(*stores)
    for store in (*stores, *(DocumentStore(store.site) for store in stores)):
        assert site_names(store) == ["north", "other", "south", "west"]


def test_a_roster_with_a_successor_is_final(stores):
    north, south, west = stores
    for number, name in ((1, "west"), (2, "south")):
        propose_removal(north, name)
        synchronize(north, south)
        approve(f"roster-{number}", north, south)
        synchronize(north, south)
    rival = Roster(number=1, previous=north.rosters[0].digest, sites={west.site.id: ""}, expires=2**36)
    for store in (south, west):
        north.add(store.sign(rival, 1))
    assert site_names(north) == site_names(DocumentStore(north.site)) == ["north"]


def test_services_sign_proven_changes_and_never_restore_a_removed_site(stores):
    north, south, _ = stores
    east = site_id(EAST.address)
    events = [Enrolled(EAST.address, 3, 100, 0), Enrolled(OTHER.address, 4, 0, 0)]
    assert sign_proven_change(north, membership_from_events(events))
    assert not sign_proven_change(north, membership_from_events(events))
    synchronize(*stores)
    assert not sign_proven_change(south, {})
    assert [item.needs_review for item in pending_rosters(south)] == [True]
    assert sign_proven_change(south, membership_from_events(events))
    synchronize(*stores)
    assert north.roster.sites.keys() - north.rosters[0].sites.keys() == {east}

    events.append(Expelled(1, EAST.address, slash=False, banned=False))
    assert all(sign_proven_change(store, membership_from_events(events)) for store in stores)
    synchronize(*stores)
    assert site_names(north) == ["north", "south", "west"]
    assert not sign_proven_change(north, membership_from_events([*events, Acquitted(2, EAST.address)]))


async def test_a_new_site_waits_for_admission_and_a_removed_one_is_disconnected(stores, tmp_path):
    north, south, _ = stores
    ticket, folder, output = issue_consortium_ticket(north, "east")[0], tmp_path / "east", []
    with pytest.raises(PeerUnreachable, match="Cannot reach the inviter"):
        await trio.to_thread.run_sync(accept_consortium_ticket, ticket, folder)
    with pytest.raises(ConfigError, match="already used for something else"):
        accept_consortium_ticket(ticket, south.site.path)
    async with trio.open_nursery() as nursery:

        async def start(site, endpoints=()):
            return await nursery.start(service.serve, site, service.PortSettings(endpoints, endpoints), output.append)

        contexts = [await start(north.site, ticket.endpoints), await start(south.site)]
        contexts[1].store.add(north.read_bytes(north.find(SiteAddress)[0].id))
        for _ in range(2):
            await trio.to_thread.run_sync(accept_consortium_ticket, ticket, folder)
        east = await start(Site.open(folder))
        assert east.site.first_swarm.rpc == ()
        assert "waiting for admission" in await east.wait_for(lambda: east.notices.get("roster"))
        for ctx in contexts:
            (pending,) = await ctx.wait_for(lambda ctx=ctx: pending_rosters(ctx.store))
            assert key_fingerprint(east.me) in pending.description
            sign_roster(ctx.store, pending.body)
            ctx.notify_change()
        await east.wait_for(lambda: len(east.links.present()) == 2 and not east.notices)
        assert site_names(east.store) == ["east", "north", "south", "west"]

        propose_removal(east.store, "south")
        east.notify_change()
        for ctx in (east, *contexts):
            (pending,) = await ctx.wait_for(lambda ctx=ctx: pending_rosters(ctx.store))
            sign_roster(ctx.store, pending.body)
            ctx.notify_change()
        await east.wait_for(lambda: east.store.roster.number == 2 and east.links.present() == [north.site.id])
        nursery.cancel_scope.cancel()
    assert any(line.startswith("north proposes to add east") for line in output)
