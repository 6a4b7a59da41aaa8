"""Peers choose the best model by their combined score, and choose the same one as their simulation."""

import math
import shutil
import struct
from dataclasses import replace
from itertools import product
from pathlib import Path

import numpy as np
import pytest
import trio
from safetensors.numpy import load_file
from sklearn.datasets import load_digits

from swarmp2p import load_weights, simulate
from swarmp2p.control.admin.founding import complete_draft_manifest
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.best_model import ScoreComparison
from swarmp2p.core.errors import MessageRefused
from swarmp2p.dataplane.network.messages import decode_score_comparison, encode_cbor_list, encode_score_comparison
from swarmp2p.peer.files.model_comparison import explain_worse_model
from swarmp2p.peer.notices import score_exchange
from swarmp2p.peer.status.score_warnings import describe_outlier
from swarmp2p.reporting.model_export import export_model
from swarmp2p.testing.fake_control_plane import InMemorySwarmContractClient
from swarmp2p.testing.memory_swarm import run_all, run_memory_swarm
from tests.peer.memory_swarm_support import NAMES, PATIENT
from tests.peer.swarm_support import START, Average
from tests.quick_swarm import open_quick_swarm

pytestmark = pytest.mark.integration


class Scripted(Average):
    """The model of round n holds n, and scores `scores[n - 1]`."""

    weight = 10

    def __init__(self, scores):
        super().__init__(0)
        self.scores = scores

    def train(self, interval):
        self.mean = self.mean + 1

    def evaluate(self):
        return self.scores[round(float(self.mean[0])) - 1]


async def train(swarm, learners):
    """Run all members, and return the best and the latest model that the first one exports."""
    first, *others = learners
    async with trio.open_nursery() as nursery:
        if others:
            nursery.start_soon(run_all, swarm, learners, others)
        async with swarm.peer(first, learners[first]) as peer:
            await peer.run()
            return [load_file(await peer.export(swarm.folder / which, which)) for which in ("best", "latest")]


async def choose(folder, scores, *, report="metric", patience=0, name="accuracy", min_delta=0.0, **settings):
    """Return the rounds of the best and the latest model, after checking that a simulation agrees."""
    learners = {f"site{index}": Scripted(own) for index, own in enumerate(scores)}
    metric = Metric(name, name == "accuracy", None, min_delta, report)
    rounds = len(scores[0])
    settings |= {"settings": PATIENT, "sync_interval": 1, "min_updates": len(scores), "patience": patience}
    async with open_quick_swarm(START, [*learners], rounds=rounds, folder=folder, metric=metric, **settings) as swarm:
        kept = [round(float(model["mean"][0])) for model in await train(swarm, learners)]
    history = simulate(
        lambda member: Scripted(scores[member]), members=len(scores), rounds=rounds, sync_interval=1,
        metric=metric, report=report, patience=patience, rule=settings.get("rule"),
    )  # fmt: skip
    assert [history.best_round, len(history.rounds)] == kept
    return kept


ROBUST = {"rule": "coordinate_median/1"}
TWO_GAIN_MUCH = [[0.5, 0.7, 0.9], [0.5, 0.7, 0.9], [0.9, 0.89, 0.88], [0.9, 0.9, 0.9]]


@pytest.mark.parametrize("settings", [{}, {"rule": "weighted_mean/1;wire=masked"}], ids=["plain", "masked"])
async def test_large_gains_outweigh_small_losses(tmp_path, settings):
    assert await choose(tmp_path, TWO_GAIN_MUCH, **settings) == [3, 3]


@pytest.mark.parametrize(
    ("settings", "best", "messages"),
    [({}, 3, {(None, 10), (-0.4, 10), (0, 10), (1, 10)}), (ROBUST, 1, {(None, 1), (-1, 1), (0, 1), (1, 1)})],
    ids=["default", "robust"],
)
async def test_with_votes_only_no_score_is_sent(tmp_path, monkeypatch, settings, best, messages):
    sent = set()

    def encode(comparison):
        assert comparison.loss is None
        sent.add((comparison.gain, comparison.weight))
        return encode_score_comparison(comparison)

    monkeypatch.setattr(score_exchange, "encode_score_comparison", encode)
    assert await choose(tmp_path, TWO_GAIN_MUCH[1:], report="votes", **settings) == [best, 3]
    assert sent == messages


CENTER = [0.3, 0.5, 0.7]
CLINIC = [0.99, 0.95, 0.9]


@pytest.mark.parametrize("unit", [None, 1e6], ids=["accuracy", "loss"])
async def test_a_gain_that_only_one_of_two_members_sees_wins(tmp_path, unit):
    scores = [CENTER, CLINIC] if unit is None else [[unit * (1 - each) for each in own] for own in (CENTER, CLINIC)]
    assert await choose(tmp_path, scores, name="accuracy" if unit is None else "loss") == [3, 3]


@pytest.mark.parametrize(("rule", "best_round"), [(None, 1), ("strict", 1), ("combined", 3)])
async def test_the_deployment_chooses_the_rule_only_if_the_terms_do_not(tmp_path, monkeypatch, rule, best_round):
    def complete(draft, model):
        return replace(complete_draft_manifest(draft, model), best_model_rule=rule)

    monkeypatch.setattr("swarmp2p.testing.memory_swarm.complete_draft_manifest", complete)
    learners = {"center": Scripted(CENTER), "clinic": Scripted(CLINIC)}
    async with open_quick_swarm(
        START, [*learners], rounds=3, folder=tmp_path, settings=PATIENT, sync_interval=1
    ) as swarm:
        monkeypatch.setattr(InMemorySwarmContractClient, "has_strict_votes", rule != "strict", raising=False)
        await run_all(swarm, learners)
        assert swarm.chain.model.best_round == best_round


async def test_a_member_with_a_huge_loss_is_left_out_and_told_once(tmp_path, caplog):
    assert await choose(tmp_path, [[0.9, 0.5, 0.4, 0.6], [1e4, 3e4, 5e4, 1e3]], name="loss") == [3, 4]
    assert [each for each in caplog.messages if "does not count" in each and "member 1" not in each] == [
        describe_outlier("this member's validation data", Metric("loss", False, None, 0))
    ]
    assert caplog.text.count("validation data of member 1 is many times") == 1


def test_each_member_is_told_which_model_is_clearly_worse_on_its_own_data(tmp_path, caplog):
    scores = {"north": [0.5, 0.9, 0.6], "south": [0.5, 0.7, 0.8], "east": [0.5, 0.8, 0.77]}
    learners = {name: Scripted(own) for name, own in scores.items()}
    result = run_memory_swarm(learners, folder=tmp_path, rounds=3, sync_interval=1, metric="accuracy")
    findings = {
        ("north", "latest"): "latest model is clearly worse than the best one: its accuracy is 0.6, against 0.9",
        ("south", "best"): "best model is clearly worse than the latest one: its accuracy is 0.7, against 0.8",
    }
    assert result.model_warning == ""  # The founder gets the model that suits it.
    for name, which in product(scores, ("best", "latest")):
        warning = export_model(tmp_path / name, None, which, tmp_path / "out.safetensors").warning
        assert findings[name, which] in warning if (name, which) in findings else warning == ""
    for name in scores:
        caplog.clear()
        for which in (None, None, "best", "latest"):
            load_weights(tmp_path / name, which)
        assert [findings["south", "best"] in each for each in caplog.messages] == ([True] if name == "south" else [])


def test_an_archived_comparison_is_read_only_for_its_own_models(tmp_path):
    shutil.copytree(Path(__file__).parents[2] / "interop/released/model_comparisons/1", tmp_path / "models")
    assert "0.62, against 0.81" in explain_worse_model(tmp_path, b"\1" * 32, b"\2" * 32)
    assert explain_worse_model(tmp_path, b"\3" * 32, b"\2" * 32) == ""
    (tmp_path / "models/comparison.json").write_text("")
    assert explain_worse_model(tmp_path, b"\1" * 32, b"\2" * 32) == ""


@pytest.mark.parametrize(
    ("report", "min_delta", "kept"), [("metric", 0, [4, 6]), ("metric", 0.02, [3, 5]), ("votes", 0.02, [3, 5])]
)
async def test_unchanged_members_accept_a_better_model_for_another_and_stop_on_the_plateau(
    tmp_path, report, min_delta, kept
):
    scores = [[0.97] * 7, [0.95] * 7, [0.7, 0.77, 0.88, 0.89, 0.89, 0.6, 0.99]]
    assert await choose(tmp_path, scores, report=report, min_delta=min_delta, patience=2) == kept


@pytest.mark.parametrize(("step", "senders"), [(0, 5), (0.01, 4)])
async def test_beyond_the_selected_senders_a_member_speaks_only_if_they_cannot_decide(
    tmp_path, monkeypatch, step, senders
):
    heard, receive = set(), score_exchange.ScoreExchange._on_comparison

    def note_author(exchange, author, data):
        if decode_score_comparison(data).gain is not None:
            heard.add(author)
        receive(exchange, author, data)

    monkeypatch.setattr(score_exchange.ScoreExchange, "_on_comparison", note_author)
    monkeypatch.setattr("swarmp2p.core.best_model.MAX_PEERS_FOR_FULL_MESH", 3)
    scores = [[0.9 + step * round_ for round_ in range(4)]] * 5 + [[0.5, 0.8, 0.8, 0.4]]
    learners = {f"site{index}": Scripted(own) for index, own in enumerate(scores)}

    async def take_part(name):
        async with swarm.peer(name, learners[name], weight=1 if name == "site5" else 10) as peer:
            await peer.run()

    async with open_quick_swarm(
        START, [*learners], rounds=4, folder=tmp_path, settings=PATIENT, sync_interval=1, min_updates=6
    ) as swarm:
        async with trio.open_nursery() as nursery:
            for name in learners:
                nursery.start_soon(take_part, name)
        assert swarm.chain.model.best_round in ([4] if step else [2, 3])  # Nobody waits for its first message.
    assert len(heard) == senders


@pytest.mark.parametrize("report", ["metric", "votes"])
def test_a_simulation_hears_the_last_of_twenty_members(report):
    scores = [[0.9] * 4] * 19 + [[0.5, 0.8, 0.7, 0.9]]
    history = simulate(
        lambda member: Scripted(scores[member]), members=20, rounds=4, report=report, patience=1, metric="accuracy"
    )
    assert (history.best_round, len(history.rounds)) == (2, 3)


@pytest.mark.parametrize("report", ["metric", "votes"])
async def test_an_early_record_of_one_member_does_not_block_later_models(tmp_path, report):
    scores = [[0.5, 0.9, 0.4, 0.6], [0.5, 0.4, 0.9, 0.6]]
    assert await choose(tmp_path, scores, report=report, **ROBUST) == [4, 4]


@pytest.mark.parametrize("report", ["metric", "votes"])
async def test_a_member_with_a_perfect_score_blocks_neither_its_partner_nor_the_stop(tmp_path, report):
    scores = [[1.0] * 7, [0.4, 0.5, 0.7, 0.6, 0.6, 0.6, 0.6]]
    assert await choose(tmp_path, scores, report=report, patience=2) == [3, 5]


@pytest.mark.parametrize("members", [2, 4])
async def test_with_a_robust_rule_one_member_can_neither_choose_the_model_nor_stop_the_swarm(tmp_path, members):
    honest, false = [0.5, 0.6, 0.7, 0.4], [0, -1e30, -2e30, 1e30]
    kept = await choose(tmp_path, [honest] * (members - 1) + [false], patience=1, **ROBUST)
    assert kept == ([3, 4] if members == 4 else [1, 4])


async def test_a_loss_below_a_millionth_improves(tmp_path):
    assert await choose(tmp_path, [[3e-7, 2e-8, 5e-10, 6e-10]], name="mse") == [3, 4]


async def test_a_member_that_cannot_score_the_best_model_keeps_its_own_record(tmp_path):
    scores = [[0.5, 0.6, 0.61, 0.1], [0.5, 0.6, 0.4, 0.1], [0.9, math.nan, 0.2, 0.1]]
    learners = dict(zip(NAMES, map(Scripted, scores), strict=False))
    settings = {"settings": PATIENT, "sync_interval": 1}
    async with open_quick_swarm(START, [*learners], rounds=4, folder=tmp_path, **settings) as swarm:
        await run_all(swarm, learners)
        assert swarm.chain.model.best_round == 2


async def test_a_member_without_a_score_is_left_out(tmp_path):
    learners = dict(zip(NAMES, map(Scripted, [*TWO_GAIN_MUCH[:3], [None] * 3]), strict=True))
    async with open_quick_swarm(START, NAMES, rounds=3, folder=tmp_path, settings=PATIENT, sync_interval=1) as swarm:
        await run_all(swarm, learners)
        assert swarm.chain.model.best_round == 3


class Softmax:
    """A linear classifier that validates on a fifth of its rows."""

    def __init__(self, x, y):
        self.x, self.y, self.validation = x, y, len(y) // 5
        self.weight = len(y) - self.validation
        self.w = np.zeros((64, 10), np.float32)
        self.rng = np.random.default_rng(0)

    def train(self, interval):
        for rows in self.rng.integers(self.validation, len(self.y), (interval, 32)):
            error = np.exp(self.x[rows] @ self.w)
            error /= error.sum(axis=1, keepdims=True)
            error[np.arange(32), self.y[rows]] -= 1
            self.w = self.w - self.x[rows].T @ error / 320

    def evaluate(self):
        return float(((self.x[: self.validation] @ self.w).argmax(axis=1) == self.y[: self.validation]).mean())

    def get_weights(self):
        return {"w": self.w}

    def set_weights(self, weights):
        self.w = np.array(weights["w"])


async def test_on_skewed_digits_the_best_model_is_as_good_as_the_latest(tmp_path):
    x, y = load_digits(return_X_y=True)
    x = (x / 16).astype(np.float32)
    rng = np.random.default_rng(0)
    test, rest = np.split(rng.permutation(len(y)), [450])
    owner = (rng.random((len(rest), 1)) > rng.dirichlet([0.3] * 4, 10).cumsum(axis=1)[y[rest]]).sum(axis=1)
    learners = {name: Softmax(x[rest[owner == index]], y[rest[owner == index]]) for index, name in enumerate(NAMES)}
    first = learners["alice"].get_weights()
    async with open_quick_swarm(first, NAMES, rounds=30, folder=tmp_path, settings=PATIENT, sync_interval=20) as swarm:
        best, latest = (
            ((x[test] @ model["w"]).argmax(axis=1) == y[test]).mean() for model in await train(swarm, learners)
        )
    assert best >= latest - 0.01
    assert best > 0.9


@pytest.mark.parametrize(("gain", "loss"), [(None, None), (0.0, 0.0), (-1e-300, 1e200), (0.1, None)])
def test_a_comparison_keeps_every_bit(gain, loss):
    comparison = ScoreComparison(7, 3, gain, 120, loss)
    assert decode_score_comparison(encode_score_comparison(comparison)) == comparison


@pytest.mark.parametrize(
    "fields",
    [
        *([7, 3, struct.pack(">d", gain), 1] for gain in (math.nan, math.inf, -1e300)),
        *([7, 3, b"", 1, struct.pack(">d", loss)] for loss in (math.nan, math.inf, -1)),
        [7, 3, b"", 1, b""],
        [7, 3, b"", 1, bytes(8), bytes(8)],
        [7, 3, 0.5, 1],
        [7, 3, b"\0", 1],
        [7, 3, b"", 0],
        [7, 3, b"", 2**32],
        [-1, 3, b"", 1],
        [7, 3, b""],
    ],
)
def test_an_invalid_comparison_is_refused(fields):
    with pytest.raises(MessageRefused):
        decode_score_comparison(encode_cbor_list(["score", *fields]))
