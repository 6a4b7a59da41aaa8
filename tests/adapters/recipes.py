"""A common training recipe for each framework adapter, for `test_conformance.py`.

Each recipe imports its own framework, because no environment has all of them. `train` returns the merged rounds, and
`load` uses the framework's own functions where there are any.
"""

import os

import numpy as np
from safetensors.numpy import load_file

from swarmp2p.adapters.swarm_access import SwarmAccess
from swarmp2p.peer.files.saved_models import list_saved_models

os.environ.setdefault("KERAS_BACKEND", "torch")


class Recipe:
    """A regression at one site. The sites' inputs have different means and scales."""

    needs_process = False

    def __init__(self, site):
        self.site = site
        self.x = np.random.default_rng(site).normal(site / 2, 1 + site, (32, 4)).astype(np.float32)
        self.y = self.x.mean(1, keepdims=True) + site
        self.build()

    def loss(self, predictions=None):
        predictions = self.predict(self.x) if predictions is None else predictions
        return float(np.mean((np.ravel(predictions) - self.y.ravel()) ** 2))


class LearnerRecipe(Recipe):
    def train(self, export, ticket, create, **options):
        access = SwarmAccess(None, {"ticket": ticket, "create": create, **options})
        with access.make_peer(learner=self.learner, **options) as peer:
            access.issue_tickets(peer)
            rounds = list(peer.rounds())
            export(peer.export)
        return rounds

    def load(self, path):
        self.learner.set_weights(load_file(path))


class Sklearn(LearnerRecipe):
    def build(self):
        from sklearn.linear_model import SGDRegressor
        from sklearn.pipeline import make_pipeline
        from sklearn.preprocessing import StandardScaler

        from swarmp2p.adapters.sklearn import SklearnLearner

        model = make_pipeline(StandardScaler(), SGDRegressor(random_state=0))
        self.learner = SklearnLearner(model, self.x, self.y.ravel(), evaluate=self.loss)
        self.predict = model.predict


class NaiveBayes(LearnerRecipe):
    def build(self):
        from sklearn.naive_bayes import GaussianNB

        from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner

        model = GaussianNB()
        self.learner = GaussianNBLearner(model, self.x, 1 * (self.x[:, 0] > 0), classes=[0, 1], evaluate=self.loss)
        self.predict = lambda x: model.predict_proba(x)[:, 1]


class XGBoost(LearnerRecipe):
    def build(self):
        from xgboost import DMatrix

        from swarmp2p.adapters.xgboost import TreeLearner

        params = {"objective": "reg:squarederror", "max_depth": 2, "nthread": 1}
        self.learner = TreeLearner(
            params, DMatrix(self.x, self.y), place=self.site, members=3, trees=12, evaluate=lambda _: self.loss()
        )
        self.predict = lambda x: self.learner.booster.predict(DMatrix(x))


class NumPy(Recipe):
    def build(self):
        self.weights = {"w": np.zeros((4, 1), np.float32)}

    def train(self, export, **options):
        from swarmp2p.adapters.numpy import SwarmCallback

        with SwarmCallback(weights=self.weights, weight=32, evaluate=self.loss, **options) as swarm:
            while not swarm.stopped:
                self.weights["w"] -= 0.001 * self.x.T @ (self.predict(self.x) - self.y)
                swarm.on_batch_end()
        export(swarm.save)
        return swarm.history

    def load(self, path):
        self.weights = load_file(path)

    def predict(self, x, weights=None):
        return x @ (weights or self.weights)["w"]


class Jax(NumPy):
    """Computes in bfloat16, keeps a running mean of the inputs, and ends with a moving average of the weights."""

    def build(self):
        self.weights = {"w": np.zeros((4, 1), np.float32), "mean": np.zeros(4, np.float32)}

    def train(self, export, **options):
        import jax

        from swarmp2p.adapters.jax import SwarmCallback

        swarm = SwarmCallback(weight=32, evaluate=lambda weights: self.loss(self.predict(self.x, weights)), **options)
        gradient = jax.grad(lambda weights: ((self.predict(self.x, weights) - self.y) ** 2).mean())
        average = weights = swarm.on_train_begin(self.weights)
        while not swarm.loop.stopped:
            weights = swarm.on_batch_end(
                {"w": weights["w"] - 0.02 * gradient(weights)["w"], "mean": (weights["mean"] + self.x.mean(0)) / 2}
            )
            average = jax.tree.map(lambda old, new: 0.9 * old + 0.1 * new, average, weights)
        self.weights = swarm.on_train_end(average)
        export(swarm.loop.save)
        return swarm.loop.history

    def predict(self, x, weights=None):
        from jax.numpy import bfloat16, float32

        weights = weights or self.weights
        return float32(bfloat16(x - weights["mean"]) @ bfloat16(weights["w"]))


class Torch(Recipe):
    """Has a scaler, a frozen layer and BatchNorm, trains under autocast, and ends by loading averaged weights."""

    def build(self):
        import torch
        from torch import nn

        from swarmp2p.adapters.feature_scaler import SwarmScaler
        from swarmp2p.adapters.torch_feature_scaler import ScalerLayer

        frozen = nn.Linear(4, 8, bias=False).requires_grad_(False)
        frozen.weight.normal_(generator=torch.Generator().manual_seed(0))
        self.layers = nn.Sequential(ScalerLayer(SwarmScaler(self.x)), frozen, nn.BatchNorm1d(8), nn.Linear(8, 1))
        self.model = self.wrap(self.layers)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.02)
        dataset = torch.utils.data.TensorDataset(torch.tensor(self.x), torch.tensor(self.y))
        self.loader = torch.utils.data.DataLoader(dataset, 8)

    def wrap(self, layers):
        return layers

    def step(self, x, y):
        import torch

        self.optimizer.zero_grad()
        with torch.autocast("cpu"):
            loss = (self.model(x) - y).square().mean()
        loss.backward()
        self.optimizer.step()

    def train(self, export, **options):
        from torch.optim.swa_utils import AveragedModel, get_ema_avg_fn

        from swarmp2p import SwarmCallback

        average = AveragedModel(self.model, avg_fn=get_ema_avg_fn(0.9))
        with SwarmCallback(model=self.model, weight=32, share="trainable", evaluate=self.loss, **options) as swarm:
            while not swarm.stopped:
                self.step(*self.loader.dataset.tensors)
                average.update_parameters(self.model)
                swarm.on_batch_end()
            self.model.load_state_dict(average.module.state_dict())
        export(swarm.save)
        return swarm.history

    def load(self, path):
        from safetensors.torch import load_file

        assert len(self.model.load_state_dict(load_file(path), strict=False).missing_keys) == 1

    def predict(self, x):
        import torch

        with torch.no_grad(), torch.autocast("cpu"):
            return self.layers.eval()(torch.tensor(x)).float().numpy()


class TorchAsLearner(Torch):
    def train(self, export, **options):
        from swarmp2p.adapters.torch_learner import TorchLearner

        self.learner = TorchLearner(self.model, self.loader, self.step, evaluate=self.loss, share="trainable")
        return LearnerRecipe.train(self, export, **options)


class LightningEma(Torch):
    """The sites differ in the order of their callbacks, and in whether their epochs or the swarm's rounds end first."""

    needs_process = True

    def wrap(self, layers):
        from tests.adapters.lightning_trainers import Net

        model = Net()
        model.layers = layers
        return model

    def averaging(self, callbacks):
        return callbacks.EMAWeightAveraging(decay=0.9, use_buffers=False)

    def train(self, export, **options):
        import torch
        from lightning.pytorch import Trainer, callbacks

        from swarmp2p import SwarmLightningCallback
        from tests.adapters.lightning_trainers import QUIET

        swarm = SwarmLightningCallback(metric="val_loss", share="trainable", **options)
        schedule = torch.optim.lr_scheduler.LambdaLR(self.optimizer, lambda _: 1 - swarm.loop.progress)
        self.model.configure_optimizers = lambda: ([self.optimizer], [schedule])
        checkpoint = callbacks.ModelCheckpoint(f"{options['home']}-checkpoints")
        Trainer(
            max_epochs=(2, 9)[self.site],
            precision="bf16-mixed",
            accelerator="cpu",
            callbacks=[swarm, self.averaging(callbacks), checkpoint][:: (1, -1)[self.site]],
            **QUIET | {"enable_checkpointing": True},
        ).fit(self.model, self.loader, self.loader)
        saved = torch.load(checkpoint.best_model_path, weights_only=False)["state_dict"]
        torch.testing.assert_close(saved, self.model.state_dict())
        export(swarm.loop.save)
        return swarm.loop.history


class LightningSwa(LightningEma):
    def averaging(self, callbacks):
        return callbacks.StochasticWeightAveraging(0.02, 1, device=None)


class Transformers(Recipe):
    """Trains LoRA adapters in bfloat16, and lets the Trainer load its own best checkpoint at the end."""

    needs_process = True

    def build(self):
        import torch
        from peft import LoraConfig, get_peft_model
        from transformers import BertConfig, BertForSequenceClassification

        torch.manual_seed(0)
        config = BertConfig(
            vocab_size=20,
            hidden_size=8,
            num_hidden_layers=1,
            num_attention_heads=2,
            num_labels=1,
            initializer_range=0.3,
            intermediate_size=8,
        )
        self.model = get_peft_model(BertForSequenceClassification(config), LoraConfig(task_type="SEQ_CLS", r=2))
        self.tokenize = lambda x: torch.tensor(x + 10).long().clamp(0, 19)

    def train(self, export, **options):
        from transformers import Trainer, TrainingArguments

        from swarmp2p import SwarmTrainerCallback

        rows = [{"input_ids": ids, "labels": float(y)} for ids, (y,) in zip(self.tokenize(self.x), self.y, strict=True)]
        arguments = TrainingArguments(
            f"{options['home']}-checkpoints", max_steps=99, learning_rate=0.02, bf16=True, use_cpu=True, report_to=[],
            eval_strategy="steps", eval_steps=3, save_steps=3, load_best_model_at_end=True, disable_tqdm=True,
        )  # fmt: skip
        trainer = Trainer(self.model, arguments, train_dataset=rows, eval_dataset=rows)
        trainer.add_callback(swarm := SwarmTrainerCallback(trainer=trainer, metric="loss", **options))
        trainer.train()
        export(swarm.loop.save)
        return swarm.loop.history

    def load(self, path):
        from safetensors.torch import load_file

        assert not self.model.load_state_dict(load_file(path), strict=False).unexpected_keys

    def predict(self, x):
        import torch

        with torch.no_grad(), torch.autocast("cpu"):
            return self.model.eval()(input_ids=self.tokenize(x)).logits.float().numpy()


class Keras(Recipe):
    """Adapts a Normalization layer at each site, has a frozen layer, and ends by restoring an earlier epoch."""

    def build(self):
        import keras
        from keras import layers

        scale = layers.Normalization(dtype="mixed_float16")
        scale.adapt(self.x)
        frozen = layers.Dense(8, trainable=False, kernel_initializer=keras.initializers.HeNormal(0))
        self.model = keras.Sequential([keras.Input((4,)), scale, frozen, layers.BatchNormalization(), layers.Dense(1)])
        self.model.compile(keras.optimizers.SGD(0.02, use_ema=True), "mse")

    def train(self, export, **options):
        from keras.callbacks import EarlyStopping

        from swarmp2p.adapters.keras import SwarmCallback

        self.model.evaluate(self.x, self.predict(self.x), verbose=0)  # This compiles in the site's own statistics.
        swarm = SwarmCallback(weight=32, validation_data=(self.x, self.y), share="trainable", **options)
        early = EarlyStopping("loss", min_delta=99, patience=99, restore_best_weights=True)
        self.model.fit(self.x, self.y, 8, epochs=99, verbose=0, callbacks=[swarm, early])
        export(swarm.loop.save)
        return swarm.loop.history

    def load(self, path):
        for name, value in load_file(path).items():
            self.model.weights[int(name[:3])].assign(value)
        self.model.layers[0].finalize_state()

    def predict(self, x):
        return self.model.predict(x, verbose=0)


class KerasAsLearner(Keras):
    def train(self, export, **options):
        from swarmp2p.adapters.keras_learner import KerasLearner

        self.learner = KerasLearner(self.model, self.x, self.y, validation_data=(self.x, self.y), share="trainable")
        return LearnerRecipe.train(self, export, **options)


def train_and_compare(recipe, site, folder, rpc, pipe):
    """Create or join a swarm, compare the result with a third site's model that loads the export, and return its CID."""
    member = recipe(site)
    fresh = recipe(2)
    create = {"invite": ["partner"], "on_ticket": lambda _, ticket: pipe.send(ticket), "rpc": rpc}
    create |= {"rounds": 3, "sync_interval": 4, "grace": 300, "metric": "loss"}
    assert site == 0 or pipe.poll(120)
    ticket = pipe.recv() if site else None
    options = {"home": folder / str(site), "listen": "127.0.0.1:0", "timeout": 120, "create": create, "ticket": ticket}
    path = f"{options['home']}.safetensors"
    rounds = member.train(lambda save: save(path), **options)
    _, best = list_saved_models(options["home"], "best")[0]
    *_, best_round = (round_ for round_ in rounds if best.name.endswith(round_.merged.raw_digest.hex()))
    fresh.load(path)
    predictions = np.asarray(fresh.predict(member.x))
    assert predictions.std() > 0.01
    np.testing.assert_allclose(member.predict(member.x), predictions, atol=1e-5)
    np.testing.assert_allclose(best_round.metric, member.loss(predictions), rtol=1e-5)
    return str(best_round.merged)
