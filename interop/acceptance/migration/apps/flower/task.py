"""A linear regression whose result depends on the round, the client's state, its data and the order of the arrays."""

import time
from pathlib import Path

import numpy as np
from flwr.app import Array, ArrayRecord, ConfigRecord


def initial_model():
    """Return 12 arrays, so that their names do not sort in their order."""
    rng = np.random.default_rng(0)
    padding = [rng.normal(size=size).astype(np.float32) for size in range(1, 10)]
    return [rng.normal(size=(4, 2)).astype(np.float32), np.zeros(2, np.float32), *padding, np.zeros(1, np.float64)]


def load(context):
    index = context.node_config["partition-id"]
    rng = np.random.default_rng(1 + index)
    x = rng.normal(index / context.node_config["num-partitions"], size=(20 + 13 * index, 4)).astype(np.float32)
    return x, x @ np.arange(8, dtype=np.float32).reshape(4, 2) / 8 + index / 4


def train(model, rate, round_, context):
    """Take three steps, with momentum that is kept in the state. Evaluations change the state too."""
    (x, y), (weight, bias, *padding, counter) = load(context), model
    state = context.state
    velocity = state["optimizer"]["velocity"].numpy() if "optimizer" in state else np.zeros_like(weight)
    evaluations = len(state["history"]["rounds"]) if "history" in state else 0
    for _ in range(3):
        error = x @ weight + bias - y
        velocity = 0.5 * velocity + x.T @ error / len(x)
        weight, bias = weight - rate * velocity, bias - rate * error.mean(axis=0)
    state["optimizer"] = ArrayRecord({"velocity": Array(velocity)})
    if Path(f"pause-in-round-{round_}").exists() and not Path("paused").exists():
        Path("paused").touch()
        print("The client waits to be killed.")
        time.sleep(600)
    return [weight, bias, *(array * 0.9 + bias[0] / 10 for array in padding), counter + round_ * evaluations / 8], len(
        x
    )


def evaluate(model, round_, context):
    x, y = load(context)
    earlier = context.state["history"]["rounds"] if "history" in context.state else []
    context.state["history"] = ConfigRecord({"rounds": [*earlier, round_]})
    return float(((x @ model[0] + model[1] - y) ** 2).mean()), len(x)


def save(round_, model):
    np.savez(f"round-{round_}.npz", *model)
