"""A site runs only the chain that it has approved, and trains only once that chain is what its review described."""

from types import SimpleNamespace

import pytest
import trio

from swarmp2p.control.validator.program import Genesis
from swarmp2p.control.validator.routes import find_indispensable_site
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.project.review_approval import ApprovalPrompter
from swarmp2p.studies import chain_choice
from swarmp2p.studies.chain_choice import approve_chain, begin_chain_if_needed, chain_for_study, chain_of, offered_chain
from swarmp2p.studies.chain_service import wait_for_nodes
from swarmp2p.studies.documents import ChainChoice
from swarmp2p.studies.store import DocumentStore
from tests.control.validator.statuses import status_of
from tests.studies.site_folders import IDS, KEYS, STRANGER, make_sites, proposal, signed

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
    notices, node = {}, SimpleNamespace(status=status, is_ready=True, sites={*SITES}, url="")
    ctx = SimpleNamespace(validator=node, me=NORTH, store=store, set_notice=notices.__setitem__)
    with trio.move_on_after(15) as scope:
        await wait_for_nodes(ctx, "run", SITES)
    assert (scope.cancelled_caught, bool(notices["run"])) == (not starts, not starts)


@pytest.mark.parametrize(("open_ports", "expected"), [("a", ("a", "b", "c")), ("ab", None), ("abcd", None)])
def test_only_a_single_open_port_is_indispensable(open_ports, expected):
    dials = {site: {other: other in open_ports for other in "abcd" if other != site} for site in "abcd"}
    assert find_indispensable_site("abcd", dials) == expected
    assert find_indispensable_site("abcd", {}) is None
