"""Tests of step-ahead error feedback, with which `wire=topk` resumes training from a share of the residual."""

import inspect
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio

from swarmp2p import simulate
from swarmp2p.core.config import PeerSettings
from swarmp2p.ml.merge.step_ahead import STEP_AHEAD_ENCODER, STEP_AHEAD_SHARE, add_residual_share, is_usable_residual
from swarmp2p.ml.merge.tensors import read_schema, read_weights, write_weights
from swarmp2p.ml.merge.top_k import decode_top_k
from swarmp2p.peer.round.residual import COMPRESSION_RESIDUAL_FILE
from tests.cli.in_process import swarmp2p
from tests.long_runs import long_cases
from tests.quick_swarm import open_quick_swarm

RULE, ROUNDS, NAMES = "weighted_mean;wire=topk", 4, ("alice", "bob")
INITIAL: dict[str, Any] = {"w": np.zeros(4096, np.float32)}


class Descent:
    """A learner that moves toward its own target, and records the weights that it trains from and evaluates."""

    weight = 1
    has_stateful_evaluation = True

    def __init__(self, member: int, rate: float = 0.3) -> None:
        shared, own = (np.random.default_rng(seed).standard_normal(4096, np.float32) for seed in (99, member))
        self.target, self.values, self._rate = shared + own / 4, INITIAL["w"], rate
        self.starts: list[Any] = []
        self.evaluated: list[Any] = []

    def train(self, interval: int) -> None:
        self.starts.append(self.values)
        self.values = self.values + self._rate * (self.target - self.values)

    def evaluate(self) -> float:
        self.evaluated.append(self.values)
        return float(np.square(self.values - self.target).mean())

    def get_weights(self) -> Any:
        return {"w": self.values}

    def set_weights(self, weights: Any) -> None:
        self.values = np.array(weights["w"])


class FileDescent(Descent):
    """The same learner, which exchanges its weights as files, as a sandboxed script does."""

    def __init__(self, member: int, folder: Path) -> None:
        super().__init__(member)
        self._file = folder / f"weights-{member}"

    def get_weights(self) -> Path:
        write_weights(super().get_weights(), self._file)
        return self._file

    def set_weights(self, weights: Any) -> None:
        super().set_weights(read_weights(weights))


def simulated(rate: float = 0.3, **options: Any) -> list[Descent]:
    learners = [Descent(member, rate) for member in range(len(NAMES))]
    defaults: dict[str, Any] = {"members": len(NAMES), "rule": RULE, "rounds": ROUNDS, "sync_interval": 2}
    simulate(lambda member: learners[member], metric="loss", **defaults | options)
    return learners


@pytest.mark.integration
@pytest.mark.parametrize(("speculative", "as_files"), [(False, False), (True, False), (False, True)])
async def test_peers_train_as_simulated_and_evaluate_the_merged_model(
    tmp_path: Path, speculative: bool, as_files: bool
) -> None:
    learners = [FileDescent(member, tmp_path) if as_files else Descent(member) for member in range(len(NAMES))]
    options: dict[str, Any] = {
        "rule": RULE,
        "metric": "loss",
        "min_updates": 2,
        "settings": PeerSettings(speculative=speculative),
    }
    async with open_quick_swarm(INITIAL, NAMES, rounds=ROUNDS, folder=tmp_path, **options) as swarm:

        async def run_member(name: str, learner: Descent) -> None:
            async with swarm.peer(name, learner, sync_interval=1) as peer:
                async for _ in peer.rounds():
                    pass

        with trio.fail_after(120):
            async with trio.open_nursery() as nursery:
                for name, learner in zip(NAMES, learners, strict=True):
                    nursery.start_soon(run_member, name, learner)
    expected = simulated()
    assert not np.array_equal(learners[0].starts[1], learners[1].starts[1])
    for learner, twin in zip(learners, expected, strict=True):
        np.testing.assert_array_equal(learner.starts, twin.starts)
        np.testing.assert_array_equal(learner.evaluated[:ROUNDS], expected[0].evaluated)
        np.testing.assert_array_equal([learner.values, twin.values], [expected[0].evaluated[-1]] * 2)


@pytest.mark.integration
def test_a_training_script_steps_ahead(tmp_path: Path) -> None:
    script = f"""
from typing import Any
import numpy as np
import swarmp2p
INITIAL = dict(w=np.zeros(4096, np.float32))
{inspect.getsource(Descent)}
class Recording(Descent):
    def train(self, interval):
        self.target = Descent(swarmp2p.swarm_info().member).target
        super().train(interval)
        np.save("results/starts.npy", self.starts)
    def evaluate(self):
        return dict(loss=super().evaluate())
swarmp2p.run_learner(Recording(0))
"""
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    (tmp_path / "project/program/train.py").write_text(script)
    options = "--members", 2, "--rounds", ROUNDS, "--sync-interval", 1, "--rule", RULE, "--no-sandbox"
    assert swarmp2p(tmp_path / "project", "simulate", *options) == 0
    np.testing.assert_array_equal(np.load(tmp_path / "project/simulated/1/starts.npy"), simulated()[1].starts)


@pytest.mark.integration
@pytest.mark.parametrize("is_corrupted", [False, True])
async def test_a_restarted_member_steps_ahead_if_its_residual_is_intact(tmp_path: Path, is_corrupted: bool) -> None:
    residual, restarted = tmp_path / "alice" / COMPRESSION_RESIDUAL_FILE, Descent(0)
    settings = PeerSettings(limit_updates=False)  # Otherwise, a large first update waits for the other member's.
    async with open_quick_swarm(
        INITIAL, NAMES, rounds=2, folder=tmp_path, rule=RULE, min_updates=2, settings=settings
    ) as swarm:
        with trio.fail_after(120):
            async with swarm.peer("alice", Descent(0), sync_interval=1) as alice:
                while alice._ctx.store.update is None:
                    await alice._ctx.wait_for_change()
            if is_corrupted:
                residual.write_bytes(b"broken")
            async with (
                swarm.peer("alice", restarted, sync_interval=1) as alice,
                swarm.peer("bob", Descent(1), sync_interval=1),
            ):
                await alice.wait_for_round(1)
    expected = simulated()[0]
    np.testing.assert_array_equal(restarted.starts, [expected.evaluated[0] if is_corrupted else expected.starts[1]])


@pytest.mark.parametrize(
    "options",
    [
        {"apply": "nesterov"},
        {"rule": "weighted_mean;wire=int4"},
        {"swarm_size": 1, "inner_rule": "weighted_mean;wire=int4"},
    ],
    ids=str,
)
def test_other_swarms_do_not_step_ahead(options: dict[str, Any]) -> None:
    first, second = simulated(**options)
    np.testing.assert_array_equal(first.starts, second.starts)


@pytest.mark.integration
@pytest.mark.parametrize(("rate", "overlap"), [(0.3, True), *long_cases([(0.1, False)])])
def test_enlarged_changes_lead_near_the_optimum(rate: float, overlap: bool) -> None:
    first, second = simulated(rate, rounds=150, overlap=overlap)
    assert np.square(first.evaluated[-1] - (first.target + second.target) / 2).mean() < 0.1


@pytest.mark.integration
def test_long_local_training_overshoots_less_than_with_plain_error_feedback(monkeypatch: pytest.MonkeyPatch) -> None:
    def last_loss() -> float:
        learner = simulated(1.0, rounds=100)[0]
        return float(np.square(learner.evaluated[-1] - learner.target).mean())

    stepped = last_loss()
    monkeypatch.setattr("swarmp2p.peer.training.turn.uses_step_ahead", lambda *_: False)
    assert stepped < last_loss() / 5


@pytest.mark.parametrize("dtype", [np.float16, np.float32, np.float64])
@pytest.mark.parametrize(("changes", "enlargement"), [(100, 1), (4096, 2 - 112 / 4096)])
def test_the_residual_counts_once(tmp_path: Path, dtype: Any, changes: int, enlargement: float) -> None:
    head, start, residual, update = (tmp_path / name for name in ("head", "start", "residual", "update"))
    unsent = (np.arange(4096) < changes).astype(np.promote_types(dtype, np.float32))
    write_weights({"w": np.zeros(4096, dtype), "steps": np.array([7])}, head)
    assert not is_usable_residual(residual, read_schema(head))
    assert not is_usable_residual(head, read_schema(head))
    write_weights({"w": unsent}, residual)
    add_residual_share(residual, head, start)
    share, enlargement = (0, 1) if dtype is np.float16 else (STEP_AHEAD_SHARE, enlargement)
    np.testing.assert_array_equal(read_weights(start)["w"], share * unsent)
    assert read_weights(start)["steps"] == 7
    STEP_AHEAD_ENCODER.encode(start, head, residual, update, residual)
    sent = decode_top_k(read_weights(update)["w@0"], read_weights(update)["w@0:scale"])
    np.testing.assert_allclose(sent / enlargement + read_weights(residual)["w"], 0.95 * unsent, rtol=1e-3)
