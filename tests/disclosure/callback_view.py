"""Two real peers that train with a callback, one of which searches its home for the other's rows.

This file also runs on release 0.6.0.
"""

from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np

from swarmp2p import PeerSettings
from tests.disclosure import learner_view as view

BATCHES = 100


def train_numpy(x, y, options):
    from swarmp2p.adapters.numpy import SwarmCallback

    weights = view.start_softmax()
    with SwarmCallback(weights=weights, weight=len(y), **options) as callback:
        while not callback.stopped:
            view.step_softmax(weights, x, y)
            callback.on_batch_end()
    return callback


def train_torch(x, y, options):
    from swarmp2p.adapters.torch import SwarmCallback

    model, loader, step = view.build_torch(x, y)
    with SwarmCallback(model=model, weight=lambda: len(y), **options) as callback:
        while not callback.stopped:
            step(*next(iter(loader)))
            callback.on_batch_end()
    return callback


def train_sklearn(x, y, options):
    from swarmp2p.adapters.sklearn import SwarmCallback

    model = view.build_sklearn().partial_fit(x, y, classes=view.CLASSES)
    with SwarmCallback(estimator=model, weight=len(y), **options) as callback:
        while not callback.stopped:
            model.partial_fit(x, y)
            callback.on_batch_end()
    return callback


def train_keras(x, y, options):
    model = view.build_keras()
    from swarmp2p.adapters.keras import SwarmCallback

    callback = SwarmCallback(weight=len(y), **options)
    model.fit(x, y, epochs=BATCHES, callbacks=[callback], verbose=0)
    return callback.loop


def train_jax(x, y, options):
    from swarmp2p.adapters.jax import SwarmCallback

    callback = SwarmCallback(weight=len(y), **options)
    weights = callback.on_train_begin(view.start_softmax())
    while not callback.loop.stopped:
        weights = {name: np.array(values) for name, values in weights.items()}
        view.step_softmax(weights, x, y)
        weights = callback.on_batch_end(weights)
    callback.on_train_end(weights)
    return callback.loop


def train_lightning(x, y, options):
    import torch
    from lightning.pytorch import LightningModule, Trainer

    from swarmp2p.adapters.lightning import SwarmLightningCallback

    class Module(LightningModule):
        def training_step(self, batch, number):
            return torch.nn.functional.cross_entropy(self.linear(batch[0]), batch[1])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    module = Module()
    module.linear, loader, _ = view.build_torch(x, y)
    callback = SwarmLightningCallback(weight=1, **options)  # The loader tells the rows even in an unweighted swarm.
    Trainer(max_epochs=BATCHES, callbacks=[callback], accelerator="cpu", barebones=True).fit(module, loader)
    return callback.loop


def train_transformers(x, y, options):
    import torch
    from transformers import Trainer, TrainingArguments

    from swarmp2p.adapters.transformers import SwarmTrainerCallback

    class Module(torch.nn.Module):
        def forward(self, inputs, labels):
            return {"loss": torch.nn.functional.cross_entropy(self.linear(inputs), labels)}

    module = Module()
    module.linear, loader, _ = view.build_torch(x, y)
    arguments = TrainingArguments(
        str(options["home"].parent), max_steps=BATCHES, optim="sgd", learning_rate=0.1, save_strategy="no",
        report_to=[], use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(
        module, arguments, train_dataset=[{"inputs": row, "labels": label} for row, label in loader.dataset]
    )
    trainer.add_callback(callback := SwarmTrainerCallback(trainer=trainer, **options))
    trainer.train()
    return callback.loop


CALLBACKS = {
    "numpy": train_numpy,
    "torch": train_torch,
    "sklearn": train_sklearn,
    "keras": train_keras,
    "jax": train_jax,
    "lightning": train_lightning,
    "transformers": train_transformers,
}


def find_callback_leaks(kind: str, rows: int = 4) -> tuple[list[str], list[str]]:
    """Return what the reader learns about the rows of the founder, and the roles in its result."""
    secret, labels = view.draw_site(2, rows)
    ticket = Future()
    create = {
        "invite": ["reader"],
        "on_ticket": lambda _, text: ticket.set_result(text),
        "rounds": 2,
        "sync_interval": 1,
    }
    with TemporaryDirectory() as folder, ThreadPoolExecutor() as pool:
        home = Path(folder, "reader")
        options = {"listen": "127.0.0.1:0", "settings": PeerSettings(keep_rounds=100)}
        founding = options | {"home": Path(folder, "victim"), "create": create}
        victim = pool.submit(CALLBACKS[kind], secret, labels, founding)
        victim.add_done_callback(lambda done: ticket.done() or ticket.set_exception(done.exception()))
        loop = CALLBACKS[kind](*view.draw_site(0, 120), options | {"home": home, "ticket": ticket.result()})
        victim.result()
        seen = view.View.read(home, "weighted_mean/1", loop.save(home / "export.safetensors"))
    assert len(seen.models) > 3, "The reader has found nothing to search."
    return view.search_tensors(seen, secret[:4]), sorted(each.role for each in loop.result.contributions)
