"""Measures how aggregation rules and codecs affect accuracy: `python -m benchmarks.learning.merge_rules`.

Seven members train a small network on scikit-learn's digits, each on six of the ten classes, for 30 rounds of 20
batches. In a second run, one Byzantine member multiplies its weight change by -10. No peers run, but updates are
encoded and merged with the peers' code. The benchmark takes a minute, and is deterministic on a given machine.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import save_file
from sklearn.datasets import load_digits

from swarmp2p.core.errors import InvalidUpdate
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.ml.merge.chunk_layout import ChunkReadFunction
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.rule import RoundInputs, Rule
from swarmp2p.ml.merge.tensors import read_schema, read_weights, write_weights
from swarmp2p.ml.merge.validate import validate_model_update_file

RULES = (
    "weighted_mean", "weighted_mean;wire=bf16", "weighted_mean;wire=f16", "weighted_mean;wire=int8",
    "weighted_mean;wire=int4", "fedavgm;momentum=0.5", "fedadam;rate=0.02", "fedyogi;rate=0.02", "coordinate_median",
    "trimmed_mean", "trimmed_mean;wire=int8", "geometric_median", "krum", "multi_krum", "norm_clipping;norm=1.0",
)  # fmt: skip
MEMBERS = 7
ROUNDS = 30
STEPS = 20
BATCH_SIZE = 32
LEARNING_RATE = 0.3
HIDDEN_UNITS = 48
TEST_SIZE = 400
"""The number of held-out images."""

Weights = dict[str, Any]


class Digits:
    """The dataset, partitioned so that no member has all ten digits."""

    def __init__(self) -> None:
        pixels, labels = load_digits(return_X_y=True)
        order = np.random.default_rng(0).permutation(len(pixels))
        self.pixels = (pixels[order] / 16).astype(np.float32)
        self.labels = labels[order]
        known = [[(3 * member + k) % 10 for k in range(6)] for member in range(MEMBERS)]
        eligible = [np.flatnonzero(np.isin(self.labels[TEST_SIZE:], digits)) + TEST_SIZE for digits in known]
        self.partitions = [rows[member::MEMBERS] for member, rows in enumerate(eligible)]

    def train(self, start: Weights, member: int, seed: int) -> Weights:
        """Run one round of SGD on a member's images, and return the new weights."""
        rng = np.random.default_rng(seed)
        w = {name: value.copy() for name, value in start.items()}
        for _ in range(STEPS):
            rows = rng.choice(self.partitions[member], BATCH_SIZE)
            preactivation = self.pixels[rows] @ w["w1"] + w["b1"]
            hidden = np.maximum(preactivation, 0)
            scores = hidden @ w["w2"] + w["b2"]
            output_grad = np.exp(scores - scores.max(axis=1, keepdims=True))
            output_grad /= output_grad.sum(axis=1, keepdims=True)
            output_grad[np.arange(BATCH_SIZE), self.labels[rows]] -= 1
            output_grad /= BATCH_SIZE
            hidden_grad = (output_grad @ w["w2"].T) * (preactivation > 0)
            w["w2"] -= LEARNING_RATE * hidden.T @ output_grad
            w["b2"] -= LEARNING_RATE * output_grad.sum(axis=0)
            w["w1"] -= LEARNING_RATE * self.pixels[rows].T @ hidden_grad
            w["b1"] -= LEARNING_RATE * hidden_grad.sum(axis=0)
        return w

    def accuracy(self, w: Weights) -> float:
        """Return the accuracy on the held-out images."""
        hidden = np.maximum(self.pixels[:TEST_SIZE] @ w["w1"] + w["b1"], 0)
        return float(((hidden @ w["w2"] + w["b2"]).argmax(axis=1) == self.labels[:TEST_SIZE]).mean())


def run(rule: Rule, digits: Digits, folder: Path, attackers: int) -> tuple[float, int]:
    """Return the final accuracy and the size of an update in bytes."""
    rng = np.random.default_rng(1)
    w = {"w1": rng.normal(0, 0.2, (64, HIDDEN_UNITS)), "b1": np.zeros(HIDDEN_UNITS)}
    w |= {"w2": rng.normal(0, 0.2, (HIDDEN_UNITS, 10)), "b2": np.zeros(10)}
    head = folder / "head"
    local = folder / "own"
    save_file({name: value.astype(np.float32) for name, value in w.items()}, local)
    with initial_model_file(rule, local) as genesis:
        head.write_bytes(genesis.read_bytes())
    model = read_schema(head)
    weights = rule.weights_schema(model)
    previous_head = head.read_bytes()
    size = 0
    for number in range(ROUNDS):
        current = read_weights(head, names=weights.by_name())
        updates = []
        for member in range(MEMBERS):
            new = digits.train(current, member, 100 * number + member)
            if member < attackers:
                new = {name: current[name] - np.float32(10) * (value - current[name]) for name, value in new.items()}
            write_weights(new, local, weights)
            validate_model_update_file(local, weights)
            updates.append(encode_update(rule, local, head, folder / f"residual{member}"))
            size = len(updates[-1])
        heads = [head.read_bytes(), previous_head][: rule.heads]
        counts = [len(rows) for rows in digits.partitions]
        merge = rule.begin(RoundInputs(model, list(map(chunk_reader, updates)), counts, list(map(chunk_reader, heads))))
        previous_head = head.read_bytes()
        head.write_bytes(b"".join(bytes(merge.chunk(index)) for index in range(model.chunks)))
    return digits.accuracy(read_weights(head, names=weights.by_name())), size


def encode_update(rule: Rule, local: Path, head: Path, residual: Path) -> bytes:
    if rule.wire.plain:
        return local.read_bytes()
    update = local.with_name("update")
    new_residual = residual.with_suffix(".new")
    rule.wire.encode(local, head, residual if residual.exists() else None, update, new_residual)
    new_residual.replace(residual)
    return update.read_bytes()


def chunk_reader(file: bytes) -> ChunkReadFunction:
    return lambda index: file[index * CHUNK_SIZE : (index + 1) * CHUNK_SIZE]


def evaluate_rule(digits: Digits, rule_spec: str, attackers: int) -> tuple[float, int] | None:
    """Return the result of `run`, or None if an update became invalid, which would have ended the swarm."""
    with tempfile.TemporaryDirectory() as folder, np.errstate(all="ignore"):
        try:
            return run(rule_from_draft(rule_spec), digits, Path(folder), attackers)
        except InvalidUpdate:
            return None


def print_results(as_json: bool) -> None:
    """Print each rule's update size and accuracy."""
    digits = Digits()
    results = {}
    for rule_spec in RULES:
        honest, attacked = (evaluate_rule(digits, rule_spec, attackers) for attackers in (0, 1))
        size = (honest or attacked or (0, 0))[1]
        results[rule_spec] = {"bytes": size, "accuracy": honest and honest[0], "with a liar": attacked and attacked[0]}
        if not as_json:
            cells = [f"{each[0]:.3f}" if each else "none (updates became invalid)" for each in (honest, attacked)]
            print(
                f"{rule_spec:24} update {size:6,} bytes, accuracy {cells[0]}, with an attacker {cells[1]}", flush=True
            )
    if as_json:
        print(json.dumps(results))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.learning.merge_rules",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("--json", action="store_true")
    print_results(parser.parse_args().json)


if __name__ == "__main__":
    main()
