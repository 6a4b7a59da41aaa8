"""Callers wait for a missing model, and a damaged one is neither served nor trained from."""

import os
from contextlib import asynccontextmanager

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p import ContentUnavailable, load_weights
from swarmp2p.core.errors import ContentCorrupt
from swarmp2p.core.types import VoteKind
from swarmp2p.dataplane.content import partial_files
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.interface import store_with_fallback_methods
from swarmp2p.peer.record import merged_models
from swarmp2p.peer.state.stored_models import SOURCE_TIMEOUT
from swarmp2p.testing.memory_swarm import run_all
from tests.peer.damage import DAMAGES, Climber, flip_bit, saved_model, zero_all, zero_block
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

BEST = 1.5
"""The weights after one merge of steps of 0.25 and 0.75."""


def climbers(peak=BEST):
    return {"north": Climber(0.25, peak), "south": Climber(0.75, peak)}


def values(weights):
    return {*weights["w"].tolist()}


@asynccontextmanager
async def open_swarm(folder, rounds=3, **terms):
    """Open a swarm in which all members but the founder keep their models on disk."""
    first = Climber(0).get_weights()
    async with open_quick_swarm(first, [*climbers()], folder=folder, rounds=rounds, metric="loss", **terms) as swarm:
        swarm.stores.pop("south").close()
        swarm.saves_models = True
        yield swarm


async def test_a_server_that_asks_for_the_best_model_before_it_is_connected_waits(tmp_path):
    served = []

    async def serve(peer):
        served.append((await anext(peer.models("best"))).weights)

    async def export(peer):
        served.append(load_file(await peer.export(tmp_path / "best.safetensors", "best")))

    async with (
        open_swarm(tmp_path, rounds=100, every=3600, observers=["server"]) as swarm,
        swarm.peer("north", climbers()["north"]) as north,
        swarm.peer("south", climbers()["south"]),
    ):
        await north.wait_for_round(1)
        assert north.best != north.head
        swarm.cut_off("server")
        async with swarm.peer("server", None, weight=None) as server, trio.open_nursery() as nursery:
            nursery.start_soon(serve, server)
            nursery.start_soon(export, server)
            await trio.sleep(2 * SOURCE_TIMEOUT)
            assert served == []
            swarm.network.heal()
    assert [*map(values, served)] == [{BEST}, {BEST}]


async def test_a_stopped_swarm_without_a_source_ends_the_wait_with_an_error(tmp_path):
    async with open_swarm(tmp_path) as swarm:
        await run_all(swarm, climbers())
        zero_block(saved_model(tmp_path / "south", "best"))
        async with swarm.peer("south", climbers()["south"]) as south:
            with pytest.raises(ContentUnavailable, match="Start a member that has the model"):
                await south.export(tmp_path / "best.safetensors")
            with pytest.raises(ContentUnavailable, match="Start a member that has the model"):
                await anext(south.models("best"))


@pytest.mark.parametrize("damage", [zero_block, zero_all])
async def test_a_restarted_member_fetches_its_damaged_best_model(tmp_path, damage):
    home = tmp_path / "south"
    learner = climbers()["south"]
    async with open_swarm(tmp_path) as swarm:
        await run_all(swarm, climbers())
        damage(saved_model(home, "best"))
        with pytest.raises(ContentCorrupt, match="Start the peer"):
            load_weights(home, "best")
        async with swarm.peer("north", climbers()["north"]), swarm.peer("south", learner) as south:
            await south.run()
            assert values(load_weights(home, "best")) == values(learner.get_weights()) == {BEST}
        damage(saved_model(home, "best"))
        async with swarm.peer("south", learner) as south, swarm.peer("north", climbers()["north"]):
            assert values((await anext(south.models("best"))).weights) == {BEST}


@pytest.mark.parametrize(("kind", "expected"), [("best", BEST), ("latest", 2.5)])
async def test_damage_under_a_running_peer_heals_with_and_without_a_reader(tmp_path, monkeypatch, kind, expected):
    monkeypatch.setattr(merged_models, "CHECK_INTERVAL", 60)
    monkeypatch.setattr(partial_files, "MAX_VERIFICATION_AGE", 0)
    home = tmp_path / "south"
    async with open_swarm(tmp_path) as swarm:
        await run_all(swarm, climbers())
        async with swarm.peer("north", climbers()["north"]), swarm.peer("south", climbers()["south"]) as south:
            await south.run()
            zero_block(saved_model(home, kind))
            assert values((await anext(south.models(kind))).weights) == {expected}
            zero_block(saved_model(home, kind))
            await trio.sleep(120)
            assert values(load_weights(home, kind)) == {expected}


async def test_a_damaged_latest_model_does_not_enter_the_next_merge(tmp_path):
    async with open_swarm(tmp_path, rounds=2) as swarm:
        await run_all(swarm, climbers(peak=100))
        zero_block(saved_model(tmp_path / "south", "latest"))
        learners = climbers(peak=100)
        async with swarm.peer("south", learners["south"]) as south, swarm.peer("north", learners["north"]) as north:
            assert values((await anext(south.models())).weights) == {2.0}
            for peer in (north, south):
                await peer.propose(VoteKind.REOPEN, arg=3)
            while north.status().merged_rounds < 3:
                await north.context.wait_for_change()
            assert values((await anext(north.models())).weights) == {2.5}


@real_peers
def test_a_damaged_best_model_does_not_enter_the_merge_after_early_stopping(tmp_path, chain_url):
    terms = {"members": 2, "rounds": 50, "patience": 1, "metric": "loss", "rpc": chain_url}
    with Homes(tmp_path) as homes:
        founder = homes.create(climbers()["north"], **terms)
        homes.join("south", climbers()["south"], founder.ticket("south")).run()
        rounds = founder.run().rounds
    zero_block(saved_model(tmp_path / "south", "best"))
    with homes:
        founder = homes.create(climbers()["north"], **terms)
        founder.continue_swarm()
        homes.join("south", climbers()["south"])
        model = next(each for each in founder.models() if each.round > rounds)
    assert len(values(model.weights)) == 1
    assert model.weights["w"][0] > BEST


class PlainStore:
    """A custom store, which has only the required methods."""

    def __init__(self, store):
        for name in ("has", "size", "read_chunk", "digests"):
            setattr(self, name, getattr(store, name))


@pytest.mark.parametrize("wrap", [lambda store: store, PlainStore])
@pytest.mark.parametrize("damage", DAMAGES)
def test_a_store_finds_any_damage_on_the_first_use(tmp_path, damage, wrap):
    data = np.arange(1, 200_000).tobytes()
    store = EmbeddedStore(tmp_path)
    digest = store.put(data).digest
    other = store.put(b"intact").digest
    damage(store.path(digest))
    store.close()
    store = EmbeddedStore(tmp_path)
    content = store_with_fallback_methods(wrap(store))
    assert (content.verify(digest), store.has(digest), content.verify(other)) == (False, False, True)
    store.close()


def test_a_file_is_hashed_again_only_when_it_has_changed_or_its_check_is_old(tmp_path, monkeypatch):
    store = EmbeddedStore(tmp_path)
    digest = store.put(b"0123456789").digest
    path = store.path(digest)
    status = path.stat()
    flip_bit(path)
    os.utime(path, ns=(status.st_atime_ns, status.st_mtime_ns))  # Decay leaves the time as it was.
    assert store.verify(digest)
    with monkeypatch.context() as patch:
        patch.setattr(partial_files, "MAX_VERIFICATION_AGE", 0)
        with pytest.raises(ContentUnavailable, match="damaged"):
            store.path(digest)
    store.put(b"0123456789")
    flip_bit(path)
    os.utime(path, (0, 0))
    store.put(b"0123456789")
    assert store.path(digest).read_bytes() == b"0123456789"
    store.close()
