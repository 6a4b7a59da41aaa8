"""The measurements of `python -m benchmarks.learning.privacy`, validated on synthetic data."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.nn import Linear, Sequential

from benchmarks.learning.privacy import __main__ as program
from benchmarks.learning.privacy.gradients import as_rows, per_sample_gradients
from benchmarks.learning.privacy.images import Interval, measure
from benchmarks.learning.privacy.membership import exposure, membership_scores
from benchmarks.learning.privacy.noise import NoisyNetwork, highest_auc, noise_for
from benchmarks.learning.privacy.tasks import TASKS
from examples.network import ClassifierLearner
from swarmp2p.core.errors import ConfigError

pytestmark = pytest.mark.integration

FEATURES = 40


def random_data(records: int, seed: int = 0) -> tuple[torch.Tensor, torch.Tensor]:
    """Return random features with unrelated labels, which a model can only memorize."""
    rng = np.random.default_rng(seed)
    x, y = rng.normal(size=(records, FEATURES)), rng.integers(0, 2, records)
    return torch.tensor(x, dtype=torch.float32), torch.from_numpy(y)


def learns_by_heart(x: torch.Tensor, y: torch.Tensor) -> ClassifierLearner:
    return ClassifierLearner(Sequential(Linear(FEATURES, 2)), x, y, rate=0.1, batch_size=10)


def learns_nothing(x: torch.Tensor, y: torch.Tensor) -> ClassifierLearner:
    """Return a learner whose updates do not depend on the given data."""
    return ClassifierLearner(Sequential(Linear(FEATURES, 2)), *random_data(len(y), seed=7), rate=0.1, batch_size=10)


def test_membership_inference_succeeds_on_a_memorizing_learner() -> None:
    found = exposure(learns_by_heart, random_data(240), members=4, rounds=2, sync_interval=6, runs=3)
    assert np.mean(found.update) > 0.7
    assert np.mean(found.update) > np.mean(found.merged) > 0.55


def test_membership_inference_fails_if_updates_ignore_the_data() -> None:
    found = exposure(learns_nothing, random_data(400), members=4, rounds=2, sync_interval=6, runs=6)
    assert np.mean(found.update) == pytest.approx(0.5, abs=0.05)
    assert np.mean(found.merged) == pytest.approx(0.5, abs=0.05)


def test_noise_defeats_membership_inference() -> None:
    def noisy(x: torch.Tensor, y: torch.Tensor) -> NoisyNetwork:
        return NoisyNetwork(Sequential(Linear(FEATURES, 2)), x, y, rate=0.1, batch_size=10, noise=30)

    found = exposure(noisy, random_data(400), members=4, rounds=2, sync_interval=6, runs=6)
    assert np.mean(found.update) == pytest.approx(0.5, abs=0.05)


def test_suspicion_is_highest_for_records_in_the_gradient_sum() -> None:
    sample_gradients = torch.randn((20, 50), generator=torch.Generator().manual_seed(0))
    found = membership_scores(sample_gradients, -0.1 * sample_gradients[:5].sum(0))
    assert found[:5].min() > found[5:].max()


def test_exposure_rejects_unsupported_inputs() -> None:
    with pytest.raises(ConfigError, match="Give 2 or more"):
        exposure(learns_by_heart, random_data(40), rounds=1)
    with pytest.raises(ConfigError, match="fewer than 4 records"):
        exposure(learns_by_heart, random_data(30), members=10)
    with pytest.raises(ConfigError, match="not a pair"):
        exposure(learns_by_heart, random_data(40)[0])  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="Use a TorchLearner"):
        exposure(lambda x, y: SimpleNamespace(train=print), random_data(40), members=2)


def test_image_is_reconstructed_from_a_single_step() -> None:
    found = measure(Interval(1), range(3))
    assert found.update > 0.999
    assert found.strangers[0] < 0.8
    assert found.strangers[1] < found.total < found.update


def test_longer_interval_makes_reconstruction_worse() -> None:
    found = measure(Interval(16, batch_size=16), range(3))
    assert found.update < 0.95


def test_gradients_of_each_record_add_up_to_the_batch() -> None:
    x, y = random_data(6)
    model = Sequential(Linear(FEATURES, 3), torch.nn.ReLU(), Linear(3, 2))
    torch.nn.functional.cross_entropy(model(x), y, reduction="sum").backward()
    together = torch.cat([weight.grad.flatten() for weight in model.parameters() if weight.grad is not None])
    sample_gradients = as_rows(per_sample_gradients(model, torch.nn.functional.cross_entropy, x, y))
    assert torch.allclose(sample_gradients.sum(0), together, atol=1e-5)
    assert as_rows(per_sample_gradients(model, torch.nn.functional.cross_entropy, x[:0], y[:0])).shape == (
        0,
        together.numel(),
    )


def test_no_record_moves_the_model_further_than_the_clip() -> None:
    x, y = random_data(1)
    model = Sequential(Linear(FEATURES, 2))
    before = torch.cat([weight.detach().flatten().clone() for weight in model.parameters()])
    NoisyNetwork(model, 1000 * x, y, rate=0.5, batch_size=1, noise=0, clip=0.2).train(1)
    moved = torch.cat([weight.detach().flatten() for weight in model.parameters()]) - before
    assert float(moved.norm()) <= 0.5 * 0.2 * 1.001


def test_more_privacy_takes_more_noise() -> None:
    pytest.importorskip("dp_accounting")
    usual = noise_for(3, delta=1e-3, sample_rate=0.1, steps=100)
    assert noise_for(1, delta=1e-3, sample_rate=0.1, steps=100) > usual
    assert noise_for(3, delta=1e-3, sample_rate=0.1, steps=400) > usual
    assert noise_for(3, delta=1e-3, sample_rate=0.5, steps=100) > usual


def test_highest_auc_follows_from_epsilon() -> None:
    assert highest_auc(1e-9) == pytest.approx(0.5)
    assert highest_auc(1) == pytest.approx(0.731, abs=0.001)


def test_command_accepts_a_custom_learner_and_data(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    here = f"{__name__}:"
    monkeypatch.setattr(
        "sys.argv",
        ["privacy", "--learner", f"{here}learns_by_heart", "--data", f"{here}own_data", "--members", "2",
         "--rounds", "2", "--sync-interval", "3", "--runs", "2"],
    )  # fmt: skip
    assert program.main() == 0
    assert capsys.readouterr().out.startswith("one update    merged models\n0.")


def own_data() -> tuple[torch.Tensor, torch.Tensor]:
    return random_data(80)


@pytest.mark.parametrize("name", TASKS)
def test_tasks_have_an_owner_per_row_and_no_missing_values(name: str) -> None:
    x, y, owner = TASKS[name].data()
    assert len(x) == len(y) == len(owner)
    assert 3 <= len({*owner.tolist()}) <= 4
    assert torch.isfinite(x).all()
