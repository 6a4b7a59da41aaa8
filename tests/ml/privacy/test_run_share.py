"""The runs of a study divide a dataset's privacy budget, and the node holds each run to its share."""

from contextlib import closing
from dataclasses import replace

import pytest

from swarmp2p import ConfigError, LearnerFailed
from swarmp2p.ml.privacy.epsilon import calibrate_noise, compute_epsilon
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.ml.privacy.run_share import PrivacyDemand, RunShare, SharedBudget
from swarmp2p.sandbox.dry_run import dry_run_script_on_one_batch
from swarmp2p.sandbox.proxy_learner import TrainingScriptProxyLearner
from tests.sandbox.study_site import make_run, make_site, program_and_terms

pytestmark = pytest.mark.integration

DEMAND = PrivacyDemand("ward", 1.0, 1e-4, 0.05, None, None)
SCRIPT = """
import numpy as np, swarmp2p
from swarmp2p.ml.privacy.accountant import PrivacyAccountant
from swarmp2p.peer.learner import PartialTrainingResult

class Private:
    weight, privacy_budget = 1000, swarmp2p.PrivacyBudget("chosen by the script", epsilon=1)
    account = PrivacyAccountant(privacy_budget, examples=1000, rate=0.05, steps=100)
    evaluate = set_weights = lambda *_: None
    def get_weights(self):
        return {"w": np.zeros(1, np.float32)}
    def train(self, interval):
        return PartialTrainingResult(self.account.spend(interval))

swarmp2p.run_learner(Private())
"""


@pytest.fixture
def ledger(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    return Ledger("ward")


def spend_everything(ledger):
    with ledger.open():
        ledger.write(LedgerEntry(calibrate_noise(frozenset(), 0.05, 100, 1.0, 1e-4), 0.05, 100))


@pytest.mark.usefixtures("coarse_accounting")
def test_every_run_of_a_sweep_gets_its_steps_and_then_the_budget_is_spent(tmp_path, ledger):
    with ledger.open():
        for remaining in (3, 2, 1):
            share = RunShare(tmp_path / str(remaining), SharedBudget(remaining, 100, 1.0))
            noise, steps = share.plan(DEMAND, ledger)
            assert steps == 100
            share.charge(LedgerEntry(noise, 0.05, steps), ledger)
    noises = [entry.noise for entry in ledger.entries]
    assert max(noises) < 1.01 * min(noises)
    assert 0.99 < compute_epsilon(frozenset({((sum(noises) / 3, 0.05), 300)}), 1e-4) < 1.001
    with pytest.raises(ConfigError, match="'ward' is too small for 1 more run of 100 steps"):
        SharedBudget(1, 100, 1.0).require_fit(DEMAND)


def test_the_last_run_of_a_long_sweep_fits(ledger):
    noise = SharedBudget(200, 10, None).require_fit(DEMAND)
    with ledger.open():
        ledger.write(LedgerEntry(noise, 0.05, 1990))
    assert SharedBudget(1, 10, None).require_fit(DEMAND) <= 1.001 * noise


def test_a_fixed_noise_level_or_epsilon_must_fit_all_runs(ledger):
    assert SharedBudget(1, 100, None).require_fit(replace(DEMAND, noise=2.5)) == 2.5
    with pytest.raises(ConfigError, match="omits `noise_multiplier`"):
        SharedBudget(3, 100, None).require_fit(replace(DEMAND, noise=2.5))
    with pytest.raises(ConfigError, match=r"at most 0\.5"):
        SharedBudget(1, 100, 0.5).require_fit(DEMAND)


@pytest.mark.parametrize("excess", [{"steps": 41}, {"noise": 1.0}, {"rate": 0.06}])
@pytest.mark.usefixtures("coarse_accounting")
def test_a_restarted_run_keeps_its_plan_and_cannot_exceed_it(tmp_path, ledger, excess):
    with ledger.open():
        share = RunShare(tmp_path / "run", SharedBudget(3, 100, None))
        noise, _ = share.plan(DEMAND, ledger)
        share.charge(LedgerEntry(noise, 0.05, 60), ledger)
        restarted, rest = RunShare(tmp_path / "run", SharedBudget(1, 100, None)), LedgerEntry(noise, 0.05, 40)
        assert restarted.plan(DEMAND, ledger) == (noise, 40)
        with pytest.raises(ConfigError, match="more than this run's share"):
            restarted.charge(replace(rest, **excess), ledger)
        restarted.charge(rest, ledger)
    assert [entry.steps for entry in ledger.entries] == [60, 40]


@pytest.mark.usefixtures("coarse_accounting")
def test_a_run_fails_if_other_training_spends_its_share(tmp_path, ledger):
    share = RunShare(tmp_path / "run", SharedBudget(3, 100, None))
    with ledger.open():
        noise, _ = share.plan(DEMAND, ledger)
    spend_everything(ledger)
    with ledger.open(), pytest.raises(ConfigError, match="Other training has spent part of that budget"):
        share.charge(LedgerEntry(noise, 0.05, 10), ledger)


@pytest.mark.long
def test_a_script_spends_its_share_of_the_ledger_that_the_site_names(tmp_path, ledger):
    site = make_site(tmp_path)
    first, second = (
        replace(make_run(site, label, SCRIPT, ledger="ward", remaining_runs=3), sandboxed=False) for label in "12"
    )
    program, terms = program_and_terms(first)

    def start(runner):
        starter, share = runner.starter(program, runner.folder / "program", terms), runner.privacy_share(terms)
        scratch = runner.home / "scratch"
        return closing(TrainingScriptProxyLearner(starter, scratch, terms, ledger=runner.ledger_name, share=share))

    dry_run_script_on_one_batch(first, program, terms, None, planned_runs=3)
    with start(first) as learner:
        assert [learner.train(60).batches for _ in range(3)] == [60, 40, 0]
    with ledger.open():
        assert {entry.noise for entry in ledger.entries} == {calibrate_noise(frozenset(), 0.05, 300, 1.0, 1e-4)}
    spend_everything(ledger)
    with pytest.raises(LearnerFailed, match="'ward' is too small for 3 more runs"):
        start(second)
    with pytest.raises(ConfigError, match="'ward' is too small for 2 more runs"):
        dry_run_script_on_one_batch(second, program, terms, None, planned_runs=2)
