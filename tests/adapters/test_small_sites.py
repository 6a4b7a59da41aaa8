"""A member with fewer than ten rows sits out, visibly and without holding up the others, and nobody else does."""

import logging
from datetime import timedelta

import numpy as np
import pytest
import torch
import trio
from torch.utils.data import DataLoader, Subset, TensorDataset

from swarmp2p import ConfigError, simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.torch_learner import TorchLearner
from swarmp2p.adapters.torch_rows import KnownRows, count_batch_rows
from swarmp2p.core.contributions import describe_shortfall
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_memory_swarm
from tests.disclosure.learner_view import LEARNERS, draw_site, make_sklearn, watch

pytestmark = pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning")  # From Keras on torch.


def make_marker(number, weight, **options):
    """Return a learner that sets only its own entry of the model, which therefore shows who has taken part."""

    def step(weights):
        weights["marks"][number] += 1

    return NumpyLearner({"marks": np.zeros(3, np.float32)}, step, weight=weight, **options)


def train_with_peers(weights, options, terms):
    learners = {f"site{number}": make_marker(number, weight, **options) for number, weight in enumerate(weights)}
    run_memory_swarm(learners, rounds=2, sync_interval=1, **terms)
    return learners["site0"].weights["marks"]


def train_in_simulation(weights, options, terms):
    def make(member):
        return make_marker(member, weights[member], **options)

    return simulate(make, members=len(weights), rounds=2, sync_interval=1, **terms).final["marks"]


@pytest.mark.parametrize(
    ("weights", "options", "terms", "takes_part"),
    [
        ([200, 10, 9], {}, {}, [True, True, False]),
        ([9, 200], {}, {}, [False, True]),
        ([1, 1, 200], {}, {}, [False, False, True]),
        ([1, 200, 100], {}, {"codec": "int8"}, [False, True, True]),
        ([1, 1, 1], {}, {}, [True] * 3),
        ([None, None, 200], {}, {}, [True] * 3),
        ([200, 1, 9], {"send_small_groups": True}, {}, [True] * 3),
        ([20, 1, 9], {}, {"rule": "weighted_mean;wire=masked"}, [True] * 3),
    ],
    ids=["boundary", "two sites", "one row", "int8", "unweighted", "no weight", "consent", "masks"],
)
def test_who_takes_part_among_peers_and_in_a_simulation(weights, options, terms, takes_part):
    marks = train_with_peers(weights, options, terms)
    assert (marks[: len(weights)] > 1e-3).tolist() == takes_part
    np.testing.assert_allclose(train_in_simulation(weights, options, terms), marks, atol=1e-6)


@pytest.mark.parametrize("train", [train_with_peers, train_in_simulation])
def test_a_swarm_of_tiny_sites_fails_and_names_the_cause(train):
    with pytest.raises(ConfigError, match=r"(?s)no trained model.*fewer than 10 rows.*send_small_groups=True"):
        train([3, 4, 5], {}, {})


def test_only_a_boolean_is_consent():
    with pytest.raises(ConfigError, match="send_small_groups"):
        make_marker(0, 3, send_small_groups="no")


def test_a_simulation_names_the_member_that_sits_out(caplog):
    history = simulate(lambda member: make_marker(member, [50, 3][member]), members=["large", "tiny"], rounds=2)
    assert [[*round_.sat_out] for round_ in history.rounds] == [["tiny"], ["tiny"]]
    assert "too few rows: tiny" in history.describe_best()
    assert sum("Member tiny sits out" in message for message in caplog.messages) == 1


async def test_all_members_see_who_sits_out_and_no_round_waits_for_it(autojump_clock, caplog):
    learners = {"large": make_marker(0, 50), "tiny": make_marker(1, 3)}
    seen = {}

    async def run(name):
        async with swarm.peer(name, learners[name]) as peer:
            seen[name] = await peer.run(), peer.status()

    async with open_memory_swarm(learners["large"], [*learners], rounds=3, grace=600) as swarm:
        with trio.fail_after(300):
            async with trio.open_nursery() as nursery:
                for name in learners:
                    nursery.start_soon(run, name)
    for result, _ in seen.values():
        large, tiny = result.contributions
        assert (result.rounds, large.role) == (3, "trains")
        assert str(tiny) == "tiny: sits out with too few rows since round 1"
        assert "none of its data" in describe_shortfall(tiny)
    assert seen["large"][1].sit_out_reason is None
    assert "fewer than 10 rows" in seen["tiny"][1].sit_out_reason
    assert sum("This member sits out" in message for message in caplog.messages) == 1


class Device(NumpyLearner):
    """A learner that trains only on its new readings, and then forgets them."""

    def __init__(self):
        self.buffer = []
        self.trained = []
        super().__init__({"marks": np.zeros(3, np.float32)}, self._consume, weight=0)

    weight = property(lambda self: len(self.buffer), lambda self, weight: None)

    def _consume(self, weights):
        weights["marks"][2] += 1
        self.trained.append(len(self.buffer))
        self.buffer.clear()


@pytest.mark.parametrize("terms", [{"rounds": None, "every": timedelta(seconds=60)}, {"rounds": 1000}])
async def test_a_device_keeps_its_new_readings_until_it_has_ten(autojump_clock, terms):
    device = Device()
    device.buffer += range(2)
    learners = {"north": make_marker(0, 50), "south": make_marker(1, 50)}

    async def run(name):
        async with swarm.peer(name, learners[name]) as peer:
            await peer.run()

    async with (
        open_memory_swarm(device, [*learners, "device"], sync_interval=1, **terms) as swarm,
        trio.open_nursery() as nursery,
    ):
        for name in learners:
            nursery.start_soon(run, name)
        async with swarm.peer("device", device) as peer:
            async for round_ in peer.rounds():
                device.buffer += range(4)
                if len(device.trained) == 2 or round_.number == 20:
                    break
        nursery.cancel_scope.cancel()
    assert len(device.trained) == 2
    assert min(device.trained) >= 10


def test_a_weight_of_1_is_one_row_once_it_has_been_larger():
    class Shrinking(NumpyLearner):
        def train(self, interval):
            super().train(interval)
            self.weight = 1

    def make(member):
        if member == 0:
            return make_marker(0, 1)
        return Shrinking({"marks": np.zeros(3, np.float32)}, lambda weights: None, weight=50)

    history = simulate(make, members=2, rounds=2, sync_interval=1)
    assert [[*round_.sat_out] for round_ in history.rounds] == [[], ["1"]]


def test_rows_that_the_training_uses_up_still_count():
    def make():
        rows = [torch.ones(1)] * 20

        def step(inputs):
            model.weight.data += 1
            del rows[3:]

        model = torch.nn.Linear(1, 1)
        return TorchLearner(model, DataLoader(rows, 20), step)

    assert not simulate(make, members=2, rounds=1, sync_interval=1).rounds[0].sat_out
    result = run_memory_swarm({"north": make(), "south": make()}, rounds=1, sync_interval=1)
    assert [each.role for each in result.contributions] == ["trains", "trains"]


def make_recording_torch_learner(rows, batch_size, rounds):
    """Return a learner that adds a list of its batches' sizes to `rounds` for each model that it loads."""

    class Recording(TorchLearner):
        def set_weights(self, weights):
            super().set_weights(weights)
            rounds.append([])

    def step(inputs):
        rounds[-1].append(len(inputs))
        model.weight.data += 1e-3

    model = torch.nn.Linear(1, 1)
    return Recording(model, DataLoader(TensorDataset(torch.ones(rows, 1)), batch_size), step)


@pytest.mark.parametrize(
    ("rows", "batch_size", "batches"),
    [(33, 32, [[32], [1, 32], [1, 32]]), (40, 4, [[4, 4, 4]] * 3), (40, 10, [[10]] * 3)],
)
@pytest.mark.parametrize("is_simulated", [False, True])
def test_a_round_of_tiny_batches_continues_until_it_has_ten_rows(rows, batch_size, batches, is_simulated):
    rounds = [], []
    learners = [make_recording_torch_learner(rows, batch_size, each) for each in rounds]
    if is_simulated:
        simulate(lambda member: learners[member], members=2, rounds=3, sync_interval=1)
    else:
        run_memory_swarm(dict(zip("ab", learners, strict=True)), rounds=3, sync_interval=1)
    assert [*filter(None, rounds[0])][:3] == batches


def test_a_row_that_is_drawn_twice_counts_once():
    learner = make_sklearn(*draw_site(0, 6))
    learner.train(3)
    assert learner.report_rows().trained_rows == 6
    learner.set_weights(learner.get_weights())
    assert learner.report_rows().trained_rows is None


def test_only_rows_are_counted_in_a_loader():
    data = TensorDataset(torch.ones(100, 3))
    assert KnownRows().count(DataLoader(Subset(data, range(4)), 32)) == 4
    assert KnownRows().count(DataLoader([torch.ones(50, 3)] * 2, batch_size=None)) is None
    assert KnownRows().count([torch.ones(50, 3)] * 2) is None
    assert count_batch_rows(DataLoader(data, 4), {"tokens": torch.ones(128, 4)}) == 4


@pytest.mark.parametrize("kind", LEARNERS)
def test_ordinary_sites_of_unequal_sizes_all_train_without_a_question(kind, caplog):
    caplog.set_level(logging.INFO, "swarmp2p")
    sizes = {"reader": 600, "other": 210, "clinic": 90}
    learners = {name: LEARNERS[kind](*draw_site(seed, rows)) for seed, (name, rows) in enumerate(sizes.items())}
    result = watch(learners).result
    assert [(each.role, each.merges) for each in result.contributions] == [("trains", result.rounds)] * 3
    assert [message for message in caplog.messages if "consent" in message or "sits out" in message] == []
