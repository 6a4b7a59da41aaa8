"""One row of the conformance table: a swarm of real peers, its export in a new model, and pooled training."""

import logging
import multiprocessing
import os
import subprocess
import sys
import tempfile
import warnings
from concurrent.futures import ProcessPoolExecutor, as_completed
from multiprocessing.connection import Connection
from multiprocessing.context import BaseContext
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np

from benchmarks.learning.frameworks import keras_and_jax_recipes, table_recipes, torch_recipes
from benchmarks.learning.frameworks.recipe import SITES, Recipe
from benchmarks.learning.frameworks.tasks import TASKS, Array, Scores

TEST_ROWS = 2**15
TEST_SEED = 1000
TIMEOUT = 300

RECIPES: dict[str, type[Recipe]] = {
    "PyTorch": torch_recipes.PyTorch,
    "TorchLearner": torch_recipes.Learner,
    "torch.compile": torch_recipes.Compiled,
    "DataParallel": torch_recipes.DataParallel,
    "DDP": torch_recipes.Distributed,
    "Activation checkpointing": torch_recipes.Checkpointed,
    "Fabric": torch_recipes.Fabric,
    "Accelerate": torch_recipes.Accelerate,
    "Lightning": torch_recipes.Lightning,
    "Transformers": torch_recipes.Transformers,
    "MONAI": torch_recipes.Monai,
    "Keras": keras_and_jax_recipes.Keras,
    "Flax NNX": keras_and_jax_recipes.FlaxNnx,
    "Flax Linen": keras_and_jax_recipes.FlaxLinen,
    "scikit-learn MLP": table_recipes.SklearnNetwork,
    "scikit-learn SGD": table_recipes.SklearnLinear,
    "XGBoost": table_recipes.XGBoost,
    "Table model": table_recipes.TableModel,
}


class Outcome(NamedTuple):
    swarm: Scores
    pooled: Scores
    misses: list[str]
    """The scores that are too far behind, and "sites" if a site's own model predicts otherwise than the export."""


class Row(NamedTuple):
    """A recipe and a task, by their names. Each method but `compare` needs a process of its own."""

    recipe: str
    task: str
    seed: int = 0

    def compare(self, context: BaseContext) -> Outcome:
        """Train in a swarm and on the pooled rows, and score both models."""
        tickets, founder_end = multiprocessing.Pipe()
        with tempfile.TemporaryDirectory() as name, ProcessPoolExecutor(SITES, context, max_tasks_per_child=1) as pool:
            folder = Path(name)
            members = [pool.submit(self.train_site, folder, 0, None, founder_end)]
            for site in range(1, SITES):
                while not tickets.poll(1):
                    if members[0].done():
                        members[0].result()
                members.append(pool.submit(self.train_site, folder, site, tickets.recv(), None))
            at_sites = [member.result() for member in as_completed(members)]
            references = [pool.submit(self.predict_with_export, folder), pool.submit(self.train_pooled)]
            exported, pooled = (reference.result() for reference in references)
        task = TASKS[self.task]
        scores = [task.score(predictions, self._draw_test_rows()[1]) for predictions in (exported, pooled)]
        misses = task.find_misses(*scores)
        if not all(np.allclose(predictions, exported, rtol=1e-4, atol=1e-5) for predictions in at_sites):
            misses.append("sites")
        return Outcome(scores[0], scores[1], misses)

    def train_site(self, folder: Path, site: int, ticket: str | None, tickets: Connection | None) -> Array:
        """Train one member, and return the predictions of the model with which its script ends."""
        recipe = self._build(site)
        create: dict[str, Any] = {"invite": [f"site{number}" for number in range(1, SITES)]}
        if tickets is not None:
            create["on_ticket"] = lambda _, ticket: tickets.send(ticket)
        if recipe.rounds is not None:
            create["rounds"] = recipe.rounds
        swarm = {
            "home": folder / str(site),
            "ticket": ticket,
            "create": create,
            "listen": "127.0.0.1:0",
            "timeout": TIMEOUT,
        }
        x, y = (np.split(values, SITES)[site] for values in self._draw_training_rows())
        recipe.train(x, y, swarm)
        return recipe.predict(self._draw_test_rows()[0])

    def predict_with_export(self, folder: Path) -> Array:
        """Return the predictions of a new model that has loaded a joining member's export."""
        recipe = self._build(SITES)
        export = folder / ("export.safetensors" if recipe.export_option == "--out" else "export")
        arguments = ["export", "--home", str(folder / "1"), recipe.export_option, str(export)]
        subprocess.run([sys.executable, "-m", "swarmp2p", *arguments], check=True, stdout=subprocess.DEVNULL)
        recipe.load(export)
        return recipe.predict(self._draw_test_rows()[0])

    def train_pooled(self) -> Array:
        """Return the predictions of the model that the framework trains on all rows, from the founder's initial weights."""
        recipe = self._build(0)
        recipe.train(*self._draw_training_rows(), None)
        return recipe.predict(self._draw_test_rows()[0])

    def _build(self, site: int) -> Recipe:
        os.environ["OMP_NUM_THREADS"] = "1"
        warnings.simplefilter("ignore")
        logging.disable(logging.WARNING)
        return RECIPES[self.recipe](TASKS[self.task], 10 * self.seed + site)

    def _draw_training_rows(self) -> tuple[Array, Array]:
        recipe = RECIPES[self.recipe]
        return TASKS[self.task].draw(SITES * recipe.site_rows, self.seed, as_voxels=recipe.uses_voxels)

    def _draw_test_rows(self) -> tuple[Array, Array]:
        return TASKS[self.task].draw(TEST_ROWS, TEST_SEED, as_voxels=RECIPES[self.recipe].uses_voxels)
