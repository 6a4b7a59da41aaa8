"""Grids, schedules, held-out sites, privacy budgets, withdrawal and expiry under one approval."""

import json
import time

import pytest

from interop.support.cli_runner import maximize_accuracy
from interop.support.study_sites import Consortium
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.privacy.ledger import Ledger
from swarmp2p.studies.documents import Approval
from swarmp2p.studies.results.attempt_manifest import deployed_manifest

MODEL_BYTES, EPSILON, DELTA, STEPS_PER_RUN = 2_000_000, 8, 1e-4, 20
PRIVATE_SCRIPT = f"""
import numpy as np, swarmp2p
from swarmp2p.ml.privacy.accountant import PrivacyAccountant
from swarmp2p.peer.learner import PartialTrainingResult

class StepCounter:
    weight, privacy_budget = 1000, swarmp2p.PrivacyBudget("named by the script", epsilon={EPSILON})
    account = PrivacyAccountant(privacy_budget, examples=1000, rate=0.05, steps={STEPS_PER_RUN})
    steps = np.zeros({MODEL_BYTES // 4}, np.float32)

    def train(self, interval):
        granted = self.account.spend(interval)
        self.steps = self.steps + granted
        return PartialTrainingResult(granted)

    def privacy_spent(self):
        return self.account.report()

    def evaluate(self):
        return dict(accuracy=float(self.steps[0]))

    def get_weights(self):
        return {{"steps": self.steps}}

    def set_weights(self, weights):
        self.steps = np.array(weights["steps"])

swarmp2p.run_learner(StepCounter())
"""
"""A script whose model counts the steps that its privacy accountant has granted."""


@pytest.fixture(scope="module")
def consortium(module_stack, tmp_path_factory):
    sites = Consortium(module_stack, tmp_path_factory.mktemp("sites"), ["north", "south", "west"], namespaces=True)
    sites.found_and_serve(prepare=lambda founder: maximize_accuracy(founder.folder))
    return sites


def disk_use(folder):
    return sum({status.st_ino: status.st_size for status in (path.lstat() for path in folder.rglob("*"))}.values())


def test_fifteen_runs_share_one_approval_and_one_privacy_budget(consortium, monkeypatch):
    from safetensors.numpy import load_file

    from swarmp2p.ml.privacy.epsilon import compute_epsilon

    north, south, _ = consortium.sites
    for site in (north, south):
        (site.folder / "datasets" / "ward").mkdir(parents=True)
    north("study", "new", "private", "--sites", "south", "--dataset", "ward")
    folder = north.study_dir("private")
    (folder / "program" / "train.py").write_text(PRIVATE_SCRIPT)
    for file, text in (
        ("draft", f"[privacy]\nepsilon = {EPSILON}"),
        ("study", "[grid]\na = [1, 2, 3]\nb = [1, 2, 3, 4, 5]"),
    ):
        (folder / f"{file}.toml").write_text(f"{(folder / f'{file}.toml').read_text()}\n{text}\n")
    assert "(15 runs)" in north("study", "propose", "private")
    consortium.approve("private", [south])
    study = consortium.wait_for_results("private", [north, south], limit=1200)

    assert [run.status for run in study.runs] == ["finished"] * 15
    assert len(north.store.find(Approval, study.id)) == 2
    for run in study.runs:
        assert load_file(run.directory / "best_model.safetensors")["steps"][0] == STEPS_PER_RUN
    for site in (north, south):
        monkeypatch.setenv("XDG_DATA_HOME", site.variables["XDG_DATA_HOME"])
        with (ledger := Ledger("dataset-ward")).open():
            entries = [*ledger.entries]
        assert sum(entry.steps for entry in entries) == 15 * STEPS_PER_RUN
        history = {}
        for entry in entries:
            history[entry.noise, entry.rate] = history.get((entry.noise, entry.rate), 0) + int(entry.steps)
        assert 0.95 * EPSILON < compute_epsilon(frozenset(history.items()), DELTA) <= EPSILON
        assert disk_use(site.study_dir("private") / "runs") < 15 * 1.25 * MODEL_BYTES

    north("study", "new", "again", "--from", "private")
    assert "is too small for" in north("study", "propose", "again", code=1)


def test_simultaneous_proposals_with_one_slot_per_site_both_finish(consortium):
    north, south, west = consortium.sites
    consortium.propose(north, "held-out", study="leave_one_out = true\n")
    consortium.propose(south, "weekly", study='[schedule]\nevery = "5s"\ntimes = 2\nstart_from = "previous"\n')
    consortium.wait(
        lambda: "proposes the study held-out." in south.service.said and "study weekly." in north.service.said
    )
    consortium.approve("held-out", [west])
    consortium.approve("weekly", [west])
    for command in [
        site.start("study", "approve", name, given="y\n") for site, name in ((south, "held-out"), (north, "weekly"))
    ]:
        command.ends()
    held_out, weekly = (consortium.wait_for_results(name, consortium.sites) for name in ("held-out", "weekly"))

    assert [run.status for run in (*held_out.runs, *weekly.runs)] == ["finished"] * 5
    assert {run.plan.held_out for run in held_out.runs} == {*held_out.plan.sites}
    consortium.wait(lambda: north.store and all(run.held_out_evaluation for run in held_out.runs))
    for run in held_out.runs:
        assert run.plan.held_out not in run.finished.keys
        assert run.held_out_evaluation.model == hash_file(run.directory / "best_model.safetensors").digest.hex()
        assert 0.5 < run.held_out_evaluation.metric <= 1
    first, second = weekly.runs
    assert deployed_manifest(second.finished).genesis == hash_file(first.directory / "best_model.safetensors").digest
    assert "3/3" in west.inside("studies/held-out")("report")


def test_withdrawal_and_expiry_prevent_the_next_run(consortium):
    north, south, _ = consortium.sites
    consortium.propose(north, "withdrawn", "--sites", "south", study="[grid]\nlr = [0.1, 0.2, 0.3]\n", rounds=10)
    consortium.approve("withdrawn", [south])
    consortium.wait(lambda: south.study("withdrawn").runs[1].status == "running")
    south("study", "decline", "withdrawn")
    consortium.wait(lambda: north.study("withdrawn").status == "withdrawn")

    # `expires` in study.toml is a date, so this proposal is signed directly, to expire before its second run is due.
    store, plan, now = north.store, north.study("withdrawn").plan, int(time.time())
    runs = plan.runs[0], plan.runs[1].model_copy(update={"not_before": now + 95})
    proposal = store.publish(
        plan.model_copy(update={"name": "expiring", "nonce": "0" * 32, "runs": runs, "expires": now + 90})
    )
    store.site.save_program(proposal.id, store.site.load_program(north.study("withdrawn").id, plan.program))
    approving = north.start("study", "approve", "expiring", given="y\n")
    consortium.approve("expiring", [south])
    approving.ends()
    consortium.wait(lambda: north.study("expiring").status == "expired" and time.time() > now + 100)
    consortium.wait(lambda: north.study("expiring").runs[0].status == "finished")

    for site in (north, south):
        assert not site.study("withdrawn").runs[2].attempts
        assert site.study("withdrawn").runs[0].status == "finished"
        assert not site.study("expiring").runs[1].attempts
        assert [study["status"] for study in json.loads(site("study", "--json"))["studies"][-2:]] == [
            "withdrawn",
            "expired",
        ]
