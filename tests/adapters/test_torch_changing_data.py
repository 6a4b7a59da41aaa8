"""PyTorch datasets that grow or shrink during training, with and without a privacy budget."""

import json
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, SubsetRandomSampler, WeightedRandomSampler

from swarmp2p import ConfigError, PrivacyBudget, TorchLearner
from swarmp2p.adapters import torch_dp
from swarmp2p.ml.privacy.secure_rng import SecureRng
from swarmp2p.peer.learner import PartialTrainingResult

WORKERS: dict[str, Any] = {"num_workers": 1, "persistent_workers": True, "multiprocessing_context": "fork"}


@pytest.fixture(autouse=True)
def fixed_randomness(monkeypatch: pytest.MonkeyPatch) -> None:
    torch.manual_seed(0)
    monkeypatch.setattr(torch_dp, "SecureRng", lambda: SecureRng(bytes(32)))


class Member:
    """A learner that records the rows of its batches. Each row is a number."""

    def __init__(self, batches: Iterable[Any], **options: Any) -> None:
        self.model = model = torch.nn.Linear(1, 1)
        self._drawn = drawn = list[int]()
        optimizer = torch.optim.SGD(model.parameters(), lr=1.0)

        # A reference to `self` would leave the loader's workers to the garbage collector, which takes seconds.
        def step(rows: torch.Tensor) -> None:
            drawn.extend(rows.tolist())
            optimizer.zero_grad()
            model(torch.zeros(len(rows), 1)).mean().backward()  # Each row's gradient is 1, for the bias only.
            optimizer.step()

        self.learner = TorchLearner(model, batches, step, optimizer=optimizer, **options)

    def draw(self, batches: int) -> list[int]:
        self._drawn.clear()
        self.learner.train(batches)
        return sorted(self._drawn)


@pytest.mark.parametrize("options", [{}, WORKERS])
def test_an_unshuffled_dataset_that_keeps_shrinking_is_trained_to_its_end(options: dict[str, Any]) -> None:
    rows = [*range(30)]
    member = Member(DataLoader(rows, 4, **options))
    drawn = []
    for _ in range(4):
        drawn.append(member.draw(2))
        rows.pop()
    assert drawn == [[*range(8)], [*range(8, 16)], [*range(16, 24)], [*range(8)]]


@pytest.mark.parametrize("size", [12, 60])
@pytest.mark.parametrize("options", [{}, WORKERS])
def test_a_refilled_buffer_is_trained_from_the_next_batch_on(size: int, options: dict[str, Any]) -> None:
    rows = [*range(40)]
    member = Member(DataLoader(rows, 4, shuffle=True, **options))
    member.draw(2)
    rows[:] = range(100, 100 + size)
    assert member.draw(size // 4) == rows
    assert member.learner.weight == size


def test_an_unshuffled_dataset_that_keeps_growing_is_read_to_its_end() -> None:
    rows = [*range(8)]
    member, drawn = Member(DataLoader(rows, 2)), set()
    for _ in range(8):
        drawn.update(member.draw(2))
        rows.append(len(rows))
    assert drawn >= {*range(10)}


def test_a_ring_buffer_of_batches_may_change() -> None:
    batches = deque((torch.tensor([row]) for row in range(3)), maxlen=3)
    member = Member(batches, weight=3)
    member.draw(1)
    batches.extend(torch.tensor([row]) for row in (7, 8, 9))
    assert member.draw(3) == [7, 8, 9]


def test_an_emptied_buffer_pauses_training() -> None:
    rows = [*range(8)]
    member = Member(DataLoader(rows, 4, shuffle=True))
    member.draw(1)
    rows.clear()
    assert member.learner.train(3) == PartialTrainingResult(0)
    assert member.learner.weight == 0
    rows += [20, 21]
    assert member.draw(1) == [20, 21]


@pytest.mark.parametrize("kind", ["weights", "indices"])
def test_a_sampler_with_its_own_list_of_rows_must_be_updated(kind: str, caplog: pytest.LogCaptureFixture) -> None:
    rows = [*range(8)]
    sampler = WeightedRandomSampler([1.0] * 8, 8) if kind == "weights" else SubsetRandomSampler(range(8))
    member = Member(DataLoader(rows, 4, sampler=sampler))
    member.draw(1)
    rows += range(8, 16)
    setattr(sampler, kind, torch.ones(16) if kind == "weights" else range(16))
    assert max(member.draw(8)) > 8
    assert not caplog.records
    rows += range(16, 20)
    member.draw(1)
    assert f"Update the sampler's `{kind}`" in caplog.text
    del rows[4:]
    with pytest.raises(ConfigError, match=rf"from 20 to 4, but its {type(sampler).__name__}"):
        member.draw(1)


@pytest.mark.parametrize(("size", "batch_size"), [(1000, 10), (50, 5)])
@pytest.mark.parametrize("options", [{}, WORKERS])
def test_private_training_follows_the_dataset_within_the_charged_rate(
    size: int, batch_size: int, options: dict[str, Any], tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    rows = [*range(100)]
    budget = PrivacyBudget("readings", epsilon=8, delta=1e-5, noise_multiplier=4.0, folder=tmp_path)
    member = Member(DataLoader(rows, 10, **options), privacy=budget)
    member.draw(3)
    rows[:] = range(5000, 5000 + size)
    drawn = member.draw(100)
    assert 5000 <= drawn[0] < 5000 + 0.02 * size
    assert drawn[-1] >= 5000 + 0.98 * size
    assert len(drawn) / 100 == pytest.approx(batch_size, rel=0.1)
    entries = [json.loads(line) for line in (tmp_path / "readings.jsonl").read_text().splitlines()]
    assert [(entry["rate"], entry["steps"]) for entry in entries] == [(0.1, 3), (0.1, 100)]
    assert not [record for record in caplog.records if record.name.startswith("swarmp2p")]


def test_private_gradients_are_averaged_over_the_current_batch_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(torch.special, "ndtri", torch.zeros_like)  # This removes the noise.
    rows = [*range(100)]
    member = Member(DataLoader(rows, 20), privacy=PrivacyBudget(None, 8, noise_multiplier=4.0, max_grad_norm=2.0))
    del rows[50:]
    before = member.model.bias.item()
    count = len(member.draw(5))
    assert before - member.model.bias.item() == pytest.approx(count / 10)


def test_outgrowing_the_default_delta_causes_one_warning(caplog: pytest.LogCaptureFixture) -> None:
    rows = [*range(100)]
    member = Member(DataLoader(rows, 10), privacy=PrivacyBudget(None, 8, noise_multiplier=4.0))
    rows += range(800)
    member.draw(1)
    assert "delta" not in caplog.text
    rows += range(200)
    member.draw(2)
    assert caplog.text.count("1100 examples") == 1


def test_the_private_loader_of_a_training_loop_follows_a_change_within_an_epoch() -> None:
    rows = [*range(100)]
    loader, _ = torch_dp.make_poisson_loader(DataLoader(rows, 10), SecureRng(bytes(32)))
    epoch = iter(loader)
    next(epoch)
    rows[:] = range(500, 590)
    rest = [*epoch]
    assert len(rest) == len(loader) == 9
    assert torch.cat(rest).min() >= 500


def test_private_training_needs_a_first_example() -> None:
    empty: Any = []
    with pytest.raises(ConfigError, match="dataset is empty"):
        Member(DataLoader(empty, 10), privacy=PrivacyBudget(None, 8, noise_multiplier=4.0))
