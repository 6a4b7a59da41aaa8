"""An agreed epsilon is applied or refused, and a trial costs a real budget only if its model is saved."""

from dataclasses import replace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

from swarmp2p import ConfigError, LearnerFailed, PrivacyBudget, TorchLearner, load_weights, simulate
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.core.errors import ContentUnavailable
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.ml.privacy.run_share import spent_epsilon
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_memory_swarm

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("coarse_accounting")]

ROWS, DELTA = torch.arange(160.0).view(80, 2) / 160, 1e-4
TERMS = {"rounds": 2, "sync_interval": 2}


@pytest.fixture
def budget(tmp_path):
    return PrivacyBudget("ward", epsilon=3, delta=DELTA, folder=tmp_path / "ledgers")


def private_learner(budget, rows=ROWS):
    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def step(inputs):
        optimizer.zero_grad()
        (model(inputs) - 1).square().mean().backward()
        optimizer.step()

    return TorchLearner(model, DataLoader(rows, batch_size=10), step, optimizer=optimizer, privacy=budget)


def two_sites(budget):
    return {name: private_learner(replace(budget, data=name)) for name in ("north", "south")}


def spent(budget, data=None):
    return spent_epsilon(Ledger(data or budget.data, budget.folder), DELTA)


def use_up(budget, data):
    ledger = Ledger(data, budget.folder)
    with ledger.open():
        ledger.write(LedgerEntry(1.0, 0.5, 20))


def numpy_learner(report=...):
    def step(weights):
        weights["w"] += 1

    learner = NumpyLearner({"w": np.zeros(2)}, step, weight=100)
    if report is not ...:
        learner.privacy_spent = lambda: report
    return learner


def in_memory(learners, **terms):
    return run_memory_swarm(dict(zip(("north", "south"), learners, strict=True)), **TERMS, **terms).rounds


def simulated(learners, **terms):
    return len(simulate(lambda member: learners[member], members=2, **TERMS, **terms).rounds)


OWN_REPORT = {"data": None, "epsilon": 0.5, "budget": 1, "delta": DELTA}
both_trials = pytest.mark.parametrize("train", [in_memory, simulated])


@both_trials
@pytest.mark.parametrize("position", [0, 1])
def test_a_learner_without_noise_is_refused_at_any_member(train, position):
    learners = [numpy_learner(OWN_REPORT), numpy_learner(OWN_REPORT)]
    learners[position] = numpy_learner()
    with pytest.raises(ConfigError, match="reports no privacy spending"):
        train(learners, epsilon=1)


@both_trials
@pytest.mark.parametrize("report", [None, OWN_REPORT | {"epsilon": 0}, OWN_REPORT | {"epsilon": 1.01}])
def test_no_update_is_sent_unless_an_own_account_shows_spending_within_epsilon(train, report):
    with pytest.raises(LearnerFailed, match="The update was not sent"):
        train([numpy_learner(OWN_REPORT), numpy_learner(report)], epsilon=1)


@both_trials
def test_a_learner_with_its_own_noise_trains(train):
    assert train([numpy_learner(OWN_REPORT), numpy_learner(OWN_REPORT | {"epsilon": 1})], epsilon=1) == 2


@both_trials
@pytest.mark.parametrize("steps", [None, 4])
def test_a_trial_neither_spends_nor_needs_the_real_budget(train, budget, steps):
    use_up(budget, "south")
    before = spent(budget, "south")
    learners = [*two_sites(replace(budget, steps=steps)).values()]
    assert train(learners) == 2
    assert [learner.privacy_spent()["epsilon"] for learner in learners] == pytest.approx([3, 3], abs=0.1)
    assert (spent(budget, "north"), spent(budget, "south")) == (0, before)


@pytest.mark.parametrize("processes", [1, 2])
def test_saving_a_simulated_model_charges_the_real_budget_once(budget, tmp_path, processes):
    def run():
        return simulate(lambda rows: private_learner(budget, rows), ROWS, members=2, processes=processes, **TERMS)

    first, second = run(), run()
    with pytest.raises(ConfigError, match="does not exist"):
        first.save(tmp_path / "missing" / "model.safetensors")
    assert spent(budget) == 0
    first.save(tmp_path / "best.safetensors")
    first.save(tmp_path / "latest.safetensors", "latest")
    assert 2.9 < spent(budget) <= 3  # Each row is at one member, so the two do not add up.
    with pytest.raises(ConfigError, match="the budget is 3"):
        second.save(tmp_path / "second.safetensors")
    assert spent(budget) <= 3
    assert not (tmp_path / "second.safetensors").exists()


def test_members_that_may_share_rows_add_up(budget, tmp_path):
    history = simulate(lambda: private_learner(budget), members=2, **TERMS)
    with pytest.raises(ConfigError, match="give each budget its own name"):
        history.save(tmp_path / "model.safetensors")
    assert spent(budget) == 0


def test_a_learner_from_a_trial_cannot_carry_its_training_into_a_kept_model(budget, tmp_path):
    learners = two_sites(budget)
    run_memory_swarm(learners, **TERMS)
    with pytest.raises(ConfigError, match="was trained in a simulation or a test"):
        run_memory_swarm(learners, folder=tmp_path, **TERMS)
    assert spent(budget, "north") == 0


def test_kept_homes_spend_the_budget_and_the_next_swarm_fails_without_a_model(budget, tmp_path):
    run_memory_swarm(two_sites(budget), folder=tmp_path / "first", **TERMS)
    assert 2.9 < spent(budget, "north") <= 3
    with pytest.raises(ConfigError, match="There is no trained model"):
        run_memory_swarm(two_sites(budget), folder=tmp_path / "second", **TERMS)
    for name in ("north", "south"):
        with pytest.raises(ContentUnavailable):
            load_weights(tmp_path / "second" / name)


def test_one_member_with_a_budget_left_trains_for_all(budget, tmp_path):
    use_up(budget, "north")
    assert run_memory_swarm(two_sites(budget), folder=tmp_path, **TERMS).rounds == 2
    assert load_weights(tmp_path / "north").keys() == {"weight", "bias"}


@both_trials
def test_a_swarm_of_finished_learners_fails(train):
    learners = [numpy_learner(), numpy_learner()]
    for learner in learners:
        learner.finished = True
    with pytest.raises(ConfigError, match="There is no trained model"):
        train(learners)


def test_the_same_homes_train_once_the_cause_is_gone(tmp_path):
    learners = [numpy_learner(), numpy_learner()]
    for learner in learners:
        learner.finished = True
    with pytest.raises(ConfigError, match="There is no trained model"):
        in_memory(learners, folder=tmp_path)
    for folder in (tmp_path, tmp_path / "fresh"):
        assert in_memory([numpy_learner(), numpy_learner()], folder=folder) == 2
    np.testing.assert_array_equal(*(load_weights(tmp_path / home)["w"] for home in ("north", "fresh/north")))


async def test_a_restarted_member_of_a_swarm_without_a_model_fails_again(autojump_clock):
    async def run(swarm):
        learner = numpy_learner()
        learner.finished = True
        with pytest.raises(ConfigError, match="There is no trained model"):
            async with swarm.peer("north", learner) as peer:
                await peer.run()

    async with open_memory_swarm(numpy_learner(), ["north"], **TERMS) as swarm:
        await run(swarm)
        await run(swarm)
