"""The recipes of PyTorch, its wrappers, and the frameworks that build on it."""

from pathlib import Path
from typing import Any

import numpy as np
from scipy import stats

from benchmarks.learning.frameworks.recipe import (
    BATCH_SIZE,
    DROPOUT,
    EPOCHS,
    HIDDEN,
    LEARNING_RATE,
    NetworkRecipe,
    Swarm,
    run_learner,
)
from benchmarks.learning.frameworks.tasks import COLUMNS, IMAGE_SIZE, Array

TOKENS_PER_COLUMN = 12


class PyTorch(NetworkRecipe):
    """A network with one hidden layer in a loop of its own."""

    def build(self) -> Any:
        import torch
        from torch import nn

        torch.manual_seed(self.seed)
        layers: list[nn.Module] = [nn.Linear(COLUMNS, HIDDEN), nn.ReLU(), nn.Linear(HIDDEN, self.task.outputs)]
        if self.task.has_state:
            layers[1:2] = [nn.BatchNorm1d(HIDDEN), nn.ReLU(), nn.Dropout(DROPOUT)]
        return nn.Sequential(*layers)

    def loss(self, outputs: Any, y: Any) -> Any:
        from torch.nn import functional

        if self.task.outcome == "class":
            return functional.cross_entropy(outputs, y)
        measure = functional.poisson_nll_loss if self.task.outcome == "count" else functional.mse_loss
        return measure(outputs[:, 0], self.scale(y))

    def make_loader(self, x: Array, y: Array) -> Any:
        import torch
        from torch.utils.data import DataLoader, TensorDataset

        return DataLoader(TensorDataset(torch.tensor(x), torch.tensor(y)), BATCH_SIZE, shuffle=True)

    def wrap(self, model: Any, optimizer: Any) -> tuple[Any, Any]:
        return model, optimizer

    def backward(self, loss: Any) -> None:
        loss.backward()

    def make_optimizer(self, loader: Any) -> tuple[Any, Any]:
        """Return the optimizer and its schedule."""
        from torch import optim

        optimizer = optim.Adam(self.model.parameters(), LEARNING_RATE)
        return optimizer, optim.lr_scheduler.LinearLR(optimizer, 1, 0, EPOCHS * len(loader))

    def make_step(self, loader: Any) -> tuple[Any, Any]:
        """Return the wrapped model, and the function that trains it on a batch."""
        optimizer, schedule = self.make_optimizer(loader)
        model, optimizer = self.wrap(self.model, optimizer)

        def step(x: Any, y: Any) -> None:
            optimizer.zero_grad()
            self.backward(self.loss(model(x), y))
            optimizer.step()
            schedule.step()

        return model, step

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        from swarmp2p import SwarmCallback

        loader = self.make_loader(x, y)
        model, step = self.make_step(loader)
        scaling = self.fit_scaling(y)
        callback = SwarmCallback(model=model, weight=len(loader.dataset), **scaling, **swarm).start() if swarm else None
        for _ in range(EPOCHS):
            for batch in loader:
                step(*batch)
                if callback:
                    callback.on_batch_end()
        if callback:
            callback.on_train_end()

    def load(self, export: Path) -> None:
        from safetensors.torch import load_file

        self.model.load_state_dict(load_file(export))
        self.load_scaling(export)

    def predict(self, x: Array) -> Array:
        import torch

        return self.to_predictions(self.model.eval()(torch.tensor(x)).detach().numpy())


class Learner(PyTorch):
    tasks = (*PyTorch.tasks, "unscaled")

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        from swarmp2p import TorchLearner

        if swarm:
            loader = self.make_loader(x, y)
            model, step = self.make_step(loader)
            run_learner(TorchLearner(model, loader, step, **self.fit_scaling(y)), swarm)
        else:
            super().train(x, y, None)


class Wrapped(PyTorch):
    """A wrapper, whose export must load into the plain network."""

    tasks = ("state",)


class Compiled(Wrapped):
    def wrap(self, model: Any, optimizer: Any) -> tuple[Any, Any]:
        import torch

        return torch.compile(model, backend="aot_eager"), optimizer


class DataParallel(Wrapped):
    def wrap(self, model: Any, optimizer: Any) -> tuple[Any, Any]:
        import torch

        return torch.nn.DataParallel(model), optimizer


class Distributed(Wrapped):
    def wrap(self, model: Any, optimizer: Any) -> tuple[Any, Any]:
        from torch import distributed, nn

        store = distributed.HashStore()  # type: ignore[attr-defined]  # torch does not declare this export.
        distributed.init_process_group("gloo", store=store, rank=0, world_size=1)
        return nn.parallel.DistributedDataParallel(model), optimizer


class Checkpointed(Wrapped):
    def wrap(self, model: Any, optimizer: Any) -> tuple[Any, Any]:
        from torch import nn
        from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

        return nn.Sequential(*map(checkpoint_wrapper, model)), optimizer


class Fabric(Wrapped):
    def wrap(self, model: Any, optimizer: Any) -> Any:
        from lightning import fabric

        self.fabric = fabric.Fabric(accelerator="cpu", devices=1)
        return self.fabric.setup(model, optimizer)

    def backward(self, loss: Any) -> None:
        self.fabric.backward(loss)


class Accelerate(Wrapped):
    def wrap(self, model: Any, optimizer: Any) -> Any:
        from accelerate import Accelerator

        self.accelerator = Accelerator(cpu=True, mixed_precision="bf16")
        return self.accelerator.prepare(model, optimizer)

    def backward(self, loss: Any) -> None:
        self.accelerator.backward(loss)

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        super().train(x, y, swarm)
        self.accelerator.unwrap_model(self.model, keep_fp32_wrapper=False)  # Predict in float32, as the export does.


class Lightning(PyTorch):
    loader: Any

    def build(self) -> Any:
        from lightning.pytorch import LightningModule

        layers = super().build()
        recipe = self

        class Network(LightningModule):
            def __init__(self) -> None:
                super().__init__()
                self.layers = layers

            def forward(self, x: Any) -> Any:
                return self.layers(x)

            def training_step(self, batch: Any) -> Any:
                return recipe.loss(self(batch[0]), batch[1])

            def configure_optimizers(self) -> Any:
                optimizer, schedule = recipe.make_optimizer(recipe.loader)
                return [optimizer], [{"scheduler": schedule, "interval": "step"}]

        return Network()

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        from lightning.pytorch import Trainer

        from swarmp2p import SwarmLightningCallback

        scaling = self.fit_scaling(y)
        callbacks: list[Any] = [SwarmLightningCallback(**scaling, **swarm)] if swarm else []
        outputs = ["logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary"]
        quiet: dict[str, Any] = dict.fromkeys(outputs, False)
        self.loader = self.make_loader(x, y)
        Trainer(max_epochs=EPOCHS, accelerator="cpu", callbacks=callbacks, **quiet).fit(self.model, self.loader)


class Transformers(PyTorch):
    """A tiny BERT that reads each column as a token, or for the task with state a tiny ResNet."""

    export_option = "--out-dir"

    def build(self) -> Any:
        import transformers

        transformers.logging.disable_progress_bar()
        transformers.set_seed(self.seed)
        common: dict[str, Any] = {"num_labels": self.task.outputs}
        sizes: dict[str, Any]
        if self.task.has_state:
            sizes = {"num_channels": COLUMNS, "embedding_size": HIDDEN, "hidden_sizes": [HIDDEN], "depths": [1]}
            return transformers.ResNetForImageClassification(transformers.ResNetConfig(**sizes | common))
        sizes = {"hidden_size": HIDDEN, "intermediate_size": HIDDEN, "num_hidden_layers": 1, "num_attention_heads": 2}
        common |= {"vocab_size": 1 + COLUMNS * TOKENS_PER_COLUMN, "max_position_embeddings": COLUMNS}
        return transformers.BertForSequenceClassification(transformers.BertConfig(**sizes | common))

    def encode(self, x: Array) -> Any:
        import torch

        if self.task.has_state:
            return torch.tensor(x)[:, :, None, None]
        bins = np.minimum(stats.norm.cdf(x) * TOKENS_PER_COLUMN, TOKENS_PER_COLUMN - 1).astype(np.int64)
        return torch.tensor(1 + bins + TOKENS_PER_COLUMN * np.arange(COLUMNS))

    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        from transformers import PrinterCallback, Trainer, TrainingArguments

        from swarmp2p import SwarmTrainerCallback

        rows: Any = [
            {self.model.main_input_name: inputs, "labels": label}
            for inputs, label in zip(self.encode(x), y.tolist(), strict=True)
        ]
        arguments = TrainingArguments(
            num_train_epochs=EPOCHS,
            per_device_train_batch_size=BATCH_SIZE,
            learning_rate=LEARNING_RATE,
            seed=self.seed,
            save_strategy="no",
            disable_tqdm=True,
            use_cpu=True,
        )
        scaling = self.fit_scaling(y)
        own_loss = None if self.task.outcome == "class" else self._compute_loss
        trainer = Trainer(self.model, arguments, train_dataset=rows, compute_loss_func=own_loss)
        trainer.remove_callback(PrinterCallback)
        if swarm:
            trainer.add_callback(SwarmTrainerCallback(trainer=trainer, **scaling, **swarm))
        trainer.train()

    def _compute_loss(self, outputs: Any, labels: Any, **_: Any) -> Any:
        return self.loss(outputs.logits, labels)

    def load(self, export: Path) -> None:
        self.model = type(self.model).from_pretrained(export)
        self.load_scaling(export)

    def predict(self, x: Array) -> Array:
        return self.to_predictions(self.model.eval()(self.encode(x)).logits.detach().numpy())


class Monai(PyTorch):
    """A 2D U-Net that predicts each voxel's outcome."""

    site_rows = 128 * IMAGE_SIZE**2
    uses_voxels = True

    def build(self) -> Any:
        from monai.networks.nets import UNet
        from monai.utils import set_determinism

        set_determinism(self.seed)
        state = {"norm": "batch", "dropout": DROPOUT} if self.task.has_state else {}
        return UNet(2, COLUMNS, self.task.outputs, channels=(16, 16), strides=(1,), num_res_units=1, **state)

    def loss(self, outputs: Any, y: Any) -> Any:
        from monai.losses import DiceCELoss

        if self.task.outcome == "class":
            return DiceCELoss(to_onehot_y=True, softmax=True)(outputs, y)
        return super().loss(outputs, y[:, 0])

    def make_loader(self, x: Array, y: Array) -> Any:
        from monai.data import ArrayDataset, DataLoader

        return DataLoader(ArrayDataset(_to_images(x), seg=_to_images(y)), batch_size=4, shuffle=True)

    def predict(self, x: Array) -> Array:
        outputs = self.model.eval()(_to_images(x)).detach().permute(0, 2, 3, 1).numpy()
        return self.to_predictions(outputs.reshape(len(x), -1))


def _to_images(rows: Array) -> Any:
    import torch

    channels = rows[0].size
    return torch.tensor(rows).reshape(-1, IMAGE_SIZE, IMAGE_SIZE, channels).permute(0, 3, 1, 2).contiguous()
