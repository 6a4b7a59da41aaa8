"""Oversized updates in whole swarms: who limits them, who warns, and what the learner keeps."""

import logging
import threading
from dataclasses import replace

import numpy as np
import pytest
import trio
from sklearn.naive_bayes import GaussianNB

from swarmp2p import PeerSettings, load_weights, simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.ml.merge.tensors import read_weights, write_weights_with_chunk_callback
from swarmp2p.ml.oversized_updates import OversizedUpdateLog
from swarmp2p.ml.update_guard import OversizedUpdate
from swarmp2p.peer.training.learner_capabilities import SubprocessLearner
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, run_all, run_memory_swarm
from tests.quick_swarm import open_quick_swarm

NAMES = ("alice", "bob", "carol")
ROUNDS = 4


class Approaching:
    """Moves a tenth of the way from 1 to 2 in each round, and jumps in the given trainings."""

    has_stateful_evaluation = True
    weight = 1000

    def __init__(self, *bad_trainings, jump=5000):
        self.weights = {"w": np.ones((4, 4), np.float32)}
        self.starts = []
        self._bad_trainings = bad_trainings
        self._jump = jump

    def train(self, interval):
        start = self.weights["w"]
        self.starts.append(float(start.max()))
        self.weights = {"w": start + (2 - start) / 10 + self._jump * (len(self.starts) in self._bad_trainings)}

    def evaluate(self):
        return float(self.weights["w"].max())

    def get_weights(self):
        return self.weights

    def set_weights(self, weights):
        self.weights = {"w": np.array(weights["w"])}


class Streaming(Approaching, SubprocessLearner):
    """Exchanges files, as the proxy of a sandboxed script does."""

    def __init__(self, folder, *bad_trainings):
        super().__init__(*bad_trainings)
        self._file = folder / "streamed.safetensors"

    def packages_in_use(self):
        return {}

    def delete_weight_files(self):
        self._file.unlink(missing_ok=True)

    def require_matching_model(self, schema):
        pass

    def write_weights_into(self, file, schema, on_chunks):
        write_weights_with_chunk_callback(self.weights, self._file, schema, on_chunks)
        file.write(self._file.read_bytes())

    def set_weights(self, weights):
        super().set_weights(read_weights(weights))


def warnings_in(caplog):
    return [
        record.getMessage()
        for record in caplog.records
        if record.name == "swarmp2p.ml.oversized_updates" and record.levelno == logging.WARNING
    ]


async def run(folder, faulty, *, healthy=Approaching, rounds=UNLIMITED_ROUNDS, local=None, **terms):
    """Let carol train with the learner `faulty`. Return alice's last score."""
    learners = {"alice": healthy(), "bob": healthy(), "carol": faulty}
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, **local or {})
    scores = {}

    async def take_part(name):
        async with swarm.peer(name, learners[name], weight=None) as peer:
            async for merged in peer.rounds():
                if merged.merged_rounds >= ROUNDS:
                    scores[name] = merged.metric
                    break
            if len(scores) == len(NAMES):
                nursery.cancel_scope.cancel()
            await trio.sleep_forever()

    async with open_quick_swarm(
        healthy().weights, NAMES, rounds=rounds, folder=folder, settings=settings, grace=60, min_updates=3, **terms
    ) as swarm:
        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in NAMES:
                    nursery.start_soon(take_part, name)
    return scores["alice"]


@pytest.mark.integration
@pytest.mark.parametrize(
    ("streams", "options"),
    [
        (False, {}),
        (False, {"rule": "weighted_mean;wire=int8"}),
        (False, {"rule": "weighted_mean;wire=topk"}),
        (False, {"rule": "weighted_mean;wire=masked"}),
        (False, {"apply": "elastic"}),
        (False, {"rounds": 10}),
        (True, {}),
        (True, {"rule": "weighted_mean;wire=masked"}),
    ],
)
async def test_an_oversized_update_reaches_neither_the_model_nor_the_next_training(tmp_path, caplog, streams, options):
    faulty = Streaming(tmp_path, 1, 3) if streams else Approaching(1, 3)
    score = await run(tmp_path, faulty, **options)
    assert 1.1 < score < 2
    assert max(faulty.starts) < 2
    if "rule" not in options:  # The others' first step is not diluted, because the limited update has the weight 1.
        assert faulty.starts[1] == pytest.approx(1.1, abs=1e-3)
    (warning,) = warnings_in(caplog)
    assert "the update of this member was scaled down" in warning


@pytest.mark.integration
@pytest.mark.parametrize("rule", ["weighted_mean", "weighted_mean;wire=masked", "weighted_mean;wire=int8;down=int8"])
async def test_large_first_updates_of_all_members_pass_and_a_far_larger_one_does_not(tmp_path, caplog, rule):
    def jumping(jump=20):
        learner = Approaching(*range(10), jump=jump)
        learner.weights = {"w": np.random.default_rng(0).normal(0, 0.1, (4, 4)).astype(np.float32)}
        return learner

    score = await run(tmp_path, jumping(5000), healthy=jumping, rule=rule)
    assert 45 < score < 80
    assert all("this member" in warning for warning in warnings_in(caplog))


@pytest.mark.integration
async def test_training_that_continues_from_an_oversized_update_is_dropped(tmp_path, caplog, monkeypatch):
    faulty, finalize, has_trained_on = Approaching(1), InMemorySwarmContractClient.finalize, threading.Event()

    def train(interval):
        Approaching.train(faulty, interval)
        if faulty.starts[-1] > 1000:
            has_trained_on.set()

    async def finalize_later(*arguments):
        assert await trio.to_thread.run_sync(has_trained_on.wait, 60)
        return await finalize(*arguments)

    faulty.train = train
    monkeypatch.setattr(InMemorySwarmContractClient, "finalize", finalize_later)
    caplog.set_level(logging.INFO, "swarmp2p.ml.oversized_updates")
    await run(tmp_path, faulty, local={"overlap": True}, sync_interval=2)
    assert caplog.text.count("#oversized-updates") == 1


@pytest.mark.integration
async def test_a_member_can_turn_the_limit_off(tmp_path, caplog):
    assert await run(tmp_path, Approaching(3), local={"limit_updates": False}) > 1000
    assert not warnings_in(caplog)


@pytest.mark.integration
async def test_a_learner_that_shares_statistics_is_left_alone(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(Approaching, "shares_statistics", True, raising=False)
    score = await run(tmp_path, Approaching(3))
    assert score > 1000
    assert not warnings_in(caplog)


def test_a_simulation_names_the_member(caplog):
    history = simulate(
        lambda member: Approaching(3, jump=5000 * member), members=["ann", "bob"], rounds=3, metric="accuracy"
    )
    (warning,) = warnings_in(caplog)
    assert warning.startswith("Round 3: the update of member bob ")
    assert [round_.limited for round_ in history.rounds] == [(), (), ("bob",)]


@pytest.mark.integration
async def test_naive_bayes_gets_the_exact_means_of_large_values(tmp_path, caplog):
    x, y = np.random.default_rng(0).normal(1450, 50, size=(2, 20, 3)), np.arange(20) % 2
    learners = {name: GaussianNBLearner(GaussianNB(), x[n], y, classes=[0, 1]) for n, name in enumerate("ab")}
    async with open_quick_swarm(learners["a"].get_weights(), "ab", rounds=1, folder=tmp_path) as swarm:
        await run_all(swarm, learners)
    np.testing.assert_allclose(learners["a"].estimator.theta_[0], x[:, ::2].mean(axis=(0, 1)))
    assert not warnings_in(caplog)


def test_warnings_become_rare_and_start_over_after_a_quiet_time(caplog):
    log = OversizedUpdateLog()
    for round_ in (*range(1, 51), 500):
        log.record(round_, OversizedUpdate(800, 7))
    assert [warning.partition(":")[0] for warning in warnings_in(caplog)] == ["Round 1", "Round 10", "Round 500"]


SLOPES = np.float32([1, 2, 3, -1, 0.5, 2])


def regression_site(seed, *, bad_value=None, scale=1, momentum=0.0):
    """Return a linear regression with 240 training rows and 60 validation rows."""
    random = np.random.default_rng(seed)
    x = random.normal(size=(300, 6)).astype(np.float32)
    y = scale * (x @ SLOPES + 0.3 * random.normal(size=300)).astype(np.float32)
    if bad_value is not None:
        y[100] = bad_value
    velocity = np.zeros(6, np.float32)

    def step(weights):
        rows = random.integers(60, 300, size=16)
        velocity[:] = momentum * velocity + x[rows].T @ (x[rows] @ weights["slopes"] - y[rows]) / 16
        weights["slopes"] -= 0.05 * (1 - momentum) * velocity

    def loss(weights):
        return {"loss": float(((x[:60] @ weights["slopes"] - y[:60]) ** 2).mean())}

    learner = NumpyLearner({"slopes": np.zeros(6, np.float32)}, step, evaluate=loss, weight=240)
    learner.reset_training_state = lambda: velocity.fill(0)
    return learner


@pytest.mark.integration
@pytest.mark.parametrize("momentum", [0, 0.9])
def test_one_bad_value_ruins_no_model_and_every_site_learns_who_was_limited(tmp_path, momentum):
    bad_values = {"north": None, "south": None, "east": 65535}
    sites = {
        name: regression_site(seed, bad_value=value, momentum=momentum)
        for seed, (name, value) in enumerate(bad_values.items())
    }
    result = run_memory_swarm(sites, folder=tmp_path, rounds=10)
    for which in ("best", "latest"):
        assert np.linalg.norm(load_weights(tmp_path / "north", which)["slopes"] - SLOPES) < 0.1
    assert {each.name: each.role for each in result.contributions} == {
        "north": "trains",
        "south": "trains",
        "east": "limited",
    }


@pytest.mark.integration
def test_a_site_that_was_always_limited_keeps_its_share_of_the_data(caplog):
    sites = {"north": regression_site(0), "south": regression_site(1), "east": regression_site(2, scale=1000)}
    east = run_memory_swarm(sites, rounds=4).contributions[0]
    assert str(east) == (
        "east: in 4 of 4 merges, under 1% of the weight for 33% of the data, most updates scaled down since round 1"
    )
    assert "Most updates of east were scaled down" in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"codec": "int8"}, {"every": 30}])
def test_an_unscaled_target_costs_no_round(tmp_path, caplog, options):
    def train(folder, **local):
        sites = {name: regression_site(seed, scale=1e5) for seed, name in enumerate(NAMES)}
        run_memory_swarm(sites, folder=folder, rounds=3, timeout=600, settings=PeerSettings(**local), **options)
        return load_weights(folder / "alice", "latest")["slopes"]

    slopes = train(tmp_path / "default")
    np.testing.assert_allclose(slopes, train(tmp_path / "unlimited", limit_updates=False), rtol=1e-5)
    np.testing.assert_allclose(slopes, 1e5 * SLOPES, rtol=0.15)
    assert not warnings_in(caplog)


@pytest.mark.integration
@pytest.mark.parametrize(
    "options", [{"members": 1}, {"members": 3}, {"members": 4, "swarm_size": 2, "inner_rounds": 2}]
)
def test_an_unscaled_target_costs_no_simulated_round(options):
    def train(**local):
        make = lambda member: regression_site(member, scale=1e5)  # noqa: E731
        return simulate(make, rounds=2, settings=PeerSettings(**local), **options).rounds[-1].merged

    assert train() == train(limit_updates=False)


@pytest.mark.integration
@pytest.mark.parametrize("options", [{}, {"codec": "int8"}, {"processes": 2}, {"swarm_size": 2}])
def test_one_bad_value_ruins_no_simulated_model(options):
    def make(member):
        return regression_site(member, bad_value=65535 if member == 3 else None)

    history = simulate(make, members=4, rounds=10, **options)
    assert np.linalg.norm(history.final["slopes"] - SLOPES) < 0.1


@pytest.mark.integration
@pytest.mark.parametrize(("fault", "is_limited"), [({"scale": 20}, False), ({"bad_value": 9999}, True)])
def test_own_validation_tells_a_different_site_from_a_bad_value(tmp_path, caplog, fault, is_limited):
    def make(member):
        return regression_site(member, **fault if member else {})

    run_memory_swarm({"north": make(0), "south": make(1)}, folder=tmp_path, rounds=1)
    assert bool(warnings_in(caplog)) == is_limited
    history = simulate(make, members=2, rounds=1)
    np.testing.assert_array_equal(history.final["slopes"], load_weights(tmp_path / "north")["slopes"])
    assert (np.linalg.norm(history.final["slopes"]) < 4) == is_limited
