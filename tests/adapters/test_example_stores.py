"""Buffers that store single examples under any name, and aggregates that look similar."""

import pytest
import torch
from torch.nn.functional import one_hot

from swarmp2p import LearnerFailed, TorchLearner

BATCH, WIDTH = 16, 20


def ring(model, z, step):
    model.kept[step * BATCH % 128 :][:BATCH] = z


def ring_of_columns(model, z, step):
    model.kept.data[:, step * BATCH % 128 :][:, :BATCH] = z.T


def late_ring(model, z, step):
    if step >= 10:
        ring(model, z, step)


def shift(model, z, step):
    model.kept = torch.cat([z, model.kept])[:128]


def append(model, z, step):
    model.kept = torch.cat([model.kept, z])[-128:]


def momentum_bank(model, z, step):
    order = torch.randperm(120, generator=torch.Generator().manual_seed(step // 7))
    rows = order[step % 7 * BATCH :][:BATCH]
    model.kept[rows] = model.kept[rows].lerp(z, 0.5)


def reservoir(model, z, step):
    rows = torch.arange(BATCH) + step * BATCH if step < 8 else torch.randint(128, (3,))
    model.kept[rows] = z[: len(rows), :, None].expand(-1, -1, 3)


def prototypes(model, z, step):
    labels = torch.randint(len(model.kept), (BATCH,))
    model.kept[labels] = model.kept[labels].lerp(z, 0.1)


def own_prototypes(model, z, step):
    model.kept[:5] = model.kept[:5].lerp(z[:5], 0.1)


def codebook(model, z, step):
    model.kept.lerp_(one_hot(torch.randint(128, (BATCH,)), 128).float().T @ z, 0.01)


def counts(model, z, step):
    model.kept += torch.randint(128, (BATCH,)).bincount(minlength=128)


def losses(model, z, step):
    model.kept[step] = z.mean()


def shifted_losses(model, z, step):
    model.kept = torch.cat([z.mean()[None], model.kept[:-1]])


def pruned_rows(model, z, step):
    model.kept[step] = 0


def task_prototypes(model, z, step):
    if step % 20 == 5:
        model.kept[step // 20 * BATCH :][:BATCH] = z


def train(write, shape, interval, fill=torch.randn, **options):
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    model.register_buffer("kept", fill(shape))
    steps = iter(range(interval))
    learner = TorchLearner(
        model, [0], lambda _: write(model, torch.randn(BATCH, WIDTH), next(steps)), weight=120, **options
    )
    learner.set_weights(learner.get_weights())
    learner.train(interval)
    return learner.get_weights()


@pytest.mark.parametrize("fill", [torch.randn, torch.zeros])
@pytest.mark.parametrize("interval", [1, 3, 70])
@pytest.mark.parametrize(
    ("write", "shape"),
    [
        (ring, (128, WIDTH)),
        (ring_of_columns, (WIDTH, 128)),
        (shift, (128, WIDTH)),
        (append, (128, WIDTH)),
        (momentum_bank, (120, WIDTH)),
        (reservoir, (128, WIDTH, 3)),
    ],
)
def test_a_store_is_refused_before_the_first_update(write, shape, interval, fill):
    with pytest.raises(LearnerFailed, match=r'Training fills kept.*share=\["!kept"\]'):
        train(write, shape, interval, fill)


def test_a_store_that_starts_after_a_warm_up_is_refused():
    with pytest.raises(LearnerFailed, match="Training fills kept"):
        train(late_ring, (128, WIDTH), 30)


@pytest.mark.parametrize("fill", [torch.randn, torch.zeros])
@pytest.mark.parametrize("interval", [10, 70])
@pytest.mark.parametrize(
    ("write", "shape"),
    [
        (prototypes, (16, WIDTH)),
        (prototypes, (100, WIDTH)),
        (prototypes, (1000, WIDTH)),
        (own_prototypes, (100, WIDTH)),
        (task_prototypes, (128, WIDTH)),
        (codebook, (128, WIDTH)),
        (counts, (128,)),
        (losses, (128,)),
        (shifted_losses, (128,)),
        (pruned_rows, (128, WIDTH)),
    ],
)
def test_an_aggregate_is_shared(write, shape, interval, fill):
    assert "kept" in train(write, shape, interval, fill)


def test_both_hints_settle_the_refusal():
    assert "kept" not in train(ring, (128, WIDTH), 3, share=["!kept"])
    assert "kept" in train(ring, (128, WIDTH), 3, share=["*", "kept"])
