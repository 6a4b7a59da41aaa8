"""Training loops of different length in one swarm."""

import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.torch import load_file

from swarmp2p import BlockingSwarmPeer, ConfigError, SwarmCallback
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.peer import Round
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

pytestmark = [  # py-libp2p leaves sockets and streams of a closed host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

ROUNDS, BATCHES = 5, 2


def network() -> torch.nn.Module:
    return torch.nn.Sequential(
        torch.nn.Linear(2, 4), torch.nn.BatchNorm1d(4), torch.nn.Dropout(0.2), torch.nn.Linear(4, 1)
    )


class Member:
    """Trains for its own number of batches, with Adam and a learning rate that decays with the swarm's progress."""

    def __init__(self, swarm: LocalSwarm, name: str, batches: int, **options: Any) -> None:
        self.model = network()
        self.rounds: list[Round] = []
        self.saved = swarm.folder / f"{name}.pt"
        self.rates = [1.0]
        self._arguments = swarm, name, batches, options
        self.thread = threading.Thread(target=self._run)
        self.thread.start()

    def _run(self) -> None:
        swarm, name, batches, options = self._arguments
        options |= swarm.options(name)
        optimizer = torch.optim.Adam(self.model.parameters(), lr=1.0)
        with SwarmCallback(swarm.manifest, self.model, weight=50, on_round=self.rounds.append, **options) as callback:
            schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda _: 1 - callback.progress)
            for _ in range(batches):
                optimizer.zero_grad()
                self.model(torch.rand(8, 2)).square().mean().backward()
                optimizer.step()
                callback.on_batch_end()
                schedule.step()
                self.rates.append(schedule.get_last_lr()[0])
                if callback.stopped:
                    break
        self.callback = callback
        callback.save(self.saved, "head")


def test_members_that_train_for_different_times_end_with_one_model(tmp_path: Path, chain_url: str) -> None:
    with local_swarm(
        network().state_dict(), ["alice", "bob", "carol"],
        rounds=ROUNDS, sync_interval=BATCHES, folder=tmp_path, rpc=chain_url,
    ) as swarm:  # fmt: skip
        members = [
            Member(swarm, "alice", 3, on_train_end="snapshot"),
            Member(swarm, "bob", 3 * BATCHES, on_train_end="active"),
            Member(swarm, "carol", 1000, on_train_end="inactive"),
        ]
        for member in members:
            member.thread.join()
    *_, carol = members
    for member in members:
        assert [each.number for each in member.rounds] == list(range(1, ROUNDS + 1))
        assert member.callback.history == member.rounds
        assert member.callback.result == carol.callback.result
        saved = torch.load(member.saved)
        for name, value in member.model.state_dict().items():
            assert torch.equal(value, carol.model.state_dict()[name])
            assert torch.equal(value, saved[name])
    assert carol.rates == pytest.approx([1 - done / (ROUNDS * BATCHES) for done in range(ROUNDS * BATCHES + 1)])


def test_context_exit_discards_training_after_the_last_merge(tmp_path: Path, chain_url: str) -> None:
    model = torch.nn.Linear(1, 1)
    with local_swarm(model.state_dict(), ["alice"], rounds=2, folder=tmp_path, rpc=chain_url) as swarm:
        with SwarmCallback(swarm.manifest, model, weight=1, **swarm.options("alice")) as callback:
            for _ in range(5):
                with torch.no_grad():
                    model.bias += 1
                callback.on_batch_end()
        saved = load_file(callback.save(tmp_path / "last.safetensors", "head"))
    assert torch.equal(model.bias.detach(), saved["bias"])


SCRIPT_WITHOUT_TRAIN_END = """
import sys
import numpy as np
from swarmp2p.adapters.numpy import SwarmCallback

manifest, home, invitation = sys.argv[1:]
callback = SwarmCallback(manifest, {"mean": np.zeros(1)}, weight=1, home=home, invitation=invitation)
callback.on_train_begin()
"""


def test_exit_without_on_train_end_warns(tmp_path: Path, chain_url: str) -> None:
    with local_swarm({"mean": np.zeros(1)}, ["alice"], folder=tmp_path, rpc=chain_url) as swarm:
        arguments = [swarm.manifest, swarm.home("alice"), swarm.invitation("alice")]
        done = subprocess.run(
            [sys.executable, "-c", SCRIPT_WITHOUT_TRAIN_END, *arguments], capture_output=True, text=True, check=True
        )
    assert "The script is exiting without calling on_train_end()" in done.stderr


class Counter:
    """A model with one parameter, which each batch increments."""

    def __init__(self) -> None:
        self.weights = {"w": np.zeros(1, np.float32)}

    def get_weights(self) -> dict[str, Any]:
        return {"w": self.weights["w"].copy()}

    def set_weights(self, weights: Any) -> None:
        self.weights = {"w": np.array(weights["w"])}

    def evaluating(self) -> Any:
        return nullcontext()

    def fit(self, loop: TrainingLoop, batches: int = 100) -> None:
        for _ in range(batches):
            if loop.stopped:
                break
            self.weights["w"] += 1
            loop.on_batch_end()


def loop_of(swarm: LocalSwarm, model: Counter, **options: Any) -> TrainingLoop:
    return TrainingLoop(swarm.manifest, model, **{"weight": 50, **swarm.options("alice"), **options})


def test_an_interrupted_cell_runs_again_and_ends_with_the_swarms_model(tmp_path: Path, chain_url: str) -> None:
    """This holds even if a framework's callback restores other weights at the end. A second run is rejected."""
    with local_swarm(Counter().weights, ["alice"], rounds=3, sync_interval=2, folder=tmp_path, rpc=chain_url) as swarm:
        model = Counter()
        interrupted = loop_of(swarm, model)
        interrupted.on_train_begin()
        model.fit(interrupted, 3)
        loop = loop_of(swarm, model)
        loop.on_train_begin()
        model.fit(loop)
        merged = model.get_weights()["w"]
        model.weights["w"] -= 7
        loop.on_epoch_end(1)
        loop.on_train_end()
        np.testing.assert_array_equal(model.weights["w"], merged)
        with pytest.raises(
            ConfigError, match=r"already completed a training run in this swarm.*its manifest.*simulate"
        ):
            loop_of(swarm, Counter()).__enter__()
        with loop_of(swarm, Counter(), after_end="load") as again:
            assert again.stopped


def test_context_manager_resumes_an_interrupted_cell_and_ends_with_the_swarm_model(
    tmp_path: Path, chain_url: str
) -> None:
    """This holds even if the script loads its own best epoch inside the `with` block."""
    with local_swarm(Counter().weights, ["alice"], rounds=3, sync_interval=2, folder=tmp_path, rpc=chain_url) as swarm:
        model = Counter()
        loop_of(swarm, model).on_train_begin()
        with loop_of(swarm, model) as loop:
            model.fit(loop)
            merged = model.get_weights()["w"]
            model.weights["w"] -= 7
        np.testing.assert_array_equal(model.weights["w"], merged)


def test_swarm_finished_by_another_process_can_be_loaded_repeatedly(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with local_swarm(Counter().weights, ["alice"], rounds=1, sync_interval=2, folder=tmp_path, rpc=chain_url) as swarm:
        with loop_of(swarm, model := Counter()) as loop:
            model.fit(loop)
        monkeypatch.setattr("swarmp2p.adapters.training_loop._completed_swarm_runs", set())  # As in a new process.
        for _ in range(2):
            with loop_of(swarm, Counter()) as again:
                assert again.stopped
        with pytest.raises(ConfigError, match=r"Invalid value for `after_end`: 'lod'"):
            loop_of(swarm, Counter(), after_end="lod")


def test_learner_that_starts_after_the_swarm_stopped_gets_a_warning(
    tmp_path: Path, chain_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    with local_swarm(Counter().weights, ["alice"], rounds=1, folder=tmp_path, rpc=chain_url) as swarm:
        for told in (False, True):
            learner = NumpyLearner(Counter().weights, lambda _: None)
            with BlockingSwarmPeer.open(swarm.manifest, learner=learner, weight=1, **swarm.options("alice")) as peer:
                peer.run()
            assert ("The swarm has already stopped after 1 completed rounds" in caplog.text) is told


def test_context_exit_without_training_warns_that_others_are_waiting(
    tmp_path: Path, chain_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        local_swarm(Counter().weights, ["alice"], rounds=2, folder=tmp_path, rpc=chain_url) as swarm,
        loop_of(swarm, Counter()),
    ):
        pass
    assert "has not trained on any batch, so the other members are left waiting" in caplog.text


def test_snapshot_without_training_warns_that_it_contributes_little(
    tmp_path: Path, chain_url: str, caplog: pytest.LogCaptureFixture
) -> None:
    with (
        local_swarm(Counter().weights, ["alice"], rounds=2, folder=tmp_path, rpc=chain_url) as swarm,
        pytest.raises(ConfigError, match="no trained model"),
        loop_of(swarm, Counter(), on_train_end="snapshot"),
    ):
        pass
    assert "has not trained on any batch, so it contributes almost nothing" in caplog.text


def test_error_lists_the_required_arguments_that_hpe_scripts_lack() -> None:
    with pytest.raises(ConfigError, match="missing the required argument `weight`"):
        SwarmCallback("swarm.toml", torch.nn.Linear(1, 1), syncFrequency=4)
    theirs = {"syncFrequency": 4, "minPeers": 2, "adsValData": [], "totalEpochs": 3, "model": torch.nn.Linear(1, 1)}
    with pytest.raises(
        ConfigError,
        match=r"missing the required argument `manifest`.* missing the required argument `weight`\. "
        r"Remove the unsupported HPE Swarm Learning arguments: adsValData, totalEpochs\. Pass",
    ):
        SwarmCallback(**theirs)


def test_a_weight_that_the_invitation_does_not_allow_is_refused(tmp_path: Path, chain_url: str) -> None:
    with (
        local_swarm(Counter().weights, ["alice"], rounds=1, folder=tmp_path, rpc=chain_url) as swarm,
        pytest.raises(ConfigError, match=str(2**32)),
    ):
        loop_of(swarm, Counter(), weight=2**32).__enter__()


@pytest.mark.parametrize(
    ("rule", "options", "last"),
    [
        ("weighted_mean", {"on_train_end": "inactive"}, 4),
        pytest.param("weighted_mean", {"checkinModelOnTrainEnd": "snapshot"}, 65 / 27, marks=pytest.mark.long),
        pytest.param("weighted_mean;wire=masked", {"on_train_end": "inactive"}, 1, marks=pytest.mark.long),
    ],
)
def test_a_site_that_finishes_early_can_let_the_others_go_on(
    rule: str, options: dict[str, Any], last: float, tmp_path: Path, chain_url: str
) -> None:
    """Each round adds 1, unless the finished site's old weights are merged too.

    With masks the swarm stops instead, because each of the two remaining sites could read the other's update from the sum.
    """
    models = {name: Counter() for name in ("alice", "bob", "carol")}

    def train(name: str) -> None:
        loop = TrainingLoop(swarm.manifest, models[name], weight=1000, **swarm.options(name), **options)
        loop.on_train_begin()
        models[name].fit(loop, 1 if name == "alice" else 100)
        loop.on_train_end()

    with (
        local_swarm(
            Counter().weights, [*models], rounds=4, sync_interval=1, rule=rule, folder=tmp_path, rpc=chain_url
        ) as swarm,
        ThreadPoolExecutor(3) as pool,
    ):
        list(pool.map(train, models))
    assert [model.weights["w"][0] for model in models.values()] == pytest.approx([last] * 3, abs=0.01)
