"""A ticket's holder receives the facts about the whole swarm, and keeps its private choices."""

import random
from dataclasses import replace

import pytest

from swarmp2p import PeerSettings, SwarmPeer
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.peer.hosting.offered_terms import offered_facts
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from tests.peer.swarm_support import Average
from tests.peer.virtual_swarm import draft_of


def assert_settings(peer, **expected):
    settings = replace(peer.context.settings, overlap=None)  # The peer decides on this one itself.
    assert settings == PeerSettings(**expected).in_force()


@pytest.mark.integration
async def test_facts_reach_a_member_in_each_experiment(tmp_path, chain_url, caplog):
    def options(name):
        return {"home": tmp_path / name, "learner": Average(1), "weight": 1, "listen": "127.0.0.1:0"}

    seeded = random.getstate()
    swarm = {"members": 3, "rpc": chain_url}
    draft = {"local": {"round_trip": 0.6, "keep_rounds": 4}}
    async with (
        SwarmPeer.create(
            metric="accuracy", **swarm, draft=draft, settings=PeerSettings(slack=3), **options("north")
        ) as north,
        SwarmPeer.join(north.ticket("south"), settings=PeerSettings(merge=False), **options("south")) as south,
    ):
        assert_settings(north, round_trip=0.6, keep_rounds=4, slack=3)
        assert_settings(south, round_trip=0.6, merge=False)
    assert "only to the founder: `local.keep_rounds` in the draft." in caplog.text
    path = tmp_path / "south" / "swarm.toml"
    path.write_text(render(replace(load_manifest(path), settings=PeerSettings(round_trip=0.6, relay_rate=0))))
    async with (
        SwarmPeer.create(
            metric="accuracy", **swarm, experiment="far", settings=PeerSettings(round_trip=1), **options("north")
        ) as north,
        SwarmPeer.join(north.ticket("south"), experiment="far", **options("south")) as south,
    ):
        assert_settings(north, round_trip=1, keep_rounds=4)
        assert_settings(south, round_trip=1, relay_rate=0)
    assert random.getstate() == seeded, "A peer has drawn from the user's random generator."


def test_an_inviter_sets_no_private_choice_and_no_endless_timeout(caplog):
    local = {"round_trip": 86_400, "confirmations": 3, "sign_invitations": 9, "mdns": True, "max_gas_price": 1e9}
    terms = draft_of(draft={"local": local, "timing": {"merge_timeout": 720}})
    assert offered_facts(terms) == PeerSettings(round_trip=10, confirmations=3)
    assert "`round_trip`" in caplog.text


@pytest.mark.parametrize(("round_trip", "warnings"), [(0.6, 0), (2, 1)])
def test_a_fact_that_comes_after_the_founding_is_named(round_trip, warnings, caplog):
    stored = draft_of(draft={"local": {"round_trip": 0.6}})
    SwarmDraft({"draft": {"local": {"round_trip": round_trip}}}).warn_of_late_facts(stored)
    assert caplog.text.count("`round_trip`") == warnings


def test_a_resumed_swarm_supplies_the_settings_that_are_left_out():
    stored = draft_of(colluders=0, min_updates=1, draft={"local": {"keep_rounds": 4}})
    assert SwarmDraft({"min_updates": 1}).build(stored.founders[0], stored) == stored
