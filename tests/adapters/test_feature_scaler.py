"""`swarm_scaler`: in a swarm of peers, every member scales as scikit-learn does on the pooled data."""

import copy
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pandas
import pytest
import torch
import trio
from safetensors.numpy import load_file
from sklearn.preprocessing import StandardScaler

import swarmp2p
from swarmp2p import load_weights
from swarmp2p.adapters.torch_feature_scaler import ScalerLayer
from swarmp2p.core.errors import ConfigError, SchemaMismatch
from tests.long_runs import long_cases
from tests.quick_swarm import open_quick_swarm

swarm_scaler = partial(swarmp2p.swarm_scaler, send_small_groups=True)
"""The scaler of a consenting member, because some of these tables have only a few rows."""
ROWS = {"alice": 31, "bob": 50, "carol": 8}
OFFSETS = np.array([0.0, 54.0, 2020.0, 1.7e9, 1e-7, 0.0])
DEVIATIONS = np.array([1.0, 9.0, 3.0, 3e6, 1e-9, 40.0])


def table(name: str) -> Any:
    """Return data with a per-member mean and variance. All members have missing values, and alice lacks the last column."""
    place = list(ROWS).index(name)
    x = np.random.default_rng(place).normal(size=(ROWS[name], len(OFFSETS))) * DEVIATIONS * (1 + place)
    x += OFFSETS + place * DEVIATIONS
    x[2:5, 1] = np.nan
    x[:, 5] = np.nan if name == "alice" else x[:, 5]
    return x


POOLED = np.concatenate([table(name) for name in ROWS])


class ScaledNumpyLearner:
    """A NumPy learner with a scaler and one weight that training increases."""

    def __init__(self, x: Any) -> None:
        self.scaler, self.slope = swarm_scaler(x), np.zeros((1, 2), np.float32)

    def train(self, interval: int) -> None:
        self.slope = self.slope + np.float32(interval)

    def evaluate(self) -> float:
        return 0.0

    def get_weights(self) -> Mapping[str, Any]:
        return {"slope": self.slope, **self.scaler.get_weights()}

    def set_weights(self, weights: Mapping[str, Any]) -> None:
        self.slope = weights["slope"]
        self.scaler.set_weights(weights)


class ScaledTorchLearner:
    """A PyTorch learner whose first layer is a scaler."""

    def __init__(self, x: Any) -> None:
        self.x = torch.from_numpy(x)
        self.model = torch.nn.Sequential(
            swarm_scaler(self.x, fill_missing=True), torch.nn.Linear(x.shape[1], 1).double()
        )
        self.get_weights, self.set_weights = self.model.state_dict, self.model.load_state_dict

    @property
    def scaler(self) -> Any:
        return self.model[0].scaler

    def train(self, interval: int) -> None:
        self.model(self.x).sum().backward()

    def evaluate(self) -> float:
        return 0.0


async def run(tmp_path: Path, kind: type[Any], **settings: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Run an in-memory swarm, and return the learners by name and the last merged model."""
    learners = {name: kind(table(name)) for name in ROWS}
    first = kind(table("alice")).get_weights()
    async with open_quick_swarm(first, list(ROWS), folder=tmp_path, min_updates=3, **settings) as swarm:

        async def run_learner(name: str) -> None:
            async with swarm.peer(name, learners[name], weight=ROWS[name]) as peer:
                async for _ in peer.rounds():
                    pass

        with trio.fail_after(60):
            async with trio.open_nursery() as nursery:
                for name in ROWS:
                    nursery.start_soon(run_learner, name)
        swarm.stores["bob"].export(swarm.chain.model.state().head, tmp_path / "head.safetensors")
        swarm.stores["bob"].export(swarm.chain.model.state().best, tmp_path / "best.safetensors")
    return learners, load_file(tmp_path / "head.safetensors")


@pytest.mark.parametrize(
    ("kind", "rounds", "rule"),
    [
        (ScaledTorchLearner, 1, "weighted_mean"),
        (ScaledNumpyLearner, 6, "weighted_mean;wire=int8"),
        (ScaledTorchLearner, 6, "fedavgm;momentum=0.7"),
        *long_cases(
            [
                (ScaledNumpyLearner, 1, "weighted_mean"),
                (ScaledTorchLearner, 6, "weighted_mean;wire=int8"),
                (ScaledNumpyLearner, 6, "fedavgm;momentum=0.7"),
            ]
        ),
    ],
)
async def test_members_scale_by_the_pooled_data(tmp_path: Path, kind: type[Any], rounds: int, rule: str) -> None:
    learners, _ = await run(tmp_path, kind, rounds=rounds, rule=rule)
    expected = StandardScaler().fit(POOLED)
    for learner in learners.values():
        np.testing.assert_allclose(learner.scaler.mean_, expected.mean_, rtol=1e-14, atol=1e-14)
        np.testing.assert_allclose(learner.scaler.scale_, expected.scale_, rtol=1e-13)


async def test_bf16_and_elastic_averaging_approximate_the_pooled_statistics(tmp_path: Path) -> None:
    expected = StandardScaler().fit(POOLED)
    rounded, _ = await run(tmp_path / "rounded", ScaledNumpyLearner, rounds=3, rule="weighted_mean;wire=bf16")
    elastic, _ = await run(tmp_path / "elastic", ScaledNumpyLearner, rounds=12, apply="elastic;alpha=0.5")
    for learner in (*rounded.values(), *elastic.values()):
        np.testing.assert_allclose(learner.scaler.scale_, expected.scale_, rtol=0.02)
        assert (np.abs(learner.scaler.mean_ - expected.mean_) < 0.02 * expected.scale_).all()


async def test_exported_model_accepts_unscaled_rows(tmp_path: Path) -> None:
    learners, _ = await run(tmp_path, ScaledTorchLearner, rounds=2)
    serving = torch.nn.Sequential(
        swarm_scaler(torch.empty(0, len(OFFSETS)), fill_missing=True), torch.nn.Linear(len(OFFSETS), 1).double()
    )
    serving.load_state_dict(load_weights(tmp_path / "best.safetensors", framework="torch"))
    rows = torch.from_numpy(table("bob"))
    assert torch.equal(serving.eval()(rows), learners["alice"].model(rows))


def merged(*each: Mapping[str, Any]) -> dict[str, Any]:
    """Return the unweighted mean of the members' weights."""
    return {
        name: sum(weights[name] for weights in each) / len(each) if value.dtype == np.float64 else value
        for name, value in each[0].items()
    }


def test_late_member_adopts_the_existing_statistics() -> None:
    first, alice, carol = (swarm_scaler(table(name)) for name in ("alice", "alice", "carol"))
    alice.set_weights(first.get_weights())
    head = merged(alice.get_weights())
    carol.set_weights(head)
    expected = StandardScaler().fit(table("alice")[:, :5])
    np.testing.assert_allclose(carol.scale_[:5], expected.scale_)
    # No earlier member had values in the last column, so carol keeps her own statistics and the next merge shares them.
    np.testing.assert_allclose(carol.scale_[5], np.std(table("carol")[:, 5]))
    alice.set_weights(merged(alice.get_weights(), carol.get_weights()))
    np.testing.assert_allclose(alice.scale_, carol.scale_)


def test_trained_model_keeps_its_scaler_statistics_when_loaded() -> None:
    """A saved model must behave the same wherever it is loaded, even if only one site trained it."""
    untrained, trained = (torch.nn.Sequential(swarm_scaler(torch.from_numpy(table("bob")))) for _ in range(2))
    trained(torch.zeros(1, 6))
    for saved, whose in ((untrained, "carol"), (trained, "bob")):
        loaded = torch.nn.Sequential(swarm_scaler(torch.from_numpy(table("carol"))))
        loaded.load_state_dict(copy.deepcopy(saved).state_dict())
        np.testing.assert_allclose(loaded[0].scaler.scale_, np.nanstd(table(whose), axis=0))


def test_scaler_layer_stays_float64_in_a_half_precision_model() -> None:
    x = torch.from_numpy(table("bob"))
    layer = swarm_scaler(x).half()
    assert isinstance(layer, ScalerLayer)
    assert {str(value.dtype) for value in layer.state_dict().values()} == {"torch.bool", "torch.int64", "torch.float64"}
    torch.testing.assert_close(layer(x), torch.from_numpy(StandardScaler().fit_transform(x)), equal_nan=True)
    assert layer(x.half()).dtype == torch.float16
    assert layer(torch.ones(1, 6, dtype=torch.int64)).dtype == torch.float32


def test_constant_columns_and_missing_values_scale_to_zero() -> None:
    x = np.array([[7.4, 0.1, np.nan], [7.4, 0.2, np.nan], [7.4, np.nan, np.nan]])
    np.testing.assert_array_equal(swarm_scaler(x).scale_, [1, np.std([0.1, 0.2]), 1])
    scaled = swarm_scaler(x, fill_missing=True).transform(x.astype(np.float32))
    assert scaled.dtype == np.float32
    np.testing.assert_allclose(scaled, [[0, -1, 0], [0, 1, 0], [0, 0, 0]], atol=1e-6)


def test_pandas_na_counts_as_a_missing_value() -> None:
    table = pandas.DataFrame({"age": [40, None, 60], "size": [1.5, 2.5, None], "smokes": [True, None, False]})
    nullable = table.astype({"age": "Int64", "size": "Float64", "smokes": "boolean"})
    for x in (table, nullable, nullable[["age"]]):
        scaler = swarm_scaler(x)
        np.testing.assert_array_equal(scaler.mean_, [50, 2, 0.5][: x.shape[1]])
        np.testing.assert_array_equal(np.isnan(scaler.transform(x)), x.isna())


def test_scaler_rejects_invalid_data_and_mismatched_weights() -> None:
    for x, said in (
        ([1.0, 2.0], r"two-dimensional data, but got the shape \(2,\)"),
        ([[1.0, np.inf], [1.0, 2.0]], r"Column 1 \(from 0\) contains an infinite value"),
        ([["1", "b"]], r"Column 1 \(from 0\) contains non-numeric values: .*b"),
        (pandas.DataFrame({"age": [1], "chol": ["200,5"]}), "Column chol contains non-numeric values: .*'200,5'"),
        (pandas.DataFrame({"age": [1], "since": pandas.to_datetime(["2024-01-01"])}), "Column since contains dates"),
        (pandas.DataFrame({"since": pandas.to_datetime(["2024-01-01"], utc=True)}), "Column since contains dates"),
    ):
        with pytest.raises(ConfigError, match=said):
            swarm_scaler(x)
    scaler = swarm_scaler([[1.0, 2.0]])
    with pytest.raises(ConfigError, match="has 3 columns, but the scaler expects 2"):
        scaler.transform([[1.0, 2.0, 3.0]])
    with pytest.raises(SchemaMismatch, match="scales 3 columns, but the local scaler has 2"):
        scaler.set_weights(swarm_scaler([[1.0, 2.0, 3.0]]).get_weights())
    with pytest.raises(SchemaMismatch, match=r"weights passed to the scaler lack the tensor scaler\.exponent"):
        scaler.set_weights({"slope": np.zeros(1)})


def test_member_with_a_different_unit_gets_one_warning_naming_the_column(caplog: pytest.LogCaptureFixture) -> None:
    """A binary feature that is merely rare at this site must not be mistaken for a different unit."""
    chance = np.random.default_rng(0)
    here = pandas.DataFrame(
        {"age": chance.normal(60, 10, 500), "chol": chance.normal(5.4, 1, 500), "rare": [1] + [0] * 499}
    )
    there = here.assign(chol=here.chol * 38.67, rare=[1, 0] * 250)
    mine, theirs = swarm_scaler(here), swarm_scaler(there)
    merged = swarm_scaler(pandas.concat([here, there])).get_weights() | {"scaler.first": np.zeros(1, np.bool_)}
    mine.set_weights(merged)
    mine.set_weights(merged)
    assert [message.split(" is ")[0] for message in caplog.messages] == ["The mean of column chol"]
    caplog.clear()
    theirs.set_weights(merged)
    assert not caplog.messages


def test_member_with_a_much_higher_missing_rate_gets_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """This happens if other sites encode missing values as 9999. An entirely missing column causes no warning."""
    here = pandas.DataFrame({"age": np.arange(100.0), "chol": [*np.arange(30.0), *[np.nan] * 70], "ca": np.nan})
    mine, full = swarm_scaler(here), here.assign(chol=np.arange(100.0) / 3, ca=np.arange(100.0))
    mine.set_weights(
        swarm_scaler(pandas.concat([here, full, full])).get_weights() | {"scaler.first": np.zeros(1, np.bool_)}
    )
    assert [
        "missing in 70% of this site's rows, compared with 23% of the rows across all sites" in message
        for message in caplog.messages
    ] == [True]
