"""Everything that one member can decode from a swarm of ready-made learners, and its search for another site's rows.

The search knows the swarm's codec and the tensors' meaning, but nothing of the learners' checks. This file also runs on
release 0.6.0.
"""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory

import numpy as np
import trio
import trio.testing

from swarmp2p import LearnerFailed, PeerSettings, Result, SwarmError
from swarmp2p.ml.merge.chunk_layout import ChunkedTensorReader, iter_tensor_element_batches, make_bytes_chunk_reader
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import read_schema, read_weights
from swarmp2p.testing.memory_swarm import open_memory_swarm

COLUMNS = 30
CLASSES = [0, 1, 2]
ROUNDS = 3
TOLERANCE = 0.02
"""The relative distance below which a vector counts as a combination of the secret rows. `int8` is within 1%."""
KEEPING = PeerSettings(keep_rounds=100, linger=1)
"""The local choice of a curious member, which no sender can see."""


def draw_site(seed: int, rows: int, classes: int = 3) -> tuple[np.ndarray, np.ndarray]:
    y = np.arange(rows) % classes
    x = np.random.default_rng(seed).normal(size=(rows, COLUMNS))
    x[:, :2] += 3 * np.eye(3)[y, :2]
    return x.astype(np.float32), y


def plant(case: str) -> tuple[dict[str, tuple[np.ndarray, np.ndarray]], np.ndarray]:
    """Return each site's table, and the secret rows of the site "victim"."""
    if case == "rare class":
        tables = {"reader": draw_site(0, 120, 2), "other": draw_site(1, 200, 2), "victim": draw_site(2, 150, 2)}
        tables["victim"][1][7] = 2
        return tables, tables["victim"][0][7:8]
    rows = {"one row": 1, "tiny site": 4}[case]
    tables = {"reader": draw_site(0, 120), "other": draw_site(1, 200), "victim": draw_site(2, rows)}
    return tables, tables["victim"][0]


# The learners


def make_numpy(x, y, **options):
    from swarmp2p.adapters.numpy import NumpyLearner

    return NumpyLearner(start_softmax(), lambda weights: step_softmax(weights, x, y), weight=len(y), **options)


def start_softmax():
    return {"w": np.zeros((COLUMNS, len(CLASSES)), np.float32), "b": np.zeros(len(CLASSES), np.float32)}


def step_softmax(weights, x, y):
    odds = np.exp(x @ weights["w"] + weights["b"])
    error = (odds / odds.sum(axis=1, keepdims=True) - np.eye(len(CLASSES))[y]) / len(y)
    weights["w"] -= (0.1 * x.T @ error).astype(np.float32)
    weights["b"] -= (0.1 * error.sum(axis=0)).astype(np.float32)


def build_torch(x, y):
    """Return a model, its loader and its step."""
    import torch

    model = torch.nn.Linear(COLUMNS, len(CLASSES))
    for parameter in model.parameters():
        torch.nn.init.zeros_(parameter)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def step(inputs, targets):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(inputs), targets).backward()
        optimizer.step()

    dataset = torch.utils.data.TensorDataset(torch.tensor(x), torch.tensor(y))
    return model, torch.utils.data.DataLoader(dataset, batch_size=32), step


def make_torch(x, y):
    from swarmp2p.adapters.torch_learner import TorchLearner

    return TorchLearner(*build_torch(x, y))


def build_keras():
    os.environ.setdefault("KERAS_BACKEND", "torch")
    import keras

    model = keras.Sequential([keras.Input((COLUMNS,)), keras.layers.Dense(len(CLASSES), kernel_initializer="zeros")])
    model.compile(keras.optimizers.SGD(0.1), keras.losses.SparseCategoricalCrossentropy(from_logits=True))
    return model


def make_keras(x, y):
    model = build_keras()
    from swarmp2p.adapters.keras_learner import KerasLearner

    return KerasLearner(model, x, y)


def build_sklearn():
    from sklearn.linear_model import SGDClassifier

    return SGDClassifier(loss="log_loss", learning_rate="constant", eta0=0.01, random_state=0)


def make_sklearn(x, y):
    from swarmp2p.adapters.sklearn import SklearnLearner

    return SklearnLearner(build_sklearn(), x, y, classes=CLASSES)


def make_pipeline(x, y):
    from sklearn.pipeline import Pipeline
    from sklearn.preprocessing import StandardScaler

    from swarmp2p.adapters.sklearn import SklearnLearner

    return SklearnLearner(Pipeline([("scale", StandardScaler()), ("fit", build_sklearn())]), x, y, classes=CLASSES)


def make_bayes(x, y):
    from sklearn.naive_bayes import GaussianNB

    from swarmp2p.adapters.sklearn_bayes import GaussianNBLearner

    return GaussianNBLearner(GaussianNB(), x, y, classes=CLASSES)


def make_xgboost(x, y):
    import xgboost

    from swarmp2p.adapters.xgboost import TreeLearner

    params = {"objective": "multi:softprob", "num_class": len(CLASSES), "max_depth": 3, "nthread": 1}
    return TreeLearner(params, xgboost.DMatrix(x, y), members=3, trees=2 * ROUNDS)


def make_boosting(x, y):
    from swarmp2p.adapters.boosting import BoostingLearner

    return BoostingLearner(x, y, classes=CLASSES, max_trees=0)


LEARNERS = {
    "numpy": make_numpy,
    "torch": make_torch,
    "keras": make_keras,
    "sklearn": make_sklearn,
    "pipeline": make_pipeline,
    "bayes": make_bayes,
    "xgboost": make_xgboost,
    "boosting": make_boosting,
}


# What the reader sees


@dataclass
class View:
    """The tensors in the reader's home."""

    models: list[dict]
    updates: list[dict]
    result: Result | None = None
    """The reader's result, unless a site has stopped to ask a question."""

    @classmethod
    def read(cls, home: Path, rule: str, model: Path) -> "View":
        """Read all files with the tensors of `model` or of its updates, and decode the latter against every model."""
        wire, schema = rule_from_id(rule).wire, read_schema(model)
        files = [*_find_tensor_files(home)]
        layout = wire.schema(schema).tensors
        encoded = [file for file in files if not wire.plain and read_schema(file).tensors == layout]
        plain = [file for file in files if file not in encoded]
        heads = [file for file in plain if read_schema(file).head == schema.head]
        updates = [_decode(wire, file, head) for file in encoded for head in heads if not wire.masked]
        return cls([_copy(read_weights(file)) for file in plain], updates)

    def vectors(self) -> Iterator[np.ndarray]:
        """Yield the rows and columns of all tensors and of their differences, also without an intercept."""
        tensors = [*self.models, *self.updates]
        for name in {name for each in tensors for name in each}:
            versions = {each[name].tobytes(): each[name] for each in tensors if name in each}.values()
            if (first := next(iter(versions))).dtype.kind != "f" or not first.size:
                continue
            stack = np.stack([np.zeros(first.shape), *versions])
            differences = (stack[:, None] - stack[None]).reshape(-1, *first.shape)
            for axis, length in enumerate(first.shape, 1):
                if length in (COLUMNS, COLUMNS + 1):
                    lines = np.moveaxis(differences, axis, -1).reshape(-1, length)
                    yield from (lines[:, :COLUMNS], lines[:, -COLUMNS:])

    def column_statistics(self) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        """Yield the means and deviations of every scaler."""
        for each in (*self.models, *self.updates):
            if "scaler.exponent" in each and each["scaler.present"].all():
                unit = 2.0 ** each["scaler.exponent"]
                mean, square = (each[f"scaler.{name}"] / each["scaler.present"] for name in ("mean", "square"))
                yield unit * (each["scaler.origin"] + mean), unit * np.sqrt(np.maximum(square - mean**2, 1e-12))


def _find_tensor_files(home: Path) -> Iterator[Path]:
    for file in sorted(home.rglob("*")):
        with suppress(SwarmError, OSError):
            read_schema(file)
            yield file


def _copy(tensors: dict) -> dict:
    return {name: np.array(values) for name, values in tensors.items()}


def _decode(wire, update: Path, head: Path) -> dict:
    readers = [
        ChunkedTensorReader(read_schema(file), make_bytes_chunk_reader(file.read_bytes())) for file in (update, head)
    ]
    decoded = _copy(read_weights(head))
    for part in iter_tensor_element_batches(read_schema(head)):
        values = wire.read(readers[0], [part], readers[1])
        decoded[part.tensor.name].reshape(-1)[part.first : part.first + len(values)] = values
    return decoded


def watch(learners: dict, **terms) -> View:
    """Train in an in-memory swarm, and return what the member "reader" has or can download, including its exports."""
    results = []

    async def run(swarm, name: str, nursery: trio.Nursery) -> None:
        async with swarm.peer(name, learners[name]) as peer:
            result = await peer.run()
            if name == "reader":
                results.append(result)
                for which in ("best", "latest"):
                    await peer.export(swarm.folder / name / f"{which}.safetensors", which)
                nursery.cancel_scope.cancel()

    async def main(folder: Path) -> View:
        options = {"rounds": ROUNDS, "sync_interval": 2, "settings": KEEPING, "folder": folder} | terms
        async with open_memory_swarm(learners["reader"], [*learners], **options) as swarm:
            try:
                async with trio.open_nursery() as nursery:
                    for name in learners:
                        nursery.start_soon(run, swarm, name, nursery)
            except* LearnerFailed as failures:  # The table model may stop and ask for consent.
                if "until you decide" not in repr(failures):
                    raise
            for (
                name,
                store,
            ) in swarm.stores.items():  # A member may download any file, whether or not its merges need it.
                shutil.copytree(store._temporary.name, folder / "reader" / "received" / name)
            files = [*_find_tensor_files(folder / "reader")]
            model = next(file for file in files if read_schema(file).size == swarm.manifest.size)
            return replace(View.read(folder / "reader", swarm.manifest.rule, model), result=next(iter(results), None))

    with TemporaryDirectory() as folder:
        return trio.run(main, Path(folder), clock=trio.testing.MockClock(autojump_threshold=0))


# The search


def has_combination(vectors: np.ndarray, rows: np.ndarray) -> bool:
    """Return whether a vector is a combination of a few rows, which among 30 columns is no accident."""
    norms = np.linalg.norm(vectors, axis=1)
    basis = np.linalg.qr(rows.T.astype(np.float64))[0]
    missed = np.linalg.norm(vectors - vectors @ basis @ basis.T, axis=1)
    return bool((missed < TOLERANCE * norms)[norms > 1e-9].any())


def search_tensors(view: View, secret: np.ndarray) -> list[str]:
    statistics = [*view.column_statistics()]
    forms = [secret, *((secret - mean) / deviation for mean, deviation in statistics)]
    leaks = []
    if any(has_combination(vectors, rows) for vectors in view.vectors() for rows in forms):
        leaks.append("a tensor is a combination of the secret rows")
    if any(has_combination(mean[None], secret) for mean, _ in statistics):
        leaks.append("a scaler's mean is that of the secret rows")
    return leaks


def search_trees(view: View, reader, rows: np.ndarray) -> list[str]:
    """Load each model and update into the reader's own learner, and compare its trees with all sites' `rows`."""
    import xgboost

    leaks = set()
    for tensors in (*view.models, *view.updates):
        reader.set_weights(tensors)
        trees = json.loads(reader.booster.save_raw("json"))["learner"]["gradient_booster"]["model"]["trees"]
        for tree in trees:
            for node in np.flatnonzero(np.array(tree["left_children"]) >= 0):
                if np.float32(tree["split_conditions"][node]) in rows[:, tree["split_indices"][node]]:
                    leaks.add("a threshold is a patient's value")
        if trees:
            leaves = reader.booster.predict(xgboost.DMatrix(rows), pred_leaf=True).reshape(len(rows), -1)
            if any(np.unique(column, return_counts=True)[1].min() < 10 for column in leaves.T):
                leaks.add("a leaf has fewer than ten patients")
    return sorted(leaks)


def search_numeric_trees(objective: str, **options) -> list[str]:
    """Search the intercept, leaves and covers that a site sends. With these objectives, a cover is a number of rows."""
    import xgboost

    from swarmp2p.adapters.xgboost import TreeLearner

    x, _ = draw_site(2, 151)
    y = 100 + 10 * x[:, 0]
    if objective == "reg:squarederror":  # The mean would be about one patient's outcome, divided by the rows.
        y = np.zeros(len(x), np.float32)
        y[7:9] = 1234.5, 1e-5
    learner = TreeLearner({"objective": objective}, xgboost.DMatrix(x, y), place=0, members=1, trees=3, **options)
    learner.train(3)
    model = json.loads(learner.booster.save_raw("json"))["learner"]
    (intercept,) = json.loads(model["learner_model_param"]["base_score"])
    leaks = set()
    if np.isclose(y[y != 0, None], [intercept, intercept * len(y)], rtol=1e-6).any():
        leaks.add("the intercept gives a patient's outcome")
    trees = model["gradient_booster"]["model"]["trees"]
    values = np.array(trees[0]["split_conditions"])[np.array(trees[0]["left_children"]) < 0]
    if np.isclose(y[y != 0, None], intercept + values / 0.3, rtol=2e-7).any():
        leaks.add("a leaf gives a patient's outcome")
    leaves = learner.booster.predict(xgboost.DMatrix(x), pred_leaf=True).astype(int).T
    for tree, reached in zip(trees, leaves, strict=True):
        nodes, counts = np.unique(reached, return_counts=True)
        if ((np.array(tree["sum_hessian"])[nodes] == counts) & (counts % 10 > 0) & (counts < 100)).any():
            leaks.add("a cover gives a leaf's exact number of patients")
    return sorted(leaks)


def find_learner_leaks(learner: str, case: str, codec: str | None = None) -> list[str]:
    """Return what the reader learns about the victim's few rows."""
    tables, secret = plant(case)
    learners = {name: LEARNERS[learner](*table) for name, table in tables.items()}
    view = watch(learners, **({} if codec is None else {"codec": codec}))
    assert view.updates if codec else len(view.models) > 1, "The reader has found nothing to search."
    if learner == "xgboost":
        return search_trees(view, learners["reader"], np.vstack([x for x, _ in tables.values()]))
    return search_tensors(view, secret)
