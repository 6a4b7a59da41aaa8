"""Oversized updates in whole swarms: who limits them, who warns, and what the learner keeps."""

import logging
import threading
from dataclasses import replace

import numpy as np
import pytest
import trio
from sklearn.naive_bayes import GaussianNB

from swarmp2p import simulate
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.ml.merge.tensors import read_weights, write_weights_with_chunk_callback
from swarmp2p.ml.oversized_updates import OversizedUpdateLog
from swarmp2p.ml.update_guard import OversizedUpdate
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, run_all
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


class Streaming(Approaching):
    """Exchanges files, as the proxy of a sandboxed script does."""

    def __init__(self, folder, *bad_trainings):
        super().__init__(*bad_trainings)
        self._file = folder / "streamed.safetensors"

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
    """Let carol train with the learner `faulty`. Return alice's last score, and each peer's log of oversized updates."""
    learners = {"alice": healthy(), "bob": healthy(), "carol": faulty}
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, **local or {})
    scores, logs = {}, {}

    async def take_part(name):
        async with swarm.peer(name, learners[name], weight=None) as peer:
            logs[name] = peer._ctx.oversized_updates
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
    return scores["alice"], logs


@pytest.mark.integration
@pytest.mark.parametrize(
    ("streams", "options"),
    [
        (False, {}),
        (False, {"rule": "weighted_mean;wire=int8"}),
        (False, {"rule": "weighted_mean;wire=topk"}),
        (False, {"rule": "weighted_mean;wire=masked"}),
        (False, {"apply": "elastic"}),
        (False, {"rounds": 10, "local": {"limit_updates": True}}),
        (True, {}),
        (True, {"rule": "weighted_mean;wire=masked"}),
    ],
)
async def test_an_oversized_update_reaches_neither_the_model_nor_the_next_training(tmp_path, caplog, streams, options):
    faulty = Streaming(tmp_path, 1, 3) if streams else Approaching(1, 3)
    score, logs = await run(tmp_path, faulty, **options)
    assert 1.1 < score < 2
    assert max(faulty.starts) < 2
    if "rule" not in options:  # The others' first step is not diluted, because the limited update has the weight 1.
        assert faulty.starts[1] == pytest.approx(1.1, abs=1e-3)
    first, warning = warnings_in(caplog)
    assert "withholds" in first
    assert "this member" in warning
    assert "limit_updates = false" in warning
    assert not any(log.senders(1) for log in logs.values())


@pytest.mark.integration
@pytest.mark.parametrize(
    "rule", ["weighted_mean", "weighted_mean;wire=masked;range=24", "weighted_mean;wire=int8;down=int8"]
)
async def test_large_first_updates_of_all_members_pass_and_a_far_larger_one_does_not(tmp_path, caplog, rule):
    def jumping(jump=20):
        learner = Approaching(*range(10), jump=jump)
        learner.weights = {"w": np.random.default_rng(0).normal(0, 0.1, (4, 4)).astype(np.float32)}
        return learner

    score, _ = await run(tmp_path, jumping(5000), healthy=jumping, rule=rule)
    assert 10 < score < 60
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
@pytest.mark.parametrize(
    "options", [{"rounds": 10}, {"local": {"limit_updates": False}, "rule": "weighted_mean;wire=int8"}]
)
async def test_an_update_that_is_not_limited_is_merged_and_its_sender_is_named(tmp_path, caplog, options):
    score, logs = await run(tmp_path, Approaching(3), **options)
    assert score > 1000
    assert logs["carol"].senders(3) == ["this member"]
    assert {*logs["alice"].senders(3), *logs["bob"].senders(3)} == {"carol"}  # Two of the three members merge.
    assert not any(log.senders(2) for log in logs.values())
    assert all("limit_updates = true" in warning for warning in warnings_in(caplog))


@pytest.mark.integration
async def test_a_learner_that_shares_statistics_is_left_alone(tmp_path, caplog, monkeypatch):
    monkeypatch.setattr(Approaching, "shares_statistics", True, raising=False)
    score, _ = await run(tmp_path, Approaching(3))
    assert score > 1000
    assert not warnings_in(caplog)


def test_a_simulation_names_the_member(caplog):
    simulate(lambda member: Approaching(3, jump=5000 * member), members=["ann", "bob"], rounds=3, metric="accuracy")
    (warning,) = warnings_in(caplog)
    assert warning.startswith("Round 3: the update of member bob ")


@pytest.mark.integration
async def test_naive_bayes_gets_the_exact_means_of_large_values(tmp_path, caplog):
    x, y = np.random.default_rng(0).normal(1450, 50, size=(2, 10, 3)), np.arange(10) % 2
    learners = {name: GaussianNBLearner(GaussianNB(), x[n], y, classes=[0, 1]) for n, name in enumerate("ab")}
    settings = replace(SHORT_TIMEOUT_PEER_SETTINGS, limit_updates=True)
    async with open_quick_swarm(
        learners["a"].get_weights(), "ab", rounds=1, folder=tmp_path, settings=settings
    ) as swarm:
        await run_all(swarm, learners)
    np.testing.assert_allclose(learners["a"].estimator.theta_[0], x[:, ::2].mean(axis=(0, 1)))
    assert not warnings_in(caplog)


def test_warnings_become_rare_and_start_over_after_a_quiet_time(caplog):
    log = OversizedUpdateLog()
    for round_ in (*range(1, 51), 500):
        for _ in range(2):  # A member may merge several slices.
            log.record(round_, "carol", OversizedUpdate(800, 7))
    assert [warning.partition(":")[0] for warning in warnings_in(caplog)] == ["Round 1", "Round 10", "Round 500"]
    assert log.senders(500) == ["carol"]
    assert log.senders(50) == []
