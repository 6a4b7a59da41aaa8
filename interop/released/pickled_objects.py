"""Pickle one object of each kind into `pickles/`, and write what it contains or predicts to `pickles/expected.json`."""

import json
import pickle
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray
from sklearn.linear_model import SGDClassifier

from swarmp2p import BlockingSwarmPeer, ConfigError, PeerSettings, simulate, swarm_scaler
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.sklearn import SklearnLearner


def make_rows(seed: int, count: int = 300) -> tuple[NDArray[Any], NDArray[Any]]:
    """Return unscaled features, and labels that only trees can learn."""
    x = np.random.default_rng(seed).normal(50, 10, (count, 3))
    return x, (np.abs(x[:, 0] - 50) > 8).astype(int)


def describe(name: str, value: Any) -> Any:
    """Return the JSON values by which the object with this name is compared after it is unpickled."""
    rows = make_rows(9, 5)[0]
    if name == "boosting_learner":
        return value.predict_proba(rows)[:, 1].tolist()
    if name == "scaler":
        return value.transform(rows).ravel().tolist()
    if name == "numpy_learner":
        return np.concatenate([np.ravel(tensor) for _, tensor in sorted(value.get_weights().items())]).tolist()
    if name == "settings":
        return {"linger": value.linger, "keep_rounds": value.keep_rounds}
    if name == "error":
        return {"text": str(value), "hint": value.hint}
    return value.to_dict()


def make_objects() -> dict[str, Any]:
    x, y = make_rows(0)
    boosting = [BoostingLearner(*make_rows(seed), classes=[0, 1], max_trees=6) for seed in range(2)]
    boosting[0].set_weights(simulate(lambda member: boosting[member], members=2).final)
    linear = SklearnLearner(SGDClassifier(random_state=0), x - 50, y, classes=[0, 1])
    # `dict` stands for a step function that every process can import.
    arrays = NumpyLearner({"mean": np.float32([1, 2])}, dict, weight=20)
    with BlockingSwarmPeer.create(home="home", learner=linear, members=1, rounds=2, listen="127.0.0.1:0") as peer:
        rounds: list[Any] = []
        result = peer.run(rounds.append)
        status = peer.status()
    return {
        "boosting_learner": boosting[0],
        "numpy_learner": arrays,
        "scaler": swarm_scaler(x),
        "settings": PeerSettings(linger=7.0, keep_rounds=9),
        "round": rounds[-1],
        "status": status,
        "result": result,
        "error": ConfigError("The value is wrong.", "Pass another one."),
    }


def main() -> None:
    folder = Path("pickles")
    folder.mkdir()
    objects = make_objects()
    for name, value in objects.items():
        (folder / f"{name}.pickle").write_bytes(pickle.dumps(value))
    expected = {name: describe(name, value) for name, value in objects.items()}
    (folder / "expected.json").write_text(json.dumps(expected, indent=1))


if __name__ == "__main__":
    main()
