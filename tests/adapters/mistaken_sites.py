"""A small program for each adapter, written as a user would, in which a `Site` decides what differs from the founder's.

A learner's program returns the learner. A callback's program takes the callback's arguments, and trains.
Some imports are deferred, because the environment with JAX and TensorFlow lacks those packages.
"""

import os
from dataclasses import dataclass
from pathlib import Path
from unittest.mock import patch

os.environ.setdefault("KERAS_BACKEND", "torch")

import keras
import numpy as np
from sklearn.linear_model import SGDClassifier
from sklearn.naive_bayes import GaussianNB

from swarmp2p.adapters import keras as keras_adapter
from swarmp2p.adapters import numpy as numpy_adapter
from swarmp2p.adapters import sklearn as sklearn_adapter
from swarmp2p.adapters.keras_learner import KerasLearner
from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner


@dataclass(frozen=True)
class Site:
    folder: Path
    classes: tuple[str, ...] = ("cat", "dog", "fox")
    class_without_examples: str = ""
    columns: tuple[str, ...] = ("age", "mass")
    words: tuple[str, ...] = ("purr", "bark")
    base_seed: int = 0
    lora_alpha: float = 16
    lora_dropout: float = 0
    trains_another_model: bool = False

    def table(self):
        import pandas as pd

        x = pd.DataFrame(np.random.default_rng(0).normal(size=(120, 2)), columns=self.columns)
        return x, np.resize([name for name in self.classes if name != self.class_without_examples], len(x))

    def names(self, *keywords):
        names = {"classes": self.classes, "columns": self.columns, "vocabulary": self.words}
        return {keyword: names[keyword] for keyword in keywords or names}

    def images(self, **options):
        import torch
        from torchvision.datasets import ImageFolder

        for name in self.classes:
            (self.folder / "images" / name).mkdir(parents=True, exist_ok=True)
            if name != self.class_without_examples:
                (self.folder / "images" / name / "0.png").touch()
        return ImageFolder(self.folder / "images", loader=lambda _: torch.ones(2), allow_empty=True, **options)


def lora_model(site):
    import torch
    from peft import LoraConfig, get_peft_model

    def build():
        torch.manual_seed(site.base_seed)
        settings = {"lora_alpha": site.lora_alpha, "lora_dropout": site.lora_dropout}
        base = torch.nn.Sequential(torch.nn.Linear(2, 16), torch.nn.Linear(16, 3))
        return get_peft_model(base, LoraConfig(target_modules=["0"], modules_to_save=["1"], **settings))

    def loss(x, y):
        return torch.nn.functional.cross_entropy(model(x), y)

    def step(x, y):
        optimizer.zero_grad()
        loss(x, y).backward()
        optimizer.step()

    model = build()
    optimizer = torch.optim.SGD((build() if site.trains_another_model else model).parameters(), 0.1)
    return model, optimizer, torch.utils.data.DataLoader(site.images()), loss, step


def run_loop(callback, step):
    with callback:
        while not callback.stopped:
            step()
            callback.on_batch_end()


def torch_learner(site):
    from swarmp2p import TorchLearner

    model, _, loader, _, step = lora_model(site)
    return TorchLearner(
        model, loader, step, share="trainable", send_small_groups=True, **site.names("columns", "vocabulary")
    )


def torch_callback(site, **options):
    from swarmp2p import SwarmCallback

    model, _, loader, _, step = lora_model(site)
    run_loop(
        SwarmCallback(model=model, share="trainable", **site.names(), **options), lambda: step(*next(iter(loader)))
    )


@patch.dict(os.environ)  # A Trainer sets variables, which the processes of later tests would inherit.
def lightning_callback(site, **options):
    from lightning.pytorch import LightningModule, Trainer

    from swarmp2p import SwarmLightningCallback

    class Module(LightningModule):
        def training_step(self, batch):
            return loss(*batch)

        def configure_optimizers(self):
            return optimizer

    module = Module()
    module.model, optimizer, loader, loss, _ = lora_model(site)
    callback = SwarmLightningCallback(share="trainable", **site.names("columns", "vocabulary"), **options)
    Trainer(max_epochs=99, accelerator="cpu", barebones=True, callbacks=[callback]).fit(module, loader)


@patch.dict(os.environ)  # A Trainer sets variables, which the processes of later tests would inherit.
def transformers_callback(site, **options):
    from transformers import Trainer, TrainingArguments

    from swarmp2p import SwarmTrainerCallback

    class PairTrainer(Trainer):
        def compute_loss(self, model, inputs, **_):
            return loss(*inputs["pair"])

    model, optimizer, loader, loss, _ = lora_model(site)
    trainer = PairTrainer(
        model,
        TrainingArguments(site.folder, max_steps=99, use_cpu=True, save_strategy="no", disable_tqdm=True),
        data_collator=lambda rows: {"pair": loader.collate_fn(rows)},
        train_dataset=loader.dataset,
        optimizers=(optimizer, None),
    )
    trainer.add_callback(SwarmTrainerCallback(trainer=trainer, **site.names("columns", "vocabulary"), **options))
    trainer.train()


class Lookup(keras.layers.Identity):
    """A custom layer with a vocabulary. Those of Keras need TensorFlow, so only `make accept-frameworks` has them."""

    def get_vocabulary(self):
        return self.words


def keras_model(site):
    lookup = Lookup()
    lookup.words = site.words
    initializer = keras.initializers.RandomNormal(seed=site.base_seed)
    base = keras.layers.Dense(4, kernel_initializer=initializer, trainable=False)
    model = keras.Sequential([keras.Input((2,)), lookup, base, keras.layers.Dense(3)])
    model.compile("sgd", "mse")
    return model, np.ones((2, 2)), np.ones((2, 3))


def keras_learner(site):
    return KerasLearner(*keras_model(site), share="trainable", **site.names("classes", "columns"))


def keras_callback(site, **options):
    model, x, y = keras_model(site)
    callback = keras_adapter.SwarmCallback(share="trainable", **site.names("classes", "columns"), **options)
    model.fit(x, y, epochs=99, verbose=0, callbacks=[callback])


def numpy_model(site):
    weights = {"w": np.zeros(2)}
    trained = np.zeros(2) if site.trains_another_model else weights["w"]
    return weights, lambda *_: np.copyto(trained, trained + 1)


def numpy_learner(site):
    return numpy_adapter.NumpyLearner(*numpy_model(site), **site.names())


def numpy_callback(site, **options):
    weights, step = numpy_model(site)
    run_loop(numpy_adapter.SwarmCallback(weights=weights, **site.names(), **options), step)


def jax_callback(site, **options):
    import jax

    from swarmp2p.adapters.jax import SwarmCallback

    callback = SwarmCallback(**site.names(), **options)
    weights = callback.on_train_begin(jax.numpy.zeros(2))
    while not callback.loop.stopped:
        weights = callback.on_batch_end(weights if site.trains_another_model else weights + 1)
    callback.on_train_end(weights)


def sklearn_learner(site):
    from sklearn.compose import make_column_transformer
    from sklearn.pipeline import make_pipeline
    from sklearn.preprocessing import OneHotEncoder

    x, y = site.table()
    encoder = make_column_transformer((OneHotEncoder(categories=[[*site.words]]), ["sound"]), remainder="passthrough")
    model = make_pipeline(encoder, SGDClassifier())
    return sklearn_adapter.SklearnLearner(model, x.assign(sound="purr"), y, classes=site.classes)


def sklearn_callback(site, **options):
    model, other = (SGDClassifier().partial_fit(*site.table(), classes=site.classes) for _ in range(2))
    callback = sklearn_adapter.SwarmCallback(estimator=model, vocabulary=site.words, **options)
    run_loop(callback, lambda: (other if site.trains_another_model else model).partial_fit(*site.table()))


def bayes_learner(site):
    return GaussianNBLearner(GaussianNB(), *site.table(), classes=site.classes)


def boosting_learner(site):
    from swarmp2p.adapters.boosting import BoostingLearner

    return BoostingLearner(*site.table(), classes=site.classes)


def xgboost_learner(site):
    import xgboost

    from swarmp2p.adapters.xgboost import TreeLearner

    x, y = site.table()
    return TreeLearner({"max_depth": 2}, xgboost.DMatrix(x, y == "cat"), place=0, members=2, trees=2)
