"""Every call and command that gives one model gives the same one."""

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p import BlockingSwarmPeer, NestedPeer, load_weights, simulate
from swarmp2p.adapters.numpy import SwarmCallback
from swarmp2p.cli.export import export_command
from swarmp2p.core.types import VoteKind
from swarmp2p.testing.local_swarms import local_swarms
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_memory_swarm
from tests.peer.test_metric_choice import Counter

BEST_ROUND = 2
ROUNDS = 4
SETTINGS = {"rounds": ROUNDS, "sync_interval": 1}


def overfitting():
    return Counter(lambda count: {"loss": 1 + abs(count - BEST_ROUND)})


def rounds_of(*models):
    return [int((each if isinstance(each, dict) else load_file(each))["count"][0]) for each in models]


def read_home(home, *flags):
    out = home.parent / "command.safetensors"
    out.unlink(missing_ok=True)
    export_command.main(["--home", str(home), "--out", str(out), *flags], standalone_mode=False)
    return load_file(out), load_weights(home, *(flag.removeprefix("--") for flag in flags))


@pytest.mark.integration
def test_a_simulation_and_an_in_memory_swarm_give_the_best_model(tmp_path, caplog):
    simulated, north, south = overfitting(), overfitting(), overfitting()
    history = simulate(lambda: simulated, members=1, **SETTINGS)
    history.save(file := tmp_path / "simulated.safetensors")
    run_memory_swarm({"north": north, "south": south}, folder=tmp_path, **SETTINGS)
    learners = [each.get_weights() for each in (simulated, north, south)]
    assert {*rounds_of(history.weights, file, *learners, *read_home(tmp_path / "south"))} == {BEST_ROUND}
    assert {*rounds_of(history.final, *read_home(tmp_path / "south", "--latest"))} == {ROUNDS}
    assert caplog.messages == []


@pytest.mark.integration
def test_a_peer_gives_the_best_model_also_after_a_restart_but_continues_from_the_latest(tmp_path, chain_url):
    options = {"home": tmp_path / "home", "members": 1, "rpc": chain_url, "listen": "127.0.0.1:0", **SETTINGS}
    for learner in (overfitting(), overfitting()):
        with BlockingSwarmPeer.create(learner=learner, **options) as peer:
            peer.run()
            file = peer.export(tmp_path / "peer.safetensors")
            assert [*rounds_of(*(each.weights for each in peer.models()))] == [ROUNDS]
        assert {*rounds_of(learner.get_weights(), file, *read_home(tmp_path / "home"))} == {BEST_ROUND}
    with BlockingSwarmPeer.create(learner=learner, **options | {"rounds": ROUNDS + 1}) as peer:
        peer.run()
    assert rounds_of(learner.get_weights(), load_weights(tmp_path / "home", "latest")) == [BEST_ROUND, ROUNDS + 1]


@pytest.mark.integration
@pytest.mark.parametrize(("options", "expected"), [({}, BEST_ROUND), ({"restore_best_weights": False}, ROUNDS)])
def test_a_callback_ends_with_the_best_model(options, expected, tmp_path, chain_url):
    learner = overfitting()
    weights = learner.get_weights()
    create = {"invite": [], "rpc": chain_url, "listen": "127.0.0.1:0", **SETTINGS}
    arguments = {"home": tmp_path / "home", "weight": 10, "on_round": repr, "evaluate": learner.evaluate, **options}
    with SwarmCallback(weights=weights, create=create, **arguments) as callback:
        while not callback.stopped:
            weights["count"] += 1
            callback.on_batch_end()
        assert rounds_of(weights) == [expected]
    assert rounds_of(weights, callback.save(tmp_path / "saved.safetensors")) == [expected, BEST_ROUND]


@pytest.mark.integration
def test_a_member_of_a_nested_swarm_ends_with_the_best_outer_model(tmp_path, chain_url):
    learner = overfitting()

    async def train(options):
        async with NestedPeer.open(learner=learner, **options) as peer:
            await peer.run()
            return await peer.export(tmp_path / "nested.safetensors")

    terms = {"folder": tmp_path, "rpc": chain_url, "metric": "loss", "inner_rounds": 1, **SETTINGS}
    with local_swarms(learner.get_weights(), {"north": ["ann"]}, **terms) as swarms:
        options = swarms.options("north", "ann")
        file = trio.run(train, options)
    assert {*rounds_of(learner.get_weights(), file, load_weights(options["home"]))} == {BEST_ROUND}


@pytest.mark.integration
async def test_a_swarm_without_an_end_gives_the_latest_model(autojump_clock, tmp_path):
    learner = overfitting()
    async with (
        open_memory_swarm(learner, ["north"], rounds=None, every=60, folder=tmp_path) as swarm,
        swarm.peer("north", learner) as peer,
    ):
        await peer.wait_for_round(ROUNDS - 1)
        await peer.propose(VoteKind.STOP)
        await peer.run()
        file = await peer.export(tmp_path / "peer.safetensors")
    assert {*rounds_of(learner.get_weights(), file, *read_home(tmp_path / "north"))} == {ROUNDS}
    assert {*rounds_of(*read_home(tmp_path / "north", "--best"))} == {BEST_ROUND}


@pytest.mark.parametrize(("options", "expected"), [({}, ROUNDS), ({"patience": 9}, BEST_ROUND)])
def test_a_simulation_without_a_round_limit_follows_the_same_rule(options, expected):
    def interrupt(round_):
        if round_.number == ROUNDS:
            raise KeyboardInterrupt

    history = simulate(overfitting, members=1, rounds=None, on_round=interrupt, **options)
    assert np.all(history.weights["count"] == expected)
