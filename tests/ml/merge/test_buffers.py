"""Merging of non-trainable tensors, such as BatchNorm running statistics."""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarmp2p.control.admin.founding import complete_draft_manifest
from swarmp2p.core.errors import SchemaMismatch
from swarmp2p.ml.merge.buffers import non_trainable_tensor_names
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.rule import Rule
from swarmp2p.ml.merge.tensors import read_schema, read_weights, write_weights
from swarmp2p.testing.local_swarm import local_draft
from tests.ml.merge.files import merge_file
from tests.peer.exported_run import run_and_export
from tests.quick_swarm import open_quick_swarm

MEMBERS, WEIGHTS, MERGES = 3, [3, 1, 2], 20


def first_network() -> dict[str, Any]:
    """Linear, BatchNorm, linear."""
    rng = np.random.default_rng(1)
    first = {"a": rng.normal(size=(4, 6)), "b": rng.normal(size=(6, 1)), "bias": np.zeros(1)}
    first |= {"norm.running_mean": np.zeros(6), "norm.running_var": np.ones(6)}
    return {name: array.astype(np.float32) for name, array in first.items()}


def train(net: dict[str, Any], member: int, round_: int) -> dict[str, Any]:
    """Run a few SGD steps on data whose variance depends on the member."""
    rng, rate, momentum = np.random.default_rng([member, round_]), np.float32(0.05), np.float32(0.3)
    net = dict(net)
    for _ in range(3):
        x = rng.normal(scale=0.1 + 0.1 * member, size=(32, 4)).astype(np.float32)
        hidden = x @ net["a"]
        mean, variance = hidden.mean(0), hidden.var(0)
        normal = (hidden - mean) / np.sqrt(variance + np.float32(1e-5))
        error = 2 * (normal @ net["b"] + net["bias"] - x.sum(1, keepdims=True)) / 32
        back = error @ net["b"].T
        back = (back - back.mean(0) - normal * (back * normal).mean(0)) / np.sqrt(variance + np.float32(1e-5))
        net["a"], net["b"] = net["a"] - rate * x.T @ back, net["b"] - rate * normal.T @ error
        net["bias"] = net["bias"] - rate * error.sum(0)
        for name, now in (("norm.running_mean", mean), ("norm.running_var", variance)):
            net[name] = net[name] + momentum * (now - net[name])
    return net


def merges(rule: Rule, folder: Path) -> Iterator[tuple[Any, Any]]:
    """Yield the members' running variances and the merged one for each round."""
    first, own, head, update = (folder / name for name in ("first", "own", "head", "update"))
    weights = write_weights(first_network(), first)
    with initial_model_file(rule, first) as genesis:
        models = [genesis.read_bytes()] * 2
    residuals: list[Path | None] = [None] * MEMBERS
    for round_ in range(MERGES):
        head.write_bytes(models[0])
        schema, updates, variances = read_schema(head), [], []
        for member in range(MEMBERS):
            trained = train(read_weights(head, names=weights.by_name()), member, round_)
            variances.append(trained["norm.running_var"])
            write_weights(trained, own, rule.weights_schema(schema))
            if rule.wire.plain:
                updates.append(own.read_bytes())
                continue
            left = folder / f"left {member} {round_ % 2}"
            rule.wire.encode(own, head, residuals[member], update, left)
            residuals[member] = left
            updates.append(update.read_bytes())
        models = [merge_file(rule, schema, updates, WEIGHTS, models[: rule.heads]), models[0]]
        tensor = schema.by_name()["norm.running_var"]
        yield np.stack(variances), np.frombuffer(models[0][tensor.start : tensor.stop], np.float32)


MEANS = ["fedavgm", "fedadam", "fedyogi", "fedavgm;wire=int8", "fedadam;wire=int8", "weighted_mean;wire=int8"]


@pytest.mark.integration
@pytest.mark.parametrize("text", [*MEANS, "norm_clipping", "coordinate_median;wire=int8", "multi_krum;wire=int8"])
def test_running_variance_stays_positive_and_is_averaged_by_mean_rules(text: str, tmp_path: Path) -> None:
    for theirs, merged in merges(rule_from_draft(text), tmp_path):
        assert (merged > 0).all()
        if text in MEANS:
            np.testing.assert_allclose(merged, np.average(theirs, axis=0, weights=WEIGHTS), rtol=1e-6)


def test_non_trainable_tensors_are_read_from_model_metadata(tmp_path: Path) -> None:
    """Without the metadata, float tensors of fewer than two dimensions count as non-trainable."""
    weights = {"scale": np.ones(3), "table": np.ones((2, 2)), "n": np.ones(2, np.int64)}
    ours, theirs = tmp_path / "ours", tmp_path / "theirs"
    assert non_trainable_tensor_names(write_weights(weights, ours, untrained=["table"])) == {"table"}
    save_file(weights, theirs, {"swarmp2p.untrained": '["table"]'})
    assert ours.read_bytes() == theirs.read_bytes()
    assert non_trainable_tensor_names(write_weights(ours, tmp_path / "again")) == {"table"}
    assert non_trainable_tensor_names(write_weights(weights, ours, untrained=[])) == frozenset()
    assert non_trainable_tensor_names(write_weights(weights, ours)) == {"scale"}
    del weights["table"]
    assert non_trainable_tensor_names(write_weights(weights, ours)) == frozenset()  # a whole network in one vector


def test_unknown_or_malformed_non_trainable_names_are_rejected(tmp_path: Path) -> None:
    weights, model = {"norm.running_var": np.ones(3)}, tmp_path / "model"
    with pytest.raises(
        SchemaMismatch, match="'running_var' is listed as non-trainable, but the model has no tensor"
    ) as caught:
        write_weights(weights, model, untrained=["running_var"])
    assert "'norm.running_var'" in caught.value.hint
    assert not model.exists()
    for text, word in (
        ('["var"]', "'var' is listed as non-trainable, but the model has no tensor"),
        ('"norm.running_var"', "not a list"),
        ("norm", "not a list"),
        ("[" * 10**5, "not a list"),
    ):
        save_file(weights, model, {"swarmp2p.untrained": text})
        with pytest.raises(SchemaMismatch, match=word):
            complete_draft_manifest(local_draft((bytes(20),), 2, 3, ("memory:",)), model)


class Norm:
    """A learner that counts steps in a 2-D buffer, and returns arrays or a file without swarmp2p metadata."""

    def __init__(self, file: Path | None) -> None:
        self.file = file
        self.net = {"w": np.zeros((2, 2), np.float32), "seen": np.zeros((1, 2), np.float32)}

    def train(self, interval: int) -> None:
        self.net = {name: array + np.float32(1) for name, array in self.net.items()}

    def evaluate(self) -> float:
        return 0.0

    def get_weights(self) -> Any:
        if self.file is None:
            return self.net
        save_file(self.net, self.file, {"format": "np"})
        return self.file

    def set_weights(self, weights: Any) -> None:
        self.net = weights if self.file is None else load_file(weights)


@pytest.mark.integration
@pytest.mark.parametrize("text", ["fedavgm;wire=int8", "fedadam", "weighted_mean", "fedavgm/1"])
async def test_swarm_respects_and_exports_the_non_trainable_list_of_the_initial_model(
    text: str, tmp_path: Path
) -> None:
    """Learners need not supply the list, and the exported model can start another swarm."""
    first, exported = tmp_path / "first", tmp_path / "exported"
    write_weights(Norm(None).net, first, untrained=["seen"])
    learners = {"alice": Norm(None), "bob": Norm(tmp_path / "bob's")}
    weights: Any = first
    async with open_quick_swarm(weights, [*learners], rounds=4, folder=tmp_path, rule=text) as swarm:
        await run_and_export(swarm, learners, exported)
    merged = load_file(exported)
    assert (merged["seen"] == 4).all() == (text != "fedavgm/1")
    assert (merged["w"] == 4).all() == (text == "weighted_mean")
    assert non_trainable_tensor_names(read_schema(exported)) == {"seen"}
