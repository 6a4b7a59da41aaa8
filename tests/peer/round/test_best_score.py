"""Votes on the best model compare scores that were measured on the same data."""

import pytest
import trio
from safetensors.numpy import load_file

from swarmp2p.control.terms.manifest import Metric
from swarmp2p.core.types import VoteKind
from swarmp2p.peer.record.merged_models import load_final_model
from swarmp2p.peer.round.best_score import MAX_METRIC_IN_MILLIONTHS, BestScore, to_millionths
from tests.peer.memory_swarm_support import PATIENT
from tests.peer.swarm_support import START, Average
from tests.quick_swarm import open_quick_swarm

LOSS = Metric("loss", False, None, 0.0)


class Stepping(Average):
    """The model of round n holds n. The loss is its distance from `optimum`, plus the data's `noise`."""

    def __init__(self, optimum, noise=0, later=None):
        super().__init__(0)
        self.optimum = optimum
        self.noise = noise
        self.later = later or {}
        """The attributes to set in round 4."""
        self.rows = 10
        self.evaluated = []

    def train(self, interval):
        self.mean = self.mean + 1
        if self.mean[0] == 4:
            vars(self).update(self.later)

    def evaluate(self):
        self.evaluated.append(int(self.mean[0]))
        return abs(self.mean[0] - self.optimum) + self.noise


def swarm_of(folder, rounds, names=("alice",), **settings):
    return open_quick_swarm(
        START, names, rounds=rounds, folder=folder, settings=PATIENT, metric=LOSS, sync_interval=1, **settings
    )


async def best_after_training(swarm, learner, name="alice"):
    async with swarm.peer(name, learner, weight=lambda: learner.rows) as peer:
        served = [best async for best in peer.watch_best(swarm.folder / f"{name}.served")]
        exported = await peer.export(swarm.folder / f"{name}.exported")
    assert exported.read_bytes() == served[-1].path.read_bytes()
    return load_file(exported)["mean"][0]


@pytest.mark.integration
@pytest.mark.parametrize("sign", [{"rows": 20}, {"data_version": 2}])
@pytest.mark.parametrize(("new_data", "best"), [({"optimum": 4, "noise": 99}, 4), ({"noise": 0}, 3)])
async def test_announced_data_counts_at_once_whether_it_is_harder_or_easier(tmp_path, sign, new_data, best):
    learner = Stepping(optimum=3, noise=50, later=new_data | sign)
    async with swarm_of(tmp_path, 5) as swarm:
        assert await best_after_training(swarm, learner) == best
    assert learner.evaluated[:5] == [1, 2, 3, 3, 4]


@pytest.mark.integration
@pytest.mark.parametrize(("rounds", "patience", "best"), [(9, 0, 7), (9, 1, 7), (9, 2, 7), (4, 0, 4)])
async def test_unannounced_data_neither_freezes_the_best_model_nor_stops_the_swarm(tmp_path, rounds, patience, best):
    async with swarm_of(tmp_path, rounds, patience=patience) as swarm:
        assert await best_after_training(swarm, Stepping(optimum=3, later={"optimum": 7, "noise": 50})) == best


@pytest.mark.integration
@pytest.mark.parametrize(("optimum", "extra"), [(9, 0), (1, 3)])
async def test_fixed_data_is_rarely_evaluated_twice(tmp_path, optimum, extra):
    learner = Stepping(optimum)
    async with swarm_of(tmp_path, 9) as swarm:
        assert await best_after_training(swarm, learner) == optimum
    assert len(learner.evaluated) == 9 + extra
    assert (learner.evaluated[-1], learner.mean[0]) == (9, optimum)


async def test_watching_ends_only_once_the_learner_has_the_best_model(tmp_path, monkeypatch):
    async def load_late(*arguments):
        await trio.sleep(0.2)
        await load_final_model(*arguments)

    monkeypatch.setattr("swarmp2p.peer.participation.load_final_model", load_late)
    async with swarm_of(tmp_path, 3) as swarm:
        await best_after_training(swarm, learner := Stepping(optimum=1))
    assert learner.mean[0] == 1


async def test_a_stateful_evaluation_never_sees_an_earlier_model(tmp_path):
    learner = Stepping(optimum=1, later={"optimum": 5, "noise": 50, "rows": 20})
    learner.has_stateful_evaluation = True
    async with swarm_of(tmp_path, 6) as swarm:
        assert await best_after_training(swarm, learner) == 5
    assert learner.evaluated == [1, 2, 3, 4, 5, 6]


@pytest.mark.integration
@pytest.mark.parametrize(("optimum", "noise"), [(1, 0), (8, 50)])
async def test_a_restarted_member_scores_the_best_model_again(tmp_path, optimum, noise):
    async with swarm_of(tmp_path, 9) as swarm:
        async with swarm.peer("alice", Stepping(optimum=1)) as peer:
            await peer.wait_for_round(3)
        assert await best_after_training(swarm, Stepping(optimum, noise)) == optimum


async def test_a_swarm_that_is_reopened_for_new_data_exports_the_new_model(tmp_path):
    async with swarm_of(tmp_path, 3) as swarm:
        assert await best_after_training(swarm, Stepping(optimum=2)) == 2
        async with swarm.peer("alice", None) as peer:
            await peer.propose(VoteKind.REOPEN, arg=6)
            await peer.context.wait_for_view(lambda: peer.context.view.max_rounds == 6, 30)
        assert await best_after_training(swarm, Stepping(optimum=3, noise=50)) == 3


@pytest.mark.integration
async def test_a_member_without_the_best_model_fetches_it(tmp_path):
    async with swarm_of(tmp_path, 7, ("alice", "bob")) as swarm, trio.open_nursery() as nursery:
        nursery.start_soon(best_after_training, swarm, Stepping(optimum=1))
        async with swarm.peer("bob", Stepping(optimum=1)) as peer:
            await peer.wait_for_round(3)
        store = swarm.stores["bob"]
        store.collect(store.digests() - {swarm.chain.model.best}, set())
        async with swarm.peer("bob", learner := Stepping(optimum=1)) as peer:
            async for _ in peer.rounds():
                pass
    assert 1 in learner.evaluated[:2]


def test_a_model_is_compared_with_the_swarms_best_and_not_with_the_members_own_record():
    score = BestScore(LOSS)
    assert score.record(b"1", 5.0, swarm_best=b"1")[:2] == (True, None)
    assert score.record(b"2", 3.0, swarm_best=b"1")[:2] == (True, 2.0)  # The other members disagree.
    assert score.record(b"3", 4.0, swarm_best=b"1")[:2] == (True, 1.0)
    assert score.record(b"4", 4.5, swarm_best=b"3")[:2] == (False, -0.5)


def test_without_a_score_of_the_swarms_best_model_the_members_own_record_counts():
    score = BestScore(LOSS)
    found = [score.record(bytes([index]), loss, swarm_best=b"lost")[:2] for index, loss in enumerate((5.0, 3.0, 4.0))]
    assert found == [(True, None), (True, None), (False, None)]


def test_a_huge_loss_is_clamped():
    assert to_millionths(1e308) == MAX_METRIC_IN_MILLIONTHS


@pytest.mark.parametrize(
    ("maximize", "first", "best", "latest", "worse"),
    [
        (True, 0.1, 0.8, 0.75, None),
        (True, 0.1, 0.8, 0.74, "latest"),
        (True, 0.1, 0.74, 0.8, "best"),
        (True, 10, 80, 76, None),
        (True, 10, 80, 75, "latest"),
        (False, 1, 0.5, 0.6, None),
        (False, 1, 0.5, 0.61, "latest"),
        (True, -1, -0.61, -0.5, "best"),
        (False, 2, 0.001, 0.04, None),
        (False, 2, 0.001, 0.05, "latest"),
    ],
)
def test_a_model_is_clearly_worse_by_five_points_or_a_fifth_of_its_loss(maximize, first, best, latest, worse):
    score = BestScore(Metric("score", maximize, None, 0.0))
    for model, value, swarm_best in ((b"0", first, b"0"), (b"1", best, b"0"), (b"2", latest, b"1")):
        score.record(model, value, swarm_best)
    assert getattr(score.compare(b"2", b"1", is_final=True), "worse", None) == worse


def test_a_better_model_that_awaits_its_first_vote_is_no_reason_for_a_warning():
    score = BestScore(Metric("accuracy", True, None, 0.0))
    score.record(b"1", 0.5, b"1")
    score.record(b"2", 0.9, b"1")
    assert score.compare(b"2", b"1", is_final=False) is None
    score.record(b"3", 0.9, b"1")
    assert score.compare(b"3", b"1", is_final=False).worse == "best"
