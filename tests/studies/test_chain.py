"""A site runs only the chain that it has approved, and trains only once that chain is what its review described."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest
import trio

from swarmp2p.control.validator.program import Genesis
from swarmp2p.control.validator.routes import find_indispensable_site
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import ConfigError, MessageRefused, PeerUnreachable
from swarmp2p.core.types import Status
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.studies.chain import choice as chain_choice
from swarmp2p.studies.chain.choice import (
    approve_chain,
    begin_chain_if_needed,
    chain_for_study,
    chain_of,
    offered_chain,
    share_a_chain,
)
from swarmp2p.studies.chain.departure import announce_departure, chain_to_run, find_lapsed_seats, retire_node
from swarmp2p.studies.chain.service import wait_for_nodes
from swarmp2p.studies.commands import present_review
from swarmp2p.studies.documents import ChainChoice, SiteAddress
from swarmp2p.studies.state import list_studies
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.transport.network import SiteNetwork
from tests.control.validator.statuses import status_of
from tests.studies.site_folders import IDS, KEYS, PROGRAM, STRANGER, make_sites, proposal, signed

NORTH, SOUTH, EAST, WEST = SITES = [IDS[name] for name in ("north", "south", "east", "west")]


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setattr(chain_choice, "require_program", lambda: None)
    return DocumentStore(make_sites(tmp_path, [*KEYS])["north"])


def choose(store, author, founder, number=1):
    choice = ChainChoice(number=number, genesis=str(Genesis(founder.address, bytes(32))))
    store.add(signed(store.site, choice, KEYS[author]))


def test_another_sites_choice_never_changes_this_sites_chain(store):
    plan = proposal(chain="validators")
    choose(store, "south", KEYS["south"])
    choose(store, "east", KEYS["south"])
    choose(store, "west", KEYS["west"], number=1000)
    assert chain_of(store, NORTH) is None
    assert offered_chain(store).founder == chain_for_study(store, plan, EAST).founder == "south"
    with pytest.raises(ConfigError, match="south has already begun"):
        begin_chain_if_needed(store, plan)

    approve_chain(offered_chain(store), ApprovalPrompter(str, str))
    assert "Every site can read" in (store.site.path / "validators/REVIEW.md").read_text()
    assert chain_of(DocumentStore(store.site), NORTH).summary == "set up, but not approved by west"
    with pytest.raises(ConfigError, match="another blockchain than west"):
        chain_for_study(store, plan, WEST)
    assert chain_for_study(store, proposal(), WEST) is None


def test_chain_of_a_stranger_is_refused(store):
    with pytest.raises(MessageRefused, match="not begun by one of the consortium's sites"):
        choose(store, "south", STRANGER)


@pytest.mark.parametrize(
    ("status", "starts"),
    [
        (status_of(SITES), True),
        (status_of(SITES[:3], SITES[3:]), False),
        (status_of(SITES, [f"0x{STRANGER.address.hex()}"]), False),
        (status_of(SITES, block_time=600), False),
    ],
    ids=["all validate", "founder still alone", "founder has added an account", "founder has advanced the time"],
)
async def test_training_waits_until_the_founder_has_lost_control(store, autojump_clock, status, starts):
    notices, node = {}, SimpleNamespace(status=status, can_read=True, sites={*SITES}, wanted={*SITES}, url="")
    ctx = SimpleNamespace(validator=node, me=NORTH, store=store, set_notice=notices.__setitem__)
    with trio.move_on_after(15) as scope:
        await wait_for_nodes(ctx, "run", SITES)
    assert (scope.cancelled_caught, bool(notices["run"])) == (not starts, not starts)


@pytest.mark.parametrize(("open_ports", "expected"), [("a", ("a", "b", "c")), ("ab", None), ("abcd", None)])
def test_only_a_single_open_port_is_indispensable(open_ports, expected):
    dials = {site: {other: other in open_ports for other in "abcd" if other != site} for site in "abcd"}
    assert find_indispensable_site("abcd", dials) == expected
    assert find_indispensable_site("abcd", {}) is None


def test_node_of_a_site_that_left_runs_until_it_is_retired_and_the_site_can_return(store):
    choose(store, "south", KEYS["south"])
    (chain := offered_chain(store)).join()
    chain.genesis.directory(store.site.home).mkdir(parents=True)
    assert (share_a_chain(store, [NORTH, SOUTH]), share_a_chain(store, SITES)) == (True, False)
    for _ in range(2):
        announce_departure(store)
        assert (chain.sites, chain_to_run(store)) == ([SOUTH], chain.genesis)
        retire_node(store, chain.genesis)
        assert chain_to_run(DocumentStore(store.site)) is None
        approve_chain(offered_chain(store), ApprovalPrompter(str, str))
        assert chain_of(store, NORTH) == chain


@pytest.mark.parametrize(
    ("states", "validators", "absent", "expected"),
    [
        ("current expelled current current", "abcd", "c", "b"),
        ("current left expired never", "abcd", "", ""),
        ("current left expired never", "abcd", "bcd", "bc"),
        ("expired current left never", "a", "", "ac"),
        ("expired expired expired expired", "abcd", "d", ""),
    ],
)
def test_former_member_keeps_only_a_shared_seat_that_it_uses(states, validators, absent, expected):
    current = Member(0, b"a", Status.ACTIVE, 1, 1, expires=9, last_round=0, seq=0, term=1, digest=b"")
    kinds = {
        "current": current,
        "expired": replace(current, expires=1),
        "expelled": replace(current, status=Status.BARRED),
        "left": replace(current, status=Status.NONE),
        "never": replace(current, status=Status.NONE, term=0),
    }
    members = {site: kinds[state] for site, state in zip("abcd", states.split(), strict=True)}
    assert find_lapsed_seats(members, validators, absent, now=5) == {*expected}


@pytest.mark.parametrize("chain", ["embedded", "validators"])
def test_review_says_who_reads_the_chain_and_what_keeps_running(store, chain):
    choose(store, "south", KEYS["south"])
    store.site.save_program(store.add(signed(store.site, proposal(chain=chain), KEYS["south"])).id, PROGRAM)
    text = present_review(list_studies(store)[0], ApprovalPrompter(str, str))[0].text
    assert ("Only the study's sites receive anything, and" in text) == (chain == "embedded")
    assert ("study validators leave" in text.partition("## Purpose")[0]) == (chain == "validators")


async def test_configured_address_is_tried_although_another_key_answers_at_the_signed_one(tmp_path, nursery):
    async def listen(name):
        network = SiteNetwork(DocumentStore(sites[name]), nursery)
        network.handlers["name"] = lambda channel, _: channel.send(name=name)
        listeners = await nursery.start(partial(trio.serve_tcp, network.accept, 0, host="127.0.0.1"))
        return listeners[0].socket.getsockname()[1]

    sites = make_sites(tmp_path, [*KEYS])
    address = f"/ip4/127.0.0.1/tcp/{await listen('south')}/p2p/{KEYS['south'].peer_id}"
    store = DocumentStore(
        replace(sites["north"], first_swarm=replace(sites["north"].first_swarm, bootstrap=(address,)))
    )
    store.add(signed(store.site, SiteAddress(endpoints=(("127.0.0.1", await listen("east")),)), KEYS["south"]))
    with pytest.raises(PeerUnreachable, match="another key"):
        await SiteNetwork(DocumentStore(sites["north"]), nursery).request(SOUTH, type="name")
    channel, reply = await SiteNetwork(store, nursery).request(SOUTH, type="name")
    async with channel:
        assert reply == {"name": "south"}
