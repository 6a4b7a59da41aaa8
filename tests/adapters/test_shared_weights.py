"""Weights that members share behind their learners' backs are noticed, and weights that only look alike are not."""

import copy
import weakref
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file, save_file

from swarmp2p import AutoLearner, ConfigError, LearnerFailed, SwarmWaiting, TorchLearner, simulate
from swarmp2p.adapters.numpy import NumpyLearner, SwarmCallback
from swarmp2p.adapters.training_loop import LoopModel, TrainingLoop
from swarmp2p.peer.training.shared_weights import WATCHED_TRAININGS, WeightWatch, checksum_learner
from swarmp2p.peer.training.weight_holders import find_weight_holders
from swarmp2p.testing.local_swarm import local_swarm
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.long_runs import long_cases
from tests.peer.guest_support import real_peers


class Descent(LoopModel):
    """Moves the arrays of a dict toward a target, and replaces them instead of writing into them."""

    weight = 1

    def __init__(self, model, target):
        self.model, self.target, self.reads = model, target, 0

    def train(self, interval):
        self.model["w"] = self.model["w"] + np.float32(0.1) * (self.target - self.model["w"])

    def evaluate(self):
        return None

    def get_weights(self):
        self.reads += 1
        return {name: value.copy() for name, value in self.model.items()}

    def set_weights(self, weights):
        self.model.update(weights)


class FileDescent(Descent):
    def get_weights(self):
        save_file(self.model, self.file)
        return self.file

    def set_weights(self, weights):
        self.model.update(load_file(weights))


class Wrapper:
    def __init__(self, inner):
        self.inner = inner

    def __getattr__(self, name):
        return getattr(self.inner, name)


def build_arrays():
    return {"w": np.ones(3, np.float32), "constant": np.arange(3, dtype=np.float32)}


def build_layer():
    torch.manual_seed(0)
    return torch.nn.Linear(3, 3)


def make_file_learner(model, target, folder):
    learner = FileDescent(model, target)
    learner.file = folder / f"{id(learner)}.safetensors"
    return learner


def make_numpy_learner(model, target, _):
    def step(weights):
        weights["w"] += 0.1 * (target - weights["w"])

    return NumpyLearner(dict(model), step)


def make_torch_learner(layer, target, _):
    model = torch.nn.Sequential(layer, build_layer())
    optimizer = torch.optim.SGD(model.parameters(), 0.01)

    def step(x):
        optimizer.zero_grad()
        (model(x) - target).square().mean().backward()
        optimizer.step()

    return TorchLearner(model, [torch.eye(3)], step, weight=1)


KINDS = {
    "custom": (build_arrays, lambda model, target, _: Descent(model, target)),
    "custom with files": (build_arrays, make_file_learner),
    "custom with auto": (build_arrays, lambda model, target, _: AutoLearner(Descent(model, target))),
    "custom in a wrapper": (build_arrays, lambda model, target, _: Wrapper(Descent(model, target))),
    "shallow copy of a dict": (build_arrays, make_numpy_learner),
    "common layer": (build_layer, make_torch_learner),
}


SETTINGS = [{"rounds": 1}, *long_cases([{"rounds": 3}, {"rounds": 3, "apply": "elastic"}])]


@pytest.mark.parametrize("settings", SETTINGS, ids=str)
@pytest.mark.parametrize("targets", [(2, 3, 4), (2, 2, 2)], ids=["own data", "equal data"])
@pytest.mark.parametrize("kind", KINDS)
def test_peers_with_shared_weights_fail_unless_the_result_is_right(kind, targets, settings, tmp_path):
    build_model, make_learner = KINDS[kind]

    def run(second_model):
        first_model = build_model()
        models = first_model, second_model(first_model), build_model()
        learners = [make_learner(model, target, tmp_path) for model, target in zip(models, targets, strict=True)]
        run_memory_swarm(dict(zip("abc", learners, strict=True)), sync_interval=1, **settings)
        return checksum_learner(learners[-1])

    expected = run(copy.deepcopy)
    try:
        result = run(lambda model: model)
    except LearnerFailed as error:
        result = str(error)
    assert "same weights in memory" in result or (result == expected and len(set(targets)) == 1)


@pytest.mark.parametrize("apply", ["replace", "elastic"])
def test_peers_may_share_constants_although_merges_round_them(apply):
    initial = np.random.default_rng(0).normal(size=500).astype(np.float32)
    constant, frozen = initial.copy(), build_layer().requires_grad_(False)
    for learners in (
        [make_numpy_learner(build_arrays() | {"constant": constant}, target, None) for target in (2, 3, 4)],
        [make_torch_learner(frozen, target, None) for target in (2, 3, 4)],
    ):
        for learner, weight in zip(learners, (13, 70, 111), strict=True):
            learner.weight = weight
        assert run_memory_swarm(dict(zip("abc", learners, strict=True)), rounds=3, apply=apply).rounds == 3
    assert not np.array_equal(constant, initial)


def test_peers_cannot_share_the_running_statistics_of_a_frozen_layer():
    layer = torch.nn.BatchNorm1d(3).requires_grad_(False)
    learners = {
        name: TorchLearner(model := torch.nn.Sequential(layer, build_layer()), [torch.eye(3) * scale], model, weight=1)
        for name, scale in (("north", 2), ("south", 5))
    }
    with pytest.raises(LearnerFailed, match="running_mean"):
        run_memory_swarm(learners, rounds=2, sync_interval=1)


def test_learners_that_share_only_data_are_read_as_often_as_without_it():
    def count_reads(make_target):
        learners = {name: Descent(build_arrays(), make_target()) for name in "ab"}
        run_memory_swarm(learners, rounds=2)
        return [learner.reads for learner in learners.values()]

    target = np.full(3, 2, np.float32)
    assert count_reads(lambda: target) == count_reads(lambda: 2)


MODEL = build_arrays()


class Global:
    def get_weights(self):
        return read_global_model()


def read_global_model():
    return MODEL


class Slotted:
    __slots__ = ("_model",)

    def __init__(self, model):
        self._model = model

    @property
    def model(self):
        return self._model

    def get_weights(self):
        return self.model


class Module(torch.nn.Module):
    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def get_weights(self):
        return {"w": self.layer.weight}


def enclose(model):
    class Enclosing:
        def get_weights(self):
            return {name: model[name] for name in ("w",)}

    return Enclosing()


@pytest.mark.parametrize(
    ("build_model", "wrap"),
    [
        *[
            (build, partial(make, target=2, _=None))
            for build, make in (KINDS["common layer"], KINDS["shallow copy of a dict"])
        ],
        (build_arrays, Slotted),
        (build_arrays, enclose),
        (build_arrays, lambda model: Descent({"w": model["w"][:]}, 2)),
        (build_layer, Module),
        (lambda: torch.ones(3), lambda tensor: Descent({"w": torch.nn.Parameter(tensor)}, 2)),
    ],
)
def test_the_search_finds_a_common_model_and_no_other(build_model, wrap):
    model = build_model()
    learners = [wrap(model), wrap(model), wrap(build_model())]
    first, second, separate = map(find_weight_holders, learners)
    assert first & second
    assert not first & separate


def test_the_search_runs_no_code_of_the_objects_that_it_meets():
    assert not find_weight_holders(Slotted(weakref.proxy(Global())))


def test_the_search_finds_a_global_variable_whose_value_was_replaced(monkeypatch):
    first = find_weight_holders(Global())
    monkeypatch.setitem(globals(), "MODEL", build_arrays())
    assert first & find_weight_holders(Global())


def test_two_wrappers_cannot_share_a_learner():
    learner = Descent(build_arrays(), 2)
    with pytest.raises(ConfigError, match="same Descent object"):
        run_memory_swarm({"north": AutoLearner(learner), "south": AutoLearner(learner)}, rounds=1)


@pytest.fixture
def watch_all():
    def watch(*learners):
        watches = [WeightWatch(learner) for learner in learners]
        for index, each in enumerate(watches):
            stack.enter_context(each.compared_with(watches[:index]))
        return watches

    with ExitStack() as stack:
        yield watch


def call(watch, train=None):
    with watch.observe_call():
        if train is not None:
            watch.note_training()
            train()


def test_a_program_may_edit_all_models_between_calls(watch_all):
    learners = [Descent(dict(MODEL), 2) for _ in range(2)]
    watches = watch_all(*learners)
    for value in range(3):
        for learner in learners:
            learner.model["w"] = np.full(3, value, np.float32)
        for learner, watch in zip(learners, watches, strict=True):
            call(watch, lambda learner=learner: learner.train(1))
    assert learners[0].model["w"].tolist() == learners[1].model["w"].tolist() == [2, 2, 2]


def test_sharing_is_noticed_while_the_other_call_is_still_running(watch_all):
    model = build_arrays()
    north, south = watch_all(learner := Descent(model, 2), Descent(model, 3))
    call(south)

    def train_and_let_south_call():
        learner.train(1)
        call(south)

    with pytest.raises(LearnerFailed, match="the tensor 'w'"):
        call(north, train_and_let_south_call)
    with pytest.raises(LearnerFailed):
        call(north)


def test_the_watch_ends_and_begins_again_for_a_late_member(watch_all):
    model = build_arrays()
    early, late = Descent(model, 2), Descent(model, 3)
    early_watch, late_watch = watch_all(early, late)
    for _ in range(3 * WATCHED_TRAININGS):
        call(early_watch, lambda: early.train(1))
    assert early.reads == 2 * WATCHED_TRAININGS
    call(late_watch, lambda: late.train(1))
    call(early_watch, lambda: early.train(1))
    with pytest.raises(LearnerFailed):
        call(late_watch)


def test_a_constant_that_a_rival_loads_during_training_is_not_trained(watch_all):
    model = build_arrays()
    north, south, west = watch_all(*(Descent(model, 2) for _ in range(3)))

    def load_at_south():
        with south.observe_call(), south.observe_load():
            model["constant"] += 1e-6

    call(west)
    call(north, load_at_south)
    call(west)
    assert west._shared_names == {"constant"}


def test_a_peer_that_is_alone_in_its_process_is_not_watched(watch_all):
    learner = Descent(build_arrays(), 2)
    call(*watch_all(learner), lambda: learner.train(1))
    assert learner.reads == 0


@pytest.mark.parametrize("kind", ["custom", "custom with files", "custom with auto"])
@pytest.mark.parametrize("options", [{}, {"overlap": True}])
def test_a_simulation_warns_once_if_custom_learners_share_a_model(kind, options, tmp_path, caplog):
    build_model, make_learner = KINDS[kind]

    def count_warnings(model_of, target_of):
        caplog.clear()
        simulate(lambda member: make_learner(model_of(), target_of(member), tmp_path), members=3, rounds=3, **options)
        return sum("train the same model object" in message for message in caplog.messages)

    common = build_model()
    assert count_warnings(lambda: common, lambda member: 2 + member) == 1
    assert count_warnings(build_model, lambda member: 2 + member) == 0
    assert count_warnings(build_model, lambda member: 2) == 0


@pytest.mark.integration
def test_a_simulation_warns_of_a_model_that_is_shared_in_a_worker(monkeypatch, caplog):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "0")
    common = build_arrays()
    simulate(lambda member: Descent(common, 2 + member), members=2, rounds=1, gpus=[0])
    assert "train the same model object" in caplog.text


@real_peers
@pytest.mark.integration
@pytest.mark.parametrize(
    "open_loop",
    [SwarmCallback, lambda manifest, model, **options: TrainingLoop(manifest, Descent(model, 0), **options)],
    ids=["built-in", "custom"],
)
def test_callbacks_cannot_share_a_model(open_loop, tmp_path, chain_url):
    model, errors = build_arrays(), []

    def train(name, target):
        loop = open_loop(swarm.manifest, model, weight=1, **swarm.options(name))
        loop._learner.shutdown_requested = lambda: bool(errors)
        try:
            with suppress(SwarmWaiting), loop:
                while not loop.stopped:
                    Descent(model, target).train(1)
                    loop.on_batch_end()
        except LearnerFailed as error:
            errors.append(error)

    names = ["north", "south"]
    with (
        local_swarm(build_arrays(), names, rounds=4, sync_interval=1, folder=tmp_path, rpc=chain_url) as swarm,
        ThreadPoolExecutor(2) as pool,
    ):
        list(pool.map(train, names, (2, 3)))
    assert "same weights in memory" in str(errors[0])
