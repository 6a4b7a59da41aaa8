"""A member's default weight is the number of rows that its loader can reach, and a restart continues in them."""

import random

import pytest
import torch
from accelerate.data_loader import prepare_data_loader
from lightning.fabric import Fabric
from opacus.utils.uniform_sampler import UniformWithReplacementSampler
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    RandomSampler,
    SubsetRandomSampler,
    WeightedRandomSampler,
)

from swarmp2p import ConfigError, TorchLearner
from swarmp2p.adapters.torch_rows import KnownRows, RowCounter
from swarmp2p.peer.training.learner_capabilities import TrainingPlan

ROWS = list(range(100))


class EvenRows:
    def __iter__(self):
        return (2 * random.randrange(10) for _ in range(len(self)))

    def __len__(self):
        return 8


class FirstRows(RandomSampler):
    indices = range(7)

    def __iter__(self):
        return iter(self.indices)

    def __len__(self):
        return len(self.indices)


class Uniform:
    """A sampler that counts its passes, also those of its copies."""

    passes = 0

    def __init__(self, rows):
        self._rows = rows

    def __iter__(self):
        Uniform.passes += 1
        return iter(torch.randint(len(self), (len(self),)).tolist())

    def __len__(self):
        return len(self._rows)


@pytest.mark.parametrize(
    ("sampling", "expected"),
    [
        ({}, 100),
        ({"shuffle": True, "batch_size": 32, "drop_last": True}, 100),
        ({"sampler": SubsetRandomSampler(range(13))}, 13),
        ({"sampler": SubsetRandomSampler(torch.tensor([1, 1, 2]))}, 2),
        ({"sampler": RandomSampler(ROWS, replacement=True, num_samples=5000)}, 100),
        ({"sampler": RandomSampler(ROWS, num_samples=10)}, 100),
        ({"sampler": WeightedRandomSampler([1] * 30 + [0] * 70, 1000)}, 30),
        ({"sampler": DistributedSampler(ROWS, num_replicas=4, rank=1)}, 25),
        ({"sampler": [3, 4, 5]}, 3),
        ({"sampler": Uniform(ROWS)}, 100),
        ({"sampler": torch.tensor([3, 3, 5])}, 2),
        ({"batch_sampler": UniformWithReplacementSampler(num_samples=100, sample_rate=0.1)}, 100),
        ({"sampler": FirstRows(ROWS)}, 7),
        ({"batch_sampler": BatchSampler(SubsetRandomSampler(range(13)), 4, drop_last=False)}, 13),
        ({"batch_sampler": [[1, 2], [2, 3]]}, 3),
    ],
)
def test_the_weight_is_the_number_of_reachable_rows(sampling, expected, caplog):
    loader = DataLoader(ROWS, **sampling)
    model = torch.nn.Linear(1, 1)
    random.seed(0)
    states = random.getstate(), torch.get_rng_state()
    assert TorchLearner(model, loader, print).weight == expected
    assert random.getstate() == states[0]
    assert torch.equal(torch.get_rng_state(), states[1])
    assert not caplog.messages


def test_the_weight_follows_a_sampler_that_grows():
    sampler = SubsetRandomSampler([0, 1])
    learner = TorchLearner(torch.nn.Linear(1, 1), DataLoader(ROWS, sampler=sampler), print)
    sampler.indices.append(2)
    assert learner.weight == 3


def test_a_sampler_that_states_no_rows_is_left_whole_and_asks_for_a_weight(caplog):
    loader = DataLoader(ROWS, sampler=iter(range(3)))
    counter = RowCounter()
    assert counter.count(loader) == counter.count(loader) == 100
    assert len(list(loader)) == 3
    assert ["weight=" in message for message in caplog.messages] == [True]


def test_an_unknown_sampler_with_short_epochs_stays_below_the_minimum():
    assert KnownRows().count(DataLoader(ROWS, 4, sampler=EvenRows())) == 8


def test_indices_that_a_sampler_has_yet_to_fill_are_not_its_rows():
    sampler = Uniform(ROWS)
    sampler.indices = []
    assert RowCounter().count(DataLoader(ROWS, sampler=sampler)) == 100


def test_a_wrapped_loader_has_the_rows_of_its_sampler():
    loader = Fabric(accelerator="cpu", devices=1).setup_dataloaders(
        DataLoader(ROWS, sampler=SubsetRandomSampler(range(7)))
    )
    assert RowCounter().count(loader) == KnownRows().count(loader) == 7


def test_a_growing_dataset_does_not_make_the_learner_draw_from_its_sampler(monkeypatch):
    monkeypatch.setattr(Uniform, "passes", 0)
    rows = list(range(1000))
    learner = TorchLearner(torch.nn.Linear(1, 1), DataLoader(rows, 32, sampler=Uniform(rows)), lambda _: rows.append(0))
    learner.train(20)
    assert (learner.weight, learner.report_rows().rows, Uniform.passes) == (1020, 1020, 1)


@pytest.mark.parametrize(("added", "shuffles"), [(100, 1), (101, 2)])
def test_a_growing_dataset_is_shuffled_again_once_it_has_gained_a_tenth(monkeypatch, added, shuffles):
    sizes = []
    shuffle = RandomSampler.__iter__
    monkeypatch.setattr(RandomSampler, "__iter__", lambda sampler: sizes.append(len(sampler)) or shuffle(sampler))
    rows = list(range(1000))
    learner = TorchLearner(torch.nn.Linear(1, 1), DataLoader(rows, 4, shuffle=True), lambda _: rows.append(0))
    learner.train(added + 1)
    assert len(sizes) == shuffles


def test_batches_without_a_dataset_need_a_weight():
    with pytest.raises(ConfigError, match="weight="):
        RowCounter().count([torch.zeros(4)])


LOADERS = {
    "in order": lambda: DataLoader(ROWS, 16),
    "shuffled": lambda: DataLoader(ROWS, 16, shuffle=True),
    "own generator": lambda: DataLoader(ROWS, 16, shuffle=True, generator=torch.Generator().manual_seed(1)),
    "sampler": lambda: DataLoader(ROWS, 16, sampler=SubsetRandomSampler(range(50))),
    "seedable": lambda: prepare_data_loader(DataLoader(ROWS, 16, shuffle=True), use_seedable_sampler=True),
    "list": lambda: list(torch.arange(100).split(16)),
}


@pytest.mark.parametrize("earlier", [3, 7, 17])
@pytest.mark.parametrize("loader", LOADERS)
def test_a_restarted_learner_continues_where_an_uninterrupted_one_would_be(loader, earlier):
    def train(earlier_batches, batches):
        torch.manual_seed(0)
        seen = []
        learner = TorchLearner(
            torch.nn.Linear(1, 1), LOADERS[loader](), lambda rows: seen.append(rows.tolist()), weight=1
        )
        learner.use_training_plan(TrainingPlan(0, 100, earlier_batches=earlier_batches))
        learner.train(batches)
        return seen

    assert train(earlier, 10) == train(0, earlier + 10)[earlier:]
