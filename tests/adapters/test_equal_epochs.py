"""Sites of different sizes run the same loop for the same number of epochs. The model must reflect the smaller one."""

from concurrent.futures import Future, ThreadPoolExecutor

import numpy as np
import pytest

from swarmp2p import ConfigError
from swarmp2p.adapters.numpy import SwarmCallback
from swarmp2p.testing.local_swarm import local_swarm

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

NUMBERS = {"north": np.zeros(420), "south": np.full(210, 9.0)}
POOLED_MEAN = 3


def start():
    return {"mean": np.zeros(1, np.float32)}


def train(name, **options):
    weights = start()
    with SwarmCallback(weights=weights, weight=len(NUMBERS[name]), **options) as callback:
        for _epoch in range(2):
            for batch in NUMBERS[name].reshape(-1, 10):
                weights["mean"] += (batch.mean() - weights["mean"]) / 2
                callback.on_batch_end()
    return weights["mean"][0], callback.result


def test_sites_with_tickets_end_with_the_pooled_mean(tmp_path):
    ticket = Future()
    create = {"invite": ["south"], "on_ticket": lambda name, text: ticket.set_result(text)}
    with ThreadPoolExecutor() as pool:
        north = pool.submit(train, "north", home=tmp_path / "north", create=create, listen="127.0.0.1:0")
        north.add_done_callback(lambda _: ticket.cancel())
        south = train("south", home=tmp_path / "south", ticket=ticket.result(), listen="127.0.0.1:0")
    for mean, result in (north.result(), south):
        assert mean == pytest.approx(POOLED_MEAN, abs=0.01)
        assert (result.rounds, result.ended_by) == (2, ("south",))


def test_sites_with_a_manifest_end_with_the_pooled_mean(tmp_path, chain_url):
    with (
        local_swarm(start(), [*NUMBERS], rounds=20, sync_interval=20, folder=tmp_path, rpc=chain_url) as swarm,
        ThreadPoolExecutor() as pool,
    ):
        ends = [*pool.map(lambda name: train(name, manifest=swarm.manifest, **swarm.options(name)), NUMBERS)]
    assert [mean for mean, _ in ends] == pytest.approx([POOLED_MEAN] * 2, abs=0.01)


@pytest.mark.parametrize(("rounds", "options"), [(20, {"on_train_end": "leave"}), (None, {})])
def test_a_site_can_leave_and_come_back(tmp_path, chain_url, rounds, options):
    with local_swarm(start(), ["south"], rounds=rounds, sync_interval=20, folder=tmp_path, rpc=chain_url) as swarm:
        for _ in range(2):
            _, result = train("south", manifest=swarm.manifest, **swarm.options("south"), **options)
            assert result is None


def test_only_a_site_with_a_manifest_may_leave():
    with pytest.raises(ConfigError, match="needs a manifest"):
        train("north", create={"invite": ["south"]}, on_train_end="leave")
