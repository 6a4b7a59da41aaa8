"""Which codec a new swarm gets, and that the small ones give the right results."""

import numpy as np
import pytest

from swarmp2p import AutoLearner, simulate
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import canonical_model_file_schema
from swarmp2p.ml.merge.buffers import mark_tensors_non_trainable
from swarmp2p.ml.merge.codec_choice import describes_stored_rule, rule_for_model, rule_with_codec
from swarmp2p.ml.merge.method_tensors import MOMENTUM_TENSOR
from swarmp2p.ml.merge.registry import require_current_rule, rule_from_draft

INT8 = "weighted_mean/1;down=int8.2;wire=int8.4"
MASKED = "weighted_mean;codec=masked"


def schema_of(elements, *, has_auto=True, untrained=()):
    method = [(MOMENTUM_TENSOR, "F32", (1,))] if has_auto else []
    return mark_tensors_non_trainable(canonical_model_file_schema([("w", "F32", (1, elements)), *method]), untrained)


@pytest.mark.parametrize(
    ("rule", "model", "expected"),
    [
        ("weighted_mean", schema_of(4096), INT8),
        ("weighted_mean", schema_of(4095), "weighted_mean/1"),
        ("weighted_mean", schema_of(4096, has_auto=False), "weighted_mean/1"),
        ("weighted_mean", schema_of(4096, untrained=["w"]), "weighted_mean/1"),
        ("weighted_mean/1", schema_of(4096), "weighted_mean/1"),
        (rule_with_codec("weighted_mean", "plain"), schema_of(4096), "weighted_mean/1"),
        (rule_with_codec("weighted_mean", "int8"), schema_of(4096, has_auto=False), INT8),
        ("krum", schema_of(4096), "krum/1;down=int8.2;f=1;wire=int8.4"),
        (MASKED, schema_of(4096), "weighted_mean/1;down=int8.2;mask_bits=16;wire=masked.2"),
        (MASKED, schema_of(4096, has_auto=False), "weighted_mean/1;wire=masked.2"),
        (f"{MASKED};mask_bits=64", schema_of(4096), "weighted_mean/1;wire=masked.2"),
        (f"{MASKED};top=1", schema_of(4096), "weighted_mean/1;top=1;wire=masked"),
    ],
)
def test_only_large_tensors_that_gradients_train_are_rounded_by_default(rule, model, expected):
    assert rule_for_model(rule, model).id == expected


@pytest.mark.integration
@pytest.mark.parametrize(
    ("rule", "stored", "expected"),
    [
        ("weighted_mean", "weighted_mean/1", True),
        ("weighted_mean", INT8, True),
        ("weighted_mean;codec=int8", "weighted_mean/1;down=int8;wire=int8.3", True),
        ("fedavgm", "fedavgm/1;momentum=0.9;rate=1.0", True),
        (MASKED, "weighted_mean/1;wire=masked", True),
        (f"{MASKED};top=70", "weighted_mean/1;top=70;wire=masked", True),
        (MASKED, "weighted_mean/1", False),
        ("weighted_mean", "weighted_mean/1;wire=masked", False),
        ("weighted_mean;codec=plain", INT8, False),
        ("weighted_mean;codec=int4", INT8, False),
        ("fedavgm;rate=0.5", "fedavgm/2;momentum=0.9;rate=1.0", False),
    ],
)
def test_a_stored_swarm_resumes_with_the_rule_that_created_it(rule, stored, expected):
    assert describes_stored_rule(rule, stored) is expected


@pytest.mark.parametrize(
    ("rule", "current"),
    [
        ("weighted_mean;range=8;top=5000;codec=masked", MASKED),
        ("coordinate_median/1;group=4;wire=masked", "coordinate_median;group=4;codec=masked"),
        ("weighted_mean/1;down=int8;wire=int8.3", "weighted_mean;down=int8;codec=int8"),
    ],
)
def test_a_new_swarm_is_told_the_current_codec(rule, current):
    with pytest.raises(ConfigError, match=f'rule = "{current}"'):
        require_current_rule(rule)
    require_current_rule(current)


class Solver:
    """A learner that reaches the result of `solve` in one round."""

    def __init__(self, shape, solve, weight=1):
        self.values, self.solve, self.weight = np.zeros(shape, np.float32), solve, weight

    def train(self, interval):
        self.values = np.broadcast_to(self.solve(), self.values.shape).astype(np.float32)

    def evaluate(self):
        return None

    def get_weights(self):
        return {"w": self.values}

    def set_weights(self, weights):
        self.values = weights["w"]


@pytest.mark.integration
@pytest.mark.parametrize("shape", [(1,), (64, 64)])
@pytest.mark.parametrize("rule", [MASKED, f"{MASKED};mask_bits=16;down=plain"])
@pytest.mark.parametrize(
    ("means", "weights", "expected"), [((0, 1, 1), (8000, 1000, 1000), 0.2), ((400, 500, 600), (1, 1, 1), 500)]
)
def test_masks_give_the_mean_in_the_first_round(shape, rule, means, weights, expected):
    history = simulate(
        lambda member: Solver(shape, lambda: means[member], weights[member]), members=3, rounds=1, rule=rule
    )
    assert history.final["w"] == pytest.approx(expected, rel=2e-4)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("settings", "outputs", "rounds", "tolerance"),
    [
        ({"codec": "int8"}, 1, 1, 1e-6),
        ({"codec": "int8"}, 1024, 3, 0.02),
        ({"rule": f"{MASKED};mask_bits=16"}, 1, 1, 1e-6),
        ({"rule": f"{MASKED};mask_bits=16;down=plain"}, 1024, 1, 1e-4),
        ({"rule": f"{MASKED};mask_bits=16"}, 1024, 3, 0.02),
        ({"rule": MASKED}, 1024, 1, 1e-6),
    ],
)
def test_a_regression_with_an_unscaled_column_reaches_its_loss(settings, outputs, rounds, tolerance):
    rng = np.random.default_rng(0)
    x = rng.normal(size=(3, 300, 4)) * [1, 1, 1, 20_000] + [0, 0, 0, 50_000]
    y = x @ (rng.uniform(0.5, 1.5, (outputs, 4)) * [1, -1, 1, 0.00005]).T + rng.normal(0, 0.5, (3, 300, outputs))

    def make_learner(member):
        return Solver((outputs, 4), lambda: np.linalg.lstsq(x[member], y[member])[0].T)

    def loss(**settings):
        return np.square(x @ simulate(make_learner, members=3, rounds=rounds, **settings).final["w"].T - y).mean()

    assert loss() == pytest.approx(0.25, rel=0.1)
    assert loss(**settings) == pytest.approx(loss(), rel=tolerance)
    if outputs > 1:
        assert loss(rule="weighted_mean/1;down=int8;wire=int8.3") > 1


def test_a_wrapped_learner_sends_a_quarter_and_an_own_one_stays_exact():
    values = np.random.default_rng(0).normal(size=(3, 100, 100)).astype(np.float32)
    own = simulate(lambda member: Solver((100, 100), lambda: values[member]), members=3, rounds=1)
    wrapped = simulate(lambda member: AutoLearner(Solver((100, 100), lambda: values[member])), members=3, rounds=1)
    assert own.final["w"] == pytest.approx(values.mean(axis=0), abs=1e-6)
    assert wrapped.final["w"] == pytest.approx(values.mean(axis=0), abs=0.08)
    assert wrapped.rounds[-1].bytes < 0.3 * own.rounds[-1].bytes


@pytest.mark.parametrize("change", [1e-7, 1e-6, 2e-5, 1e-3, 1, 1e4])
def test_a_merged_model_is_rebuilt_from_its_differences(change):
    """Weight decay alone changes a row by about 2e-5 of its values."""
    rng = np.random.default_rng(1)
    model = canonical_model_file_schema([("w", "F32", (200, 300))])
    steps = rule_from_draft("weighted_mean;codec=int8").steps(model)
    old = rng.normal(size=60_000).astype(np.float32)
    before = model.head + old.tobytes()
    merged = bytearray(model.head + (old * np.float32(1 - change)).tobytes())
    steps.round(0, memoryview(merged), before)
    rebuilt = bytearray(len(merged))
    steps.decode(0, steps.encode(0, merged, before), before, memoryview(rebuilt))
    assert rebuilt == merged
