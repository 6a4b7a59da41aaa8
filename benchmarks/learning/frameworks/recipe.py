"""What all recipes share. Each imports its framework in its methods, so that a process loads only one."""

from abc import ABC, abstractmethod
from pathlib import Path
from typing import Any

import numpy as np
from scipy import special

from benchmarks.learning.frameworks.tasks import Array, Task

SITES = 3
EPOCHS = 20
BATCH_SIZE = 64
HIDDEN = 32
LEARNING_RATE = 0.01
DROPOUT = 0.1

Swarm = dict[str, Any] | None
"""A member's `home`, `ticket` and `create`, or None for pooled training."""


class Recipe(ABC):
    """A framework's ordinary training script, which is the same for a site and for the pooled rows."""

    tasks: tuple[str, ...] = ("far from 0", "counts", "rare class", "four classes", "state")
    site_rows = 2048
    uses_voxels = False
    export_option = "--out"
    rounds: int | None = 32
    """The rounds in which a site finishes its epochs at the default interval, or None if the adapter decides."""

    def __init__(self, task: Task, seed: int) -> None:
        self.task = task
        self.seed = seed
        self.model = self.build()

    @abstractmethod
    def build(self) -> Any:
        """Return an untrained model."""

    @abstractmethod
    def train(self, x: Array, y: Array, swarm: Swarm) -> None:
        """Train `model`."""

    @abstractmethod
    def load(self, export: Path) -> None:
        """Load a swarm's export into the untrained `model`, as the manual describes."""

    @abstractmethod
    def predict(self, x: Array) -> Array:
        """Return the predicted means, or the probability of each class."""


class NetworkRecipe(Recipe):
    """A recipe whose loss and scaling are outside its network."""

    def __init__(self, task: Task, seed: int) -> None:
        super().__init__(task, seed)
        self.scaling = {"mean": 0.0, "std": 1.0}

    def fit_scaling(self, y: Array) -> dict[str, Any]:
        """Fit the outcome's scaling if the task has one, and return the callback's arguments that share it."""
        if not self.task.scales_outcome:
            return {}
        self.scaling |= {"mean": float(y.mean()), "std": float(y.std())}
        return {"extra_state": self.scaling}

    def scale(self, y: Any) -> Any:
        if not self.task.scales_outcome:
            return y
        if self.task.outcome == "count":
            return y / self.scaling["mean"]
        return (y - self.scaling["mean"]) / self.scaling["std"]

    def load_scaling(self, export: Path) -> None:
        from swarmp2p import load_extra_state

        if self.task.scales_outcome:
            load_extra_state(self.scaling, export)

    def to_predictions(self, outputs: Any) -> Array:
        """Return the means or the probabilities for the network's outputs, which for counts are logarithms."""
        values = np.asarray(outputs, np.float64)
        if self.task.outcome == "class":
            return np.asarray(special.softmax(values, axis=1))
        if self.task.outcome == "count":
            return self.scaling["mean"] * np.exp(values.ravel())
        return self.scaling["mean"] + self.scaling["std"] * values.ravel()


def run_learner(learner: Any, swarm: dict[str, Any]) -> None:
    """Create or join the swarm with a learner, and train to its end."""
    from swarmp2p import BlockingSwarmPeer

    common = {"home": swarm["home"], "listen": swarm["listen"], "learner": learner}
    if swarm["ticket"] is not None:
        with BlockingSwarmPeer.join(swarm["ticket"], **common) as peer:
            peer.run()
        return
    create = dict(swarm["create"])
    names = create.pop("invite")
    deliver = create.pop("on_ticket")
    with BlockingSwarmPeer.create(members=SITES, **common, **create) as peer:
        for name in names:
            deliver(name, peer.ticket(name))
        peer.run()
