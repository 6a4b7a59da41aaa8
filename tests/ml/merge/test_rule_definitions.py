"""Every merge rule against its definition in NumPy."""

import io
from itertools import permutations, product
from typing import Any

import numpy as np
import pytest

from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.ml.merge.mean_kernels import MEAN_KERNELS_BY_DTYPE
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.robust_rules import order_statistics, pruned_sorting_network
from tests.ml.merge.files import merge_file, merged_values


@pytest.mark.parametrize("members", [1, 2, 3, 4, 5, 8, 9, 16, 33])
def test_median_and_trimmed_mean_match_numpy(members: int) -> None:
    vectors = np.random.default_rng(members).normal(size=(members, 40_000))
    median = merged_values(rule_from_draft("coordinate_median"), vectors)
    assert np.array_equal(median, np.median(vectors, axis=0))
    cut = int(0.2 * members)
    kept = np.sort(vectors, axis=0)[cut : members - cut]
    trimmed = merged_values(rule_from_draft("trimmed_mean;beta=0.2"), vectors)
    np.testing.assert_allclose(trimmed, kept.mean(axis=0), rtol=1e-12, atol=1e-13)


@pytest.mark.parametrize("count", [1, 2, 3, 5, 8, 11])
def test_sorting_networks_sort_all_zeros_and_ones(count: int) -> None:
    """By the 0-1 principle, a network that sorts all binary inputs sorts every input."""
    rows = [row.copy() for row in np.array(list(product([0.0, 1.0], repeat=count))).T]
    expected = np.sort(np.array(rows), axis=0)
    for wanted in [set(range(count)), {count // 2}, {0}, {count - 1}]:
        made = order_statistics([row.copy() for row in rows], wanted, rows[0].copy())
        assert np.array_equal(np.array(made), expected[sorted(wanted)])
    assert len(pruned_sorting_network(count, (count // 2,))) <= len(pruned_sorting_network(count, tuple(range(count))))


def test_large_sorting_network_matches_numpy() -> None:
    rows = np.random.default_rng(5).normal(size=(256, 50))
    made = order_statistics([row.copy() for row in rows], range(256), np.empty(50))
    assert np.array_equal(np.array(made), np.sort(rows, axis=0))


def test_the_geometric_median_minimises_the_sum_of_distances() -> None:
    rng = np.random.default_rng(3)
    vectors = rng.normal(size=(6, 50))
    weights = [1, 5, 2, 2, 3, 4]
    shares = np.array(weights) / sum(weights)

    def cost(point: Any) -> float:
        return float(shares @ np.linalg.norm(vectors - point, axis=1))

    median = merged_values(rule_from_draft("geometric_median;iterations=60"), vectors, weights)
    for _ in range(200):
        assert cost(median) <= cost(median + rng.normal(scale=rng.choice([1e-3, 1e-1, 1]), size=50)) + 1e-12
    # An arbitrarily distant outlier does not drag the median away.
    for far in (1e3, 1e9, 1e29):
        vectors[0] = far
        assert np.abs(merged_values(rule_from_draft("geometric_median"), vectors, weights)).max() < 5
    # The median of points on a line is the middle one.
    line = merged_values(rule_from_draft("geometric_median;iterations=100"), [[0.0], [1.0], [50.0]])
    assert line[0] == pytest.approx(1.0, abs=1e-3)


def test_krum_matches_its_definition() -> None:
    vectors = np.random.default_rng(4).normal(size=(9, 30))
    vectors[2] += 100
    vectors[7] -= 5
    squares = ((vectors[:, None] - vectors[None]) ** 2).sum(axis=2)
    scores = np.array([np.sort(np.delete(squares[i], i))[: 9 - 2 - 2].sum() for i in range(9)])
    assert np.array_equal(merged_values(rule_from_draft("krum;f=2"), vectors), vectors[scores.argmin()])
    best = np.sort(scores.argsort()[: 9 - 2 - 2])
    multi = merged_values(rule_from_draft("multi_krum;f=2"), vectors)
    np.testing.assert_allclose(multi, vectors[best].mean(axis=0), rtol=1e-12, atol=1e-14)
    assert 2 not in best


def test_krum_breaks_ties_by_lowest_address() -> None:
    assert merged_values(rule_from_draft("krum"), [[5.0], [1.0], [2.0], [3.0], [2.0], [9.0]])[0] == 2.0
    for few in permutations([[4.0], [8.0]]):
        assert merged_values(rule_from_draft("krum"), few)[0] == few[0][0]


def test_norm_clipping_matches_its_definition() -> None:
    rng = np.random.default_rng(6)
    head, vectors = rng.normal(size=40), rng.normal(size=(5, 40))
    weights, norm = [3, 1, 4, 1, 5], 4.0
    delta = vectors - head
    factors = np.minimum(1, norm / np.linalg.norm(delta, axis=1)) * weights / sum(weights)
    clipped = merged_values(rule_from_draft(f"norm_clipping;norm={norm}"), vectors, weights, [head])
    np.testing.assert_allclose(clipped, head + factors @ delta, rtol=1e-12, atol=1e-13)
    assert np.linalg.norm(clipped - head) <= norm


def test_fedavgm_matches_its_definition() -> None:
    """The rule stores no velocity, but must match a reference that does over several rounds."""
    rng = np.random.default_rng(7)
    rule, momentum, rate = rule_from_draft("fedavgm;momentum=0.8;rate=0.5"), 0.8, 0.5
    models, velocity = [rng.normal(size=20)], np.zeros(20)
    before = models[0]
    for _ in range(6):
        vectors = models[-1] + rng.normal(size=(3, 20))
        made = merged_values(rule, vectors, [1, 2, 3], [models[-1], before])
        velocity = momentum * velocity + np.average(vectors - models[-1], axis=0, weights=[1, 2, 3])
        np.testing.assert_allclose(made, models[-1] + rate * velocity, rtol=1e-9, atol=1e-10)
        before = models[-1]
        models.append(made)


@pytest.mark.parametrize("name", ["fedadam", "fedyogi", "flower_fedadam", "flower_fedyogi"])
def test_fedadam_and_fedyogi_match_their_definitions(name: str) -> None:
    """Only the global model holds the moments. Learners and updates have just the weights."""
    rng = np.random.default_rng(8)
    rule = rule_from_draft(f"{name};beta1=0.7;beta2=0.9;rate=0.1;tau=0.01")
    weights = canonical_model_file_schema([("a", "F32", (9,)), ("n", "I64", (2,)), ("z", "F64", (4,))])
    model = rule.model_schema(weights)
    assert rule.weights_schema(model) == rule.update_schema(model) == weights
    counter = [":steps"] * (name == "flower_fedadam")
    assert [tensor.name for tensor in model.tensors] == [*counter, "n", "z", "z:m", "z:v", "a", "a:m", "a:v"]
    state: dict[str, Any] = {"a": np.zeros(9), "z": np.ones(4)}
    genesis = io.BytesIO()
    genesis.write(model.head)
    for tensor in model.tensors:
        if not rule.write_state(weights, genesis, tensor):
            genesis.write(
                np.asarray(state.get(tensor.name, np.zeros(2)), MEAN_KERNELS_BY_DTYPE[tensor.dtype][0]).tobytes()
            )
    head = genesis.getvalue()
    second = 0 if name.startswith("flower") else 1e-4
    moments = {key: (np.zeros_like(value), np.full_like(value, second)) for key, value in state.items()}
    for round_ in range(1, 6):
        rate = 0.1 * np.sqrt(1 - 0.9 ** (round_ + 1)) / (1 - 0.7 ** (round_ + 1)) if counter else 0.1
        updates = []
        for _ in range(3):
            sent = {key: value + rng.normal(size=value.shape) for key, value in state.items()} | {"n": np.ones(2)}
            updates.append(
                {t.name: np.asarray(sent[t.name], MEAN_KERNELS_BY_DTYPE[t.dtype][0]) for t in weights.tensors}
            )
        files = [weights.head + b"".join(u[t.name].tobytes() for t in weights.tensors) for u in updates]
        head = merge_file(rule, model, files, [1, 1, 2], [head])
        for key, value in state.items():
            d = np.average([u[key] for u in updates], axis=0, weights=[1, 1, 2]) - value
            m, v = moments[key]
            m = 0.7 * m + 0.3 * d
            v = 0.9 * v + 0.1 * d**2 if name.endswith("fedadam") else v - 0.1 * d**2 * np.sign(v - d**2)
            moments[key] = m, v
            state[key] = value + rate * m / (np.sqrt(v) + 0.01)
            tensor = model.by_name()[key]
            made = np.frombuffer(head[tensor.start : tensor.stop], MEAN_KERNELS_BY_DTYPE[tensor.dtype][0])
            np.testing.assert_allclose(made, state[key], rtol=1e-4, atol=1e-4)
