"""PyTorch tensors and datasets are accepted in place of numbers and arrays."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, Subset, TensorDataset

from swarmp2p import simulate
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.options import PeerOptions
from swarmp2p.simulation.data import get_labels, sample_count, select_rows
from tests.simulation.simulate_support import Average

ROWS = np.array([0, 2])


def test_scalar_tensors_are_accepted_as_integer_options() -> None:
    learner = SimpleNamespace(train=print, evaluate=print, get_weights=print, set_weights=print)
    for ten in (torch.tensor(10), torch.tensor(10.0)):
        options = PeerOptions(learner=learner, weight=ten, sync_interval=ten)
        assert [(type(number), number) for number in (options.weight, options.sync_interval)] == [(int, 10)] * 2
    for name in ("weight", "sync_interval"):
        with pytest.raises(ConfigError, match=f"Invalid value for `{name}`"):
            PeerOptions(learner=learner, **{"weight": 1, name: torch.ones(2)})


def test_tensor_rows_can_be_counted_and_selected() -> None:
    data = torch.arange(3)
    assert sample_count(data) == 3
    assert torch.equal(select_rows(data, ROWS), torch.tensor([0, 2]))


def test_a_dataset_is_not_copied() -> None:
    data = TensorDataset(torch.arange(3), torch.tensor([5, 6, 7]))
    part = select_rows(data, ROWS)
    assert isinstance(part, Subset)
    assert part[1] == (2, 7)
    assert get_labels(data).tolist() == [5, 6, 7]


def test_simulate_rejects_a_data_loader_as_data() -> None:
    with pytest.raises(ConfigError, match="Expected a dataset for `data`, but got a DataLoader"):
        simulate(Average, DataLoader(TensorDataset(torch.zeros(100))), rounds=1)
