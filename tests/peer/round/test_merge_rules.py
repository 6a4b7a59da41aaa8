"""Swarms with every merge rule, wire format and apply rule."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file, save_file

from swarmp2p.control.admin.founding import complete_draft_manifest
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.round.residual import COMPRESSION_RESIDUAL_FILE
from swarmp2p.testing.local_swarm import local_draft
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_swarm import MemorySwarm, run_all
from tests.harness.clocks import run_trio
from tests.long_runs import long_cases
from tests.peer.exported_run import run_and_export
from tests.peer.memory_swarm_support import PATIENT
from tests.peer.round.merge_rules_support import NAMES, SEED, SIZE, Drift, run, start
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration

QUICK_RULES = ("fedadam", "norm_clipping")
"""A rule with a state and a robust one. tests/combinations compares every rule with a reference."""
QUICK_WIRES = ("int4",)


Plain = tuple[MemorySwarm, dict[str, Drift], np.ndarray]


@pytest.fixture(scope="module")
def plain(tmp_path_factory: pytest.TempPathFactory) -> Plain:
    """The baseline: an uncompressed weighted-mean swarm, its learners and its final model."""
    folder = tmp_path_factory.mktemp("plain")
    swarm, learners = run_trio(run, folder, "weighted_mean")
    return swarm, learners, load_file(folder / "head.safetensors")["mean"]


@pytest.mark.parametrize("name", QUICK_RULES)
async def test_a_rule_sets_the_leaders_and_hides_its_state_from_learners(tmp_path: Path, name: str) -> None:
    swarm, learners = await run(tmp_path, name, members=3)
    rule = rule_from_id(swarm.manifest.rule)
    assert swarm.manifest.k_max == rule.max_leaders
    head = load_file(tmp_path / "head.safetensors")
    assert 0 < head["mean"][-1] < 20
    assert list(head["seen"]) == [3, 3, 3]
    for learner in learners.values():
        assert all(names == {"mean", "seen"} for names in learner.seen)


@pytest.mark.parametrize(
    "wire", [*QUICK_WIRES, *long_cases(sorted({*UPDATE_CODECS_BY_NAME} - {*QUICK_WIRES, "plain"}))]
)
async def test_compressed_updates_are_smaller_and_approximate_the_plain_result(
    tmp_path: Path, wire: str, plain: Plain
) -> None:
    swarm, _ = await run(tmp_path, f"weighted_mean;wire={wire}")
    config = swarm.manifest.config()
    rule = rule_from_id(swarm.manifest.rule)
    update = rule.update_schema(read_schema(tmp_path / "head.safetensors"))
    assert config.update_size == update.size
    assert rule.wire.sent(update) < 0.53 * config.size
    mean = load_file(tmp_path / "head.safetensors")["mean"]
    whole, _, expected = plain
    assert 0 < np.abs(mean - expected).max() < {"int4": 0.1, "sparse": 4, "topk": 4}.get(wire.partition(".")[0], 0.02)
    assert (whole.manifest.update_size, whole.manifest.update_schema) == (0, b"")


async def test_error_feedback_adds_the_residual_to_the_next_update(tmp_path: Path) -> None:
    """The residual survives a restart, and a corrupt one is discarded."""
    weights = {"mean": np.zeros(600, np.float32)}
    names = NAMES[:2]

    class Slow:
        """Moves most elements by an eighth of an int8 step, which a single update rounds to zero."""

        def __init__(self) -> None:
            self.weights = dict(weights)

        def train(self, interval: int) -> None:
            self.weights["mean"] = self.weights["mean"] + np.float32(1e-3)
            self.weights["mean"][::100] += np.float32(1)

        def evaluate(self) -> None:
            return None

        def get_weights(self) -> Mapping[str, Any]:
            return self.weights

        def set_weights(self, new: Mapping[str, Any]) -> None:
            self.weights = dict(new)

    async with open_quick_swarm(
        weights, names, rounds=12, folder=tmp_path, seed=SEED, rule="weighted_mean/1;down=int8;wire=int8.3"
    ) as swarm:

        async def some(name: str, rounds: int) -> None:
            async with swarm.peer(name, Slow()) as peer:
                await peer.wait_for_round(rounds - 1)

        for until in (6, 12):
            with trio.fail_after(120):
                async with trio.open_nursery() as nursery:
                    for name in names:
                        nursery.start_soon(some, name, until)
            for name in names:
                residual = load_file(tmp_path / name / COMPRESSION_RESIDUAL_FILE)["mean"]
                assert 0 < np.abs(residual).max() < 0.005
        (tmp_path / names[0] / COMPRESSION_RESIDUAL_FILE).write_bytes(b"broken")
        swarm.stores[names[0]].export(swarm.chain.model.state().head, tmp_path / "head.safetensors")
    mean = load_file(tmp_path / "head.safetensors")["mean"]
    assert mean[1] == pytest.approx(12e-3, abs=0.005)
    assert mean[1] != 0


async def test_finished_member_accumulates_no_residual(tmp_path: Path) -> None:
    """Its unchanged weights already contain what the last update left out."""

    class Finished(Drift):
        finished = True

        def set_weights(self, weights: Mapping[str, Any]) -> None:
            """Ignore the merged model."""

    names = NAMES[:2]
    finished, other = Finished(1.0), Drift(2.0)
    finished.train(1)
    async with open_quick_swarm(
        start(), names, rounds=4, folder=tmp_path, seed=SEED, rule="weighted_mean;wire=sparse"
    ) as swarm:
        with trio.fail_after(120):
            await run_all(swarm, dict(zip(names, (finished, other), strict=True)))
    left = [np.abs(load_file(tmp_path / name / COMPRESSION_RESIDUAL_FILE)["mean"]).max() for name in names]
    assert left[0] == 0 < left[1]


async def test_elastic_members_train_on_from_their_own_weights(tmp_path: Path, plain: Plain) -> None:
    swarm, learners = await run(tmp_path, "weighted_mean", apply="elastic;alpha=0.5")
    assert swarm.manifest.apply == "elastic/1;alpha=0.5"
    head = load_file(tmp_path / "head.safetensors")["mean"]
    ends = [learner.weights["mean"][-1] for learner in learners.values()]
    assert len({float(end) for end in ends}) == len(learners)
    assert min(ends) < head[-1] < max(ends)
    other, others, _ = plain
    assert len({float(learner.weights["mean"][-1]) for learner in others.values()}) == 1
    assert other.manifest.digest != swarm.manifest.digest


async def test_nesterov_members_progress_faster_and_finish_with_the_head(tmp_path: Path, plain: Plain) -> None:
    swarm, learners = await run(tmp_path, "weighted_mean", apply="nesterov;momentum=0.5")
    assert swarm.manifest.apply == "nesterov/1;momentum=0.5"
    head = load_file(tmp_path / "head.safetensors")["mean"]
    for learner in learners.values():
        np.testing.assert_array_equal(learner.weights["mean"], head)
    assert head[-1] > plain[2][-1] > 0


async def test_optimizer_state_is_stored_in_the_head_but_not_exported(tmp_path: Path) -> None:
    async with open_quick_swarm(
        start(), NAMES[:2], rounds=2, folder=tmp_path, seed=SEED, rule="fedadam;rate=0.1"
    ) as swarm:
        learners = {name: Drift(number) for number, name in enumerate(NAMES[:2], 1)}
        exported = tmp_path / "exported.safetensors"
        await run_and_export(swarm, learners, exported)
        swarm.stores["bob"].export(swarm.chain.model.state().head, tmp_path / "head.safetensors")
    whole, weights = load_file(tmp_path / "head.safetensors"), load_file(exported)
    assert set(weights) == {"mean", "seen"}
    assert set(whole) == {"mean", "mean:m", "mean:v", "seen"}
    np.testing.assert_array_equal(weights["mean"], whole["mean"])
    assert (whole["mean:v"] > 0).all()
    assert swarm.manifest.size > 2.9 * exported.stat().st_size


def test_draft_completion_expands_and_validates_the_rule(tmp_path: Path) -> None:
    model = tmp_path / "model.safetensors"
    save_file(start(), model)

    def draft(**settings: Any) -> Manifest:
        return local_draft((bytes(20),), 5, 3, ("memory:",), **settings)

    krum = complete_draft_manifest(draft(rule="krum", min_updates=5), model)
    assert (krum.rule, krum.k_max) == ("krum/1;f=1", 1)
    assert complete_draft_manifest(draft(rule="trimmed_mean;beta=0.4", min_updates=3), model).k_max == 16
    adam = complete_draft_manifest(draft(rule="fedadam;tau=0.5", apply="elastic"), model)
    assert (adam.rule, adam.apply) == ("fedadam/2;beta1=0.9;beta2=0.99;rate=0.01;tau=0.5", "elastic/1;alpha=0.5")
    assert adam.update_size == read_schema(model).size
    with initial_model_file(rule_from_id(adam.rule), model) as genesis:
        assert (load_file(genesis)["mean:v"] == 0.25).all()
        assert genesis.stat().st_size == adam.size
        again = tmp_path / "genesis.safetensors"
        again.write_bytes(genesis.read_bytes())
    assert not genesis.exists()
    assert (
        complete_draft_manifest(adam, again) == complete_draft_manifest(adam, model) == adam
    )  # a joining member may check either file
    for settings, word in (
        ({"rule": "krum;f=2", "min_updates": 5}, "needs at least 7 updates"),
        ({"rule": "trimmed_mean", "min_updates": 3}, "needs at least 4 updates"),
        ({"rule": "median"}, "Unknown merge rule 'median'"),
        ({"rule": "fedavgm;momentum=2"}, "momentum=2"),
        ({"apply": "elastic;alpha=7"}, "alpha=7"),
    ):
        with pytest.raises(ConfigError, match=word) as caught:
            complete_draft_manifest(draft(**settings), model)
        assert caught.value.hint


async def test_earlier_heads_are_retained_and_refetched_after_data_loss(tmp_path: Path) -> None:
    """Two members, both of whom have to recompute every merge; one comes back on an empty disk."""
    names, rounds, left_after = NAMES[:2], 7, 3
    async with open_quick_swarm(
        start(), names, rounds=rounds, folder=tmp_path, seed=SEED, rule="fedavgm;momentum=0.5", f=1
    ) as swarm:

        async def bob() -> None:
            async with swarm.peer("bob", Drift(2.0)) as peer:
                await peer.wait_for_round(left_after - 1)
            swarm.stores["bob"].close()
            swarm.stores["bob"] = MemoryStore()
            await run_all(swarm, {"bob": Drift(2.0)})

        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_all, swarm, {"alice": Drift(1.0)})
                nursery.start_soon(bob)
        model = swarm.chain.model
        assert model.head_round == rounds
        models = {round_: result.merged for round_, result in model.results.items()}
        for name in names:
            assert {models[rounds - back] for back in range(3)} <= swarm.stores[name].digests()
        best = model.best_round
        gone = {round_ for round_ in models if round_ < rounds - 3} - {best, best - 1}
        assert gone
        assert not {models[round_] for round_ in gone} & swarm.stores["alice"].digests()


async def test_earlier_heads_returns_the_two_models_before_a_round(tmp_path: Path) -> None:
    """Finished rounds matter too, because their head may have to be recomputed."""
    async with open_quick_swarm(
        start(), ["alice"], rounds=5, folder=tmp_path, seed=SEED, rule="fedavgm;wire=int8"
    ) as swarm:
        genesis, seen = swarm.manifest.genesis, list[int]()

        with trio.fail_after(60):
            async with swarm.peer("alice", Drift(1.0)) as peer:
                async for _ in peer.rounds():
                    view, results = peer._ctx.view, swarm.chain.model.results
                    models = [genesis, genesis, *(results[r].merged for r in range(1, view.head_round + 1))]
                    seen.append(view.head_round)
                    for round_ in range(1, view.head_round + 1):
                        assert await peer._ctx.models.earlier_heads(round_) == [models[round_], models[round_ - 1]]
                    if view.round == view.head_round + 1:
                        assert await peer._ctx.models.earlier_heads(view.round) == [models[-1], models[-2]]
        assert seen[-1] == 5


class Liar(Drift):
    """Sends 1e20 in every element of whatever it has trained, and skips the check of its own update."""

    shares_statistics = True

    def get_weights(self) -> Mapping[str, Any]:
        return {**self.weights, "mean": np.full(SIZE, 1e20, np.float32)}


@pytest.mark.parametrize(
    ("rule", "withstands"),
    [
        ("weighted_mean", False),
        ("krum", True),
        ("trimmed_mean;wire=int8", True),
        *long_cases(
            [
                ("coordinate_median", True),
                ("trimmed_mean", True),
                ("geometric_median", True),
                ("multi_krum", True),
                ("geometric_median;wire=bf16", True),
            ]
        ),
    ],
)
async def test_only_robust_rules_withstand_one_byzantine_member_of_five(
    tmp_path: Path, rule: str, withstands: bool
) -> None:
    learners = {name: Drift(1.0 + number / 10) for number, name in enumerate(NAMES)} | {"erin": Liar(1.0)}
    async with open_quick_swarm(
        start(), NAMES, rounds=3, folder=tmp_path, seed=SEED, rule=rule, min_updates=5, settings=PATIENT
    ) as swarm:
        with trio.fail_after(60):
            await run_all(swarm, learners)
        swarm.stores["alice"].export(swarm.chain.model.state().head, tmp_path / "head.safetensors")
    mean = load_file(tmp_path / "head.safetensors")["mean"]
    # Three times half-way from 0 to numbers from 1.0 to 1.3.
    assert (0.8 < mean[-1] < 1.2 and abs(mean[0]) < 0.2) == withstands
