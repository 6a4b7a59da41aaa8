"""The method `auto` on sites that have different digits, in simulations, between peers and in each framework."""

import logging
import os
import tracemalloc
from functools import cache, partial
from itertools import cycle
from pathlib import Path

import numpy as np
import pytest
import torch
from safetensors.torch import load_file, save_file
from sklearn.datasets import load_digits
from torch import nn
from torch.nn.functional import cross_entropy
from torch.testing import assert_close
from torch.utils.data import DataLoader, TensorDataset

import swarmp2p
from swarmp2p import BlockingSwarmPeer, PrivacyBudget, TorchLearner, load_weights, simulate
from swarmp2p.common.home import key_of
from swarmp2p.common.ports import free_ports
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.method_tensors import (
    AUTO_TENSORS,
    BUDGET_TENSOR,
    MERGES_TENSOR,
    MOMENTUM_TENSOR,
    RUNNING_MEANS_TENSOR,
    SECOND_MOMENTS_TENSOR,
    without_method_tensors,
)
from swarmp2p.ml.merge.tensors import copy_tensors, read_schema
from swarmp2p.peer.files.saved_models import list_saved_models
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.long_runs import long_cases

os.environ.setdefault("KERAS_BACKEND", "torch")
pytestmark = [
    pytest.mark.filterwarnings("ignore::ResourceWarning"),  # py-libp2p leaves sockets to the garbage collector.
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
    pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning"),  # Keras causes it on torch.
    pytest.mark.filterwarnings(
        "ignore:.*(LeafSpec|does not have many workers|GPU available)"
    ),  # Lightning causes these.
]

ARCHIVE = Path(__file__).parents[2] / "interop/released/auto_method"
X = torch.tensor(load_digits().data / 16, dtype=torch.float32)
Y = torch.tensor(load_digits().target)
TEST, VALIDATION, TRAINING = torch.randperm(len(Y), generator=torch.Generator().manual_seed(0)).tensor_split([450, 720])


def network():
    return nn.Sequential(nn.Linear(64, 48), nn.ReLU(), nn.Linear(48, 10))


def normed():
    return nn.Sequential(nn.Linear(64, 48, bias=False), nn.BatchNorm1d(48), nn.ReLU(), nn.Linear(48, 10))


def make_learner(member, members=4, make=network, method="auto", owners=Y, make_step=None):
    rows, held_out = (part[owners[part] % members == member] for part in (TRAINING, VALIDATION))
    torch.manual_seed(0)
    model = make()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.002, fused=True)

    def step(x, y):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()

    return TorchLearner(
        model,
        [(X[batch], Y[batch]) for batch in rows[torch.randint(len(rows), (200, 32))]],
        make_step(model, optimizer) if make_step else step,
        evaluate=lambda: {"loss": cross_entropy(model(X[held_out]), Y[held_out])},
        weight=len(rows),
        optimizer=optimizer,
        method=method,
    )


def accuracy(weights, make=network):
    model = make().eval()
    model.load_state_dict(weights, strict=True)
    return float((model(X[TEST]).argmax(1) == Y[TEST]).float().mean())


def train(make_learner=make_learner, **options):
    return simulate(make_learner, **{"members": 4, "rounds": 12, "metric": "loss"} | options)


@cache
def undisturbed_accuracy():
    return accuracy(train().best)


def test_sites_with_different_digits_come_within_two_points_of_pooled_training(caplog):
    pooled = make_learner(0, members=1, method="fedavg")
    pooled.train(30 * 20 * 4)
    with caplog.at_level(logging.WARNING):
        assert accuracy(train(rounds=30).best) >= accuracy(pooled.get_weights()) - 0.02
    assert not caplog.records


@pytest.mark.parametrize("codec", ["masked", "int4", *long_cases(["int8", "bf16", "f16"])])
def test_a_codec_keeps_the_accuracy(codec):
    assert accuracy(train(rule=f"weighted_mean;codec={codec}").best) >= undisturbed_accuracy() - 0.02


@pytest.mark.parametrize(
    "options",
    [
        {"rule": "coordinate_median"},
        *long_cases(
            [{"codec": "topk"}, {"rule": "trimmed_mean"}, {"rule": "geometric_median"}, {"rule": "fedavgm"},
             {"rule": "fedadam"}, {"apply": "nesterov"}, {"overlap": True}, {"swarm_size": 2}]
        ),
    ],
    ids=str,
)  # fmt: skip
def test_it_beats_fedavg_with_other_settings(options):
    assert accuracy(train(**options).best) > accuracy(train(method="fedavg", **options).best)


def test_a_schedule_accumulation_and_mixed_precision_keep_the_accuracy():
    def make_step(model, optimizer):
        scaler = torch.amp.GradScaler("cpu")
        schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.004, total_steps=12 * 20)

        def step(x, y):
            optimizer.zero_grad()
            for half in (slice(16), slice(16, None)):
                with torch.autocast("cpu", torch.bfloat16):
                    loss = cross_entropy(model(x[half]), y[half]) / 2
                scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            schedule.step()

        return step

    assert accuracy(train(partial(make_learner, make_step=make_step)).final) >= undisturbed_accuracy() - 0.02


def with_faulty_inputs(factors, member, **options):
    """Create a learner. That of member 0 multiplies its first batches by `factors`."""
    remaining = iter(() if member else factors)

    def make_step(model, optimizer):
        def step(x, y):
            optimizer.zero_grad()
            cross_entropy(model(x * next(remaining, 1)), y).backward()
            optimizer.step()

        return step

    return make_learner(member, make_step=make_step, **options)


def test_one_extreme_batch_does_not_slow_the_swarm():
    assert accuracy(train(partial(with_faulty_inputs, [*[1] * 40, 65535])).best) >= undisturbed_accuracy() - 0.03


@pytest.mark.parametrize("factors", [[1e9], *long_cases([[255], [255] * 240])], ids=["overflow", "once", "always"])
def test_a_site_with_other_units_harms_no_more_than_with_fedavg(factors):
    make = partial(with_faulty_inputs, factors, members=3, owners=torch.arange(len(Y)))
    plain, auto = (accuracy(train(make, members=3, method=method, codec="f16").final) for method in ("fedavg", "auto"))
    assert auto >= plain - 0.01


def test_training_that_changes_nothing_is_still_noticed(caplog):
    train(
        partial(make_learner, make=normed, make_step=lambda model, _: lambda x, y: model(x)), rounds=4, sync_interval=1
    )
    assert "changed no weight" in caplog.text


def test_reloading_an_export_keeps_the_method(caplog):
    learner = make_learner(0)
    learner.set_weights(learner.get_weights())
    learner.set_weights(learner.model.state_dict())  # `make_private` does this.
    learner.train(1)
    assert learner.get_weights()[MERGES_TENSOR] == 1
    assert not caplog.records


@pytest.mark.parametrize("codec", ["plain", "masked"])
def test_peers_end_with_the_model_of_their_simulation(tmp_path, codec):
    make = partial(make_learner, members=3, make=normed)
    learners = {f"site{member}": make(member) for member in range(3)}
    options = {"rounds": 5, "sync_interval": 4, "metric": "loss", "rule": f"weighted_mean;codec={codec}"}
    run_memory_swarm(learners, folder=tmp_path, **options)
    order = sorted(range(3), key=lambda member: key_of(tmp_path / f"site{member}").address)
    expected = simulate(lambda member: make(order[member]), members=3, **options).final
    for name, learner in learners.items():
        assert_close(load_weights(tmp_path / name), expected, rtol=0, atol=0)
        assert_close(learner.model.state_dict(), expected, rtol=0, atol=0)


@pytest.mark.long
def test_an_export_can_start_and_resume_another_swarm(tmp_path):
    save_file(train(rounds=1).best, first := tmp_path / "first.safetensors")
    options = {"members": 1, "rounds": 3, "metric": "loss", "initial_model": first}
    expected = simulate(make_learner, **options).final
    listen = f"127.0.0.1:{free_ports(1)[0]}"
    for _ in range(2):
        with BlockingSwarmPeer.create(
            home=tmp_path / "home", learner=make_learner(0), listen=listen, **options
        ) as peer:
            peer.run()
            assert_close(load_file(peer.export(tmp_path / "out.safetensors", "latest")), expected)
    assert read_stored_model(tmp_path / "home")[MERGES_TENSOR] == 3


def test_a_private_member_sends_no_moments_of_earlier_training():
    def send(scale):
        torch.manual_seed(0)
        model = network()
        optimizer = torch.optim.Adam(model.parameters(), lr=0)

        def step(x, y):
            optimizer.zero_grad()
            cross_entropy(model(x), y).backward()
            optimizer.step()

        step(X * scale, Y)
        optimizer.zero_grad()
        batches = DataLoader(TensorDataset(X * scale, Y), 32)
        budget = PrivacyBudget(None, epsilon=8, noise_multiplier=2)
        learner = TorchLearner(model, batches, step, optimizer=optimizer, method="auto", privacy=budget)
        learner.train(5)
        return learner.get_weights()[SECOND_MOMENTS_TENSOR][0]

    assert send(1e6) == pytest.approx(2 / 32, rel=0.2)  # This is the size of the noise.


def test_a_rollback_forgets_the_sites_statistics_but_an_absence_does_not():
    learner = make_learner(0, make=normed)
    model = learner.get_weights()

    def shift_in_training(merges):
        learner.set_weights(model | {MERGES_TENSOR: torch.tensor([merges])})
        learner.before_training()
        shift = learner.model[1].bias.detach().clone()
        learner.train(3)
        learner.get_weights()
        return shift

    assert not shift_in_training(4).any()
    measured = shift_in_training(5)
    assert measured.any()
    assert_close(shift_in_training(9), measured)
    learner.reset_training_state()
    assert not shift_in_training(2).any()


def test_slow_running_means_keep_up_with_the_momentum():
    def slow():
        return nn.Sequential(nn.Linear(64, 48), nn.BatchNorm1d(48, momentum=0.01), nn.ReLU(), nn.Linear(48, 10))

    def make_site(member):
        def make_step(model, optimizer):
            def step(x, y):
                optimizer.zero_grad()
                cross_entropy(model(x + 2), y).backward()
                optimizer.step()

            return step

        return make_learner(member, 2, slow, owners=torch.arange(len(Y)), make_step=make_step)

    def lag(**options):
        """Return the distance of the last model's running mean from the true one, in standard deviations."""
        (model := slow()).load_state_dict(train(make_site, members=2, rounds=20, **options).final)
        inputs = model[0](X[TRAINING] + 2).detach()
        return float(((model[1].running_mean - inputs.mean(0)) / inputs.std(0)).abs().mean())

    earlier_recipe = make_site(0).get_weights()
    del earlier_recipe[RUNNING_MEANS_TENSOR]
    assert lag() < lag(initial_model=dict(earlier_recipe)) / 2


def continue_from(model, rounds):
    return train(
        partial(make_learner, members=2, make=normed), members=2, rounds=rounds, sync_interval=3, initial_model=model
    ).final


@pytest.mark.parametrize("version", [2, 3])
def test_training_continues_from_the_archived_model(version):
    final = continue_from(ARCHIVE / f"{version}.safetensors", 12)
    assert_close(final, load_file(ARCHIVE / f"{version}-continued.safetensors"), rtol=0, atol=1e-3)


def test_a_new_swarm_takes_only_the_weights_of_a_model_of_version_1(tmp_path):
    stored = ARCHIVE / "1.safetensors"
    copy_tensors(stored, export := tmp_path / "export.safetensors", without_method_tensors(read_schema(stored)))
    assert_close(continue_from(stored, 3), continue_from(export, 3), rtol=0, atol=0)


def test_a_founder_without_a_learner_founds_the_current_version(tmp_path):
    options = {"members": 2, "rounds": 2, "metric": "loss", "listen": "127.0.0.1:0"}
    with BlockingSwarmPeer.create(home=tmp_path, learner=None, initial_model=ARCHIVE / "1.safetensors", **options):
        schema = read_schema(tmp_path / "first_model.safetensors")
    assert non_trainable_tensor_names(schema) == {
        *non_trainable_tensor_names(read_schema(ARCHIVE / "1.safetensors")),
        BUDGET_TENSOR,
    }


class RenamedAdam(torch.optim.Optimizer):
    """An optimizer that names its state as those of bitsandbytes do."""

    def __init__(self, parameters, lr):
        super().__init__(parameters, {"lr": lr, "betas": (0.9, 0.999)})

    @torch.no_grad()
    def step(self):
        for weight in self.param_groups[0]["params"]:
            squares = self.state[weight].setdefault("state2", torch.ones_like(weight)).lerp_(weight.grad**2, 0.001)
            weight -= self.defaults["lr"] * weight.grad / squares.sqrt()


@pytest.mark.parametrize(
    ("make_optimizer", "shares_moments"),
    [
        (RenamedAdam, False),
        (torch.optim.RMSprop, False),
        (torch.optim.Adafactor, False),
        (torch.optim.NAdam, True),
        (partial(torch.optim.SGD, momentum=0.9), False),
        (torch.optim.SGD, False),
    ],
)
def test_any_optimizer_gets_the_parts_that_apply_to_it(caplog, make_optimizer, shares_moments):
    model = network()
    optimizer = make_optimizer(model.parameters(), lr=0.001)

    def step(x, y):
        optimizer.zero_grad()
        cross_entropy(model(x), y).backward()
        optimizer.step()

    learner = TorchLearner(model, [(X[:32], Y[:32])], step, weight=32, method="auto")
    for _ in range(3):
        learner.set_weights(learner.get_weights())
        learner.train(1)
    assert not caplog.messages
    assert learner.get_weights()[SECOND_MOMENTS_TENSOR].any() == shares_moments
    assert learner.get_weights()[BUDGET_TENSOR][2] == (make_optimizer in (torch.optim.SGD, torch.optim.RMSprop))


def test_the_moments_of_a_large_tensor_are_replaced_without_a_copy_of_it():
    model = nn.Embedding(16_384, 768)
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    model.weight.grad = torch.rand_like(model.weight)
    learner = TorchLearner(model, [0], lambda _: optimizer.step(), weight=100, optimizer=optimizer, method="auto")
    learner.train(1)
    learner.set_weights(learner.get_weights())
    before = optimizer.state[model.weight]["exp_avg_sq"][-1].clone()
    tracemalloc.start()  # It sees NumPy's arrays, in which the method computes.
    try:
        learner.before_training()
        learner.view_weights()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert optimizer.state[model.weight]["exp_avg_sq"][-1].std() < before.std() / 10
    assert peak < model.weight.nbytes / 2


def keras_network():
    import keras

    layers = keras.layers
    model = keras.Sequential(
        [keras.Input((64,)), layers.Dense(48), layers.BatchNormalization(), layers.ReLU(), layers.Dense(10)]
    )
    model.compile(keras.optimizers.Adam(0.005), keras.losses.SparseCategoricalCrossentropy(True), metrics=["accuracy"])
    return model


@pytest.mark.long
def test_keras_gains_too():
    from swarmp2p.adapters.keras_learner import KerasLearner

    def make(member):
        rows = TRAINING[Y[TRAINING] % 4 == member]
        return KerasLearner(keras_network(), X[rows].numpy(), Y[rows].numpy(), validation_data=(X[TEST], Y[TEST]))

    plain, auto = (train(make, method=method).rounds[-1].metrics["accuracy"] for method in ("fedavg", "auto"))
    assert auto > max(0.9, plain + 0.05)


def fit_torch(folder, **options):
    model = normed()
    optimizer = torch.optim.AdamW(model.parameters())
    with swarmp2p.SwarmCallback(model=model, **options) as callback:
        for rows in cycle(TRAINING.split(32)):
            if callback.stopped:
                break
            optimizer.zero_grad()
            cross_entropy(model(X[rows]), Y[rows]).backward()
            optimizer.step()
            callback.on_batch_end()
    return model.state_dict()


def fit_lightning(folder, **options):
    import lightning

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            return cross_entropy(self.network(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.AdamW(self.parameters())

    model = Module()
    model.network = normed()
    callbacks = [swarmp2p.SwarmLightningCallback(**options)]
    trainer = lightning.Trainer(
        max_epochs=9, callbacks=callbacks, accumulate_grad_batches=2, barebones=True, accelerator="cpu"
    )
    trainer.fit(model, DataLoader(TensorDataset(X, Y), 32))
    return model.state_dict()


def fit_transformers(folder, **options):
    from transformers import Trainer, TrainingArguments

    class Module(nn.Module):
        def forward(self, x, labels):
            return {"loss": cross_entropy(self.network(x), labels)}

    model = Module()
    model.network = normed()
    arguments = TrainingArguments(str(folder), gradient_accumulation_steps=2, save_strategy="no", use_cpu=True)
    trainer = Trainer(model, arguments, train_dataset=[{"x": x, "labels": y} for x, y in zip(X, Y, strict=True)])
    trainer.add_callback(swarmp2p.SwarmTrainerCallback(trainer=trainer, **options))
    trainer.train()
    return model.state_dict()


def fit_keras(folder, **options):
    from swarmp2p.adapters.keras import KerasModel, SwarmCallback

    model = keras_network()
    model.fit(X.numpy(), Y.numpy(), epochs=9, verbose=0, callbacks=[SwarmCallback(**options)])
    return KerasModel(lambda: model).get_weights()


def read_stored_model(home):
    return load_file(list_saved_models(home, "latest")[0][1])


@pytest.mark.parametrize("fit", [fit_torch, fit_lightning, fit_transformers, fit_keras])
def test_a_callback_shares_its_moments_and_ends_with_the_exported_model(tmp_path, fit):
    home = tmp_path / "home"
    create = {"invite": [], "rounds": 3, "sync_interval": 2, "listen": f"127.0.0.1:{free_ports(1)[0]}"}
    final = fit(tmp_path, home=home, create=create, weight=1, on_round=repr)
    stored = read_stored_model(home)
    assert stored[MERGES_TENSOR] == 3
    assert stored[MOMENTUM_TENSOR] > 0
    assert np.median(stored[SECOND_MOMENTS_TENSOR]) > 0
    assert stored.keys() - final.keys() | {RUNNING_MEANS_TENSOR} == AUTO_TENSORS
    assert_close(dict(load_weights(home)), dict(final), rtol=0, atol=0)
