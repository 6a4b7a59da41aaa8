"""A member reads its model's tensors in place, and keeps no copy of them."""

import threading
import weakref
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest
import torch

from swarmp2p import TorchLearner
from swarmp2p.adapters.loop_learner import TrainingThreadProxyLearner
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.torch_weights import TorchModel
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.testing.memory_swarm import run_all
from tests.quick_swarm import open_quick_swarm


def numpy_learner(kind=NumpyLearner):
    return kind({"w": np.zeros(4, np.float32)}, lambda weights: weights.update(w=weights["w"] + 1))


def torch_learner(change):
    model = torch.nn.Linear(2, 2, bias=False)
    torch.nn.init.zeros_(model.weight)
    return TorchLearner(
        model, [change], lambda value: model.weight.data.add_(value), weight=1, classes=["no", "yes"], method="fedavg"
    )


@pytest.mark.parametrize("options", [{}, {"codec": "int8"}], ids=str)
async def test_a_swarm_never_asks_torch_learners_for_copies(options, monkeypatch):
    def refuse(self):
        raise AssertionError("The weights were copied.")

    monkeypatch.setattr(TorchModel, "get_weights", refuse)
    learners = {"ann": torch_learner(1), "bob": torch_learner(3)}
    async with open_quick_swarm(learners["ann"], [*learners], rounds=2, **options) as swarm:
        await run_all(swarm, learners)
    for learner in learners.values():
        assert learner.model.weight.detach().numpy() == pytest.approx(4, abs=0.05)


async def test_an_overridden_get_weights_is_shared_and_its_result_is_released():
    class Doubling(NumpyLearner):
        copy = None

        def get_weights(self):
            doubled = 2 * super().get_weights()["w"]
            self.copy = weakref.ref(doubled)
            return {"w": doubled}

        def train(self, interval):
            assert self.copy() is None
            super().train(interval)

    learners = {"ann": numpy_learner(Doubling), "bob": numpy_learner(Doubling)}
    async with open_quick_swarm(learners["ann"], [*learners], rounds=2) as swarm:
        await run_all(swarm, learners)
    assert learners["bob"].weights["w"].tolist() == [6] * 4


def test_a_wrapped_or_replaced_get_weights_is_not_bypassed():
    class Wrapper:
        def __getattr__(self, name):
            return getattr(learner, name)

        def get_weights(self):
            return {"w": "wrapped"}

    learner = numpy_learner()
    assert LearnerCapabilities(learner).read_weights(dict)["w"] is learner.weights["w"]
    assert LearnerCapabilities(Wrapper()).read_weights(dict) == {"w": "wrapped"}
    learner.get_weights = lambda: {"w": "replaced"}
    assert LearnerCapabilities(learner).read_weights(dict) == {"w": "replaced"}


def test_weights_in_place_have_the_same_description():
    learner = torch_learner(1)
    assert LearnerCapabilities(learner).read_weights(lambda weights: weights.metadata) == learner.get_weights().metadata


def test_a_callbacks_model_is_read_in_place_while_its_training_thread_cannot_train():
    def locate(weights):
        return weights["weight"].data_ptr(), threading.get_ident()

    model = torch.nn.Linear(2, 2)
    proxy = TrainingThreadProxyLearner(TorchModel(model), None, {})
    read_weights = LearnerCapabilities(proxy).read_weights
    with ThreadPoolExecutor(1) as peer:
        with proxy.serving_starting_weights(evaluates=False):
            assert peer.submit(read_weights, locate).result()[0] == model.weight.data_ptr()
        reading = peer.submit(read_weights, locate)
        proxy.serve_one_request(None, None)
    assert reading.result() == (model.weight.data_ptr(), threading.get_ident())


async def test_the_learner_is_not_blamed_for_a_file_error_while_it_is_read_in_place(tmp_path):
    class InPlace:
        def get_weights(self):
            raise AssertionError

        def read_weights_in_place(self, read):
            return read(tmp_path / "missing")

    # `call` passes its learner to the function, so no frame of this test is in the traceback.
    with pytest.raises(FileNotFoundError):
        await LearnerThread(read_schema).call(LearnerCapabilities(InPlace()).read_weights)
