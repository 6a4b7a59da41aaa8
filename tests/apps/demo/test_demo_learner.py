"""The demo's NumPy and PyTorch learners."""

import numpy as np
import pytest
import torch

from swarmp2p.apps.demo.data import DigitImageDataset, part_of, split, split_off_validation
from swarmp2p.apps.demo.learner import BATCH_SIZE, DigitsLearner, MemberLearner, first_weights
from swarmp2p.apps.demo.torch_learner import TorchLearner

pytestmark = pytest.mark.integration

DATA, HELD_OUT = split(1)


@pytest.fixture(params=[DigitsLearner, TorchLearner])
def kind(request: pytest.FixtureRequest) -> type[DigitsLearner]:
    learner: type[DigitsLearner] = request.param
    return learner


def learner(kind: type[DigitsLearner] = DigitsLearner, peer: int = 0, hidden: int = 8) -> DigitsLearner:
    return kind(part_of(DATA, peer, 4), HELD_OUT, hidden, 1, peer)


def test_seed_determines_the_initial_model() -> None:
    first, again, other = first_weights(8, 5), first_weights(8, 5), first_weights(8, 6)
    for name in first:
        np.testing.assert_array_equal(first[name], again[name])
        assert not np.array_equal(first[name], other[name])


def test_training_is_bit_identical_for_any_interval_length(kind: type[DigitsLearner]) -> None:
    one, other = learner(kind), learner(kind)
    one.train(2 * one.epoch)
    for _ in range(2 * one.epoch):
        other.train(1)
    for name, value in one.get_weights().items():
        np.testing.assert_array_equal(value, other.get_weights()[name])


def test_numpy_learner_matches_the_torch_learner() -> None:
    ours, theirs = learner(), learner(TorchLearner)
    for one in (ours, theirs):
        one.train(5 * one.epoch)
    for name, value in theirs.get_weights().items():
        found = ours.get_weights()[name]
        assert found.dtype == np.float32
        np.testing.assert_allclose(found, value.numpy(), atol=1e-5)
    assert ours.evaluate() == theirs.evaluate() > 0.2


def test_a_wide_network_learns_too() -> None:
    wide = learner(hidden=65536)
    wide.train(wide.epoch)
    assert wide.evaluate() > 0.2
    assert {value.dtype for value in wide.get_weights().values()} == {np.dtype(np.float32)}


def test_an_epoch_sees_every_image_once() -> None:
    one = learner()
    assert one.epoch == -(-one.weight // BATCH_SIZE)
    batches: list[DigitImageDataset] = [next(one._batches) for _ in range(one.epoch)]
    seen = sorted(image.tobytes() for batch in batches for image in batch.images)
    assert seen == sorted(image.tobytes() for image in part_of(DATA, 0, 4).images)


def test_set_weights_replaces_the_evaluated_model(kind: type[DigitsLearner]) -> None:
    one, other = learner(kind, 0), learner(kind, 1)
    other.train(3)
    one.set_weights(other.get_weights())
    assert one.evaluate() == other.evaluate()


def test_held_out_images_have_no_influence_on_the_swarms_metric(kind: type[DigitsLearner]) -> None:
    training, validation = split_off_validation(part_of(DATA, 0, 4))
    assert len(training.labels) + len(validation.labels) == len(part_of(DATA, 0, 4).labels)
    assert not {image.tobytes() for image in training.images} & {image.tobytes() for image in validation.images}
    results = []
    for held_out in (HELD_OUT, validation):
        member = MemberLearner(inner := kind(training, held_out, 8, 1, 0), validation)
        inner.train(20)
        results.append(member.evaluate())
    assert results[0]["accuracy"] < results[1]["accuracy"]
    assert results[0]["loss"] == results[1]["loss"] < np.log(10) / 2


def test_weight_names_and_shapes_match_torch() -> None:
    model = torch.nn.Sequential(torch.nn.Linear(64, 8), torch.nn.ReLU(), torch.nn.Linear(8, 10))
    assert {name: tuple(value.shape) for name, value in model.state_dict().items()} == {
        name: value.shape for name, value in first_weights(8, 0).items()
    }
