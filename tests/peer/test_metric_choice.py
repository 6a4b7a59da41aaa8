"""A metric's direction is never guessed, wherever a swarm is founded."""

import numpy as np
import pytest

from swarmp2p import BlockingSwarmPeer, ConfigError, LearnerFailed, load_weights, simulate
from swarmp2p.adapters.numpy import SwarmCallback
from swarmp2p.testing.memory_swarm import run_memory_swarm

ROUNDS = 4


class Counter:
    """A learner whose only weight counts the rounds, and whose `evaluate` is `score` of that count."""

    weight = 10

    def __init__(self, score):
        self.score = score
        self.count = np.zeros(1, np.float32)

    def train(self, interval):
        self.count = self.count + 1

    def evaluate(self):
        return self.score(float(self.count[0]))

    def get_weights(self):
        return {"count": self.count}

    def set_weights(self, weights):
        self.count = weights["count"]


def in_simulation(learner, folder, url, **options):
    return simulate(lambda: learner, members=1, rounds=ROUNDS, **options).best["count"][0]


def in_memory(learner, folder, url, **options):
    run_memory_swarm({"north": learner}, folder=folder, rounds=ROUNDS, **options)
    return load_weights(folder / "north", "best")["count"][0]


def with_create(learner, folder, url, **options):
    options |= {"members": 1, "rounds": ROUNDS, "rpc": url, "listen": "127.0.0.1:0"}
    with BlockingSwarmPeer.create(home=folder, learner=learner, **options) as peer:
        peer.run()
    return load_weights(folder, "best")["count"][0]


def with_callback(learner, folder, url, **options):
    weights = learner.get_weights()
    create = {"invite": [], "rounds": ROUNDS, "sync_interval": 1, "rpc": url, **options}
    arguments = {"home": folder, "listen": "127.0.0.1:0", "weight": 10, "on_round": repr, "evaluate": learner.evaluate}
    with SwarmCallback(weights=weights, create=create, **arguments) as callback:
        while not callback.stopped:
            weights["count"] += 1
            callback.on_batch_end()
    return load_weights(folder, "best")["count"][0]


FRONT_ENDS = [in_simulation, in_memory, with_create, with_callback]


@pytest.mark.parametrize("train", FRONT_ENDS)
@pytest.mark.parametrize(
    ("score", "hint"), [(lambda n: abs(n - 2), 'metric="loss"'), (lambda n: {"objective": n}, "maximize=False")]
)
def test_an_open_direction_is_refused_before_any_training(train, score, hint, tmp_path, chain_url):
    learner = Counter(score)
    with pytest.raises(ConfigError, match=hint):
        train(learner, tmp_path, chain_url)
    assert learner.count == 0
    assert not (tmp_path / "swarm.toml").exists()


@pytest.mark.integration
@pytest.mark.parametrize("train", FRONT_ENDS)
def test_a_known_name_needs_no_argument(train, tmp_path, chain_url):
    assert train(Counter(lambda n: {"rows": 10, "val_loss": abs(n - 2)}), tmp_path, chain_url) == 2


@pytest.mark.integration
@pytest.mark.parametrize("train", [in_simulation, in_memory])
@pytest.mark.parametrize(
    ("score", "options", "best"),
    [
        (lambda n: None, {}, ROUNDS),
        (lambda n: abs(n - 2), {"metric": "loss"}, 2),
        (lambda n: abs(n - 2), {"maximize": False}, 2),
        (lambda n: {"objective": abs(n - 2)}, {"maximize": False}, 2),
        (lambda n: {"loss": abs(n - 2), "accuracy": -abs(n - 3)}, {}, 3),
        (lambda n: {"accuracy": -abs(n - 3), "loss": abs(n - 2)}, {"maximize": False}, 2),
        (lambda n: {"accuracy": 1 / n}, {}, 1),  # The initial model cannot be evaluated.
    ],
)
def test_a_simulation_and_a_swarm_choose_the_same_metric(train, score, options, best, tmp_path):
    assert train(Counter(score), tmp_path, None, **options) == best


def test_a_member_refuses_its_bare_number_if_the_founder_has_named_no_metric():
    south = Counter(lambda n: abs(n - 2))
    with pytest.raises(LearnerFailed, match=r'bare number.*\{"accuracy": value\}'):
        run_memory_swarm({"north": Counter(lambda n: None), "south": south}, rounds=ROUNDS)
    assert south.count == 0


def test_the_first_evaluation_leaves_the_random_numbers_of_training_alone():
    class Drawing(Counter):
        def train(self, interval):
            self.count = self.count + np.float32(np.random.rand())

    def train(**options):
        return simulate(lambda: Drawing(lambda n: {"loss": np.random.rand()}), members=2, rounds=2, **options)

    assert train().final["count"] == train(metric="loss").final["count"]
