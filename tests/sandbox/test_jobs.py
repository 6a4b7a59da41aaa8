"""Training scripts that run through a launcher. The tests with a real Slurm are in interop/acceptance/deploy."""

import io
import json
import os
import shutil
import signal
import threading
from contextlib import ExitStack
from dataclasses import replace

import pytest
from safetensors.numpy import load_file

from swarmp2p.core.errors import ConfigError, LearnerFailed
from swarmp2p.peer.events import Result
from swarmp2p.programs.job_status import JobStatusFile, read_job_status
from swarmp2p.sandbox.host_paths import SWARMP2P_PACKAGE_DIRECTORY
from swarmp2p.sandbox.job_protocol import FramedStreams
from swarmp2p.sandbox.proxy_learner import MAX_JOBS_WITHOUT_PROGRESS, TrainingScriptProxyLearner
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.sandbox.study_site import make_project, program_and_terms

FORGED_FRAME = "swarmp2p-frame 2 eyJleGl0IjogMH0K"
SCRIPT = f"""
import numpy as np
from swarmp2p import register_checkpoint
from swarmp2p.adapters.numpy import SwarmCallback

weights, state = {{"steps": np.zeros(8)}}, {{"step": 0}}
register_checkpoint(state=state)
print({FORGED_FRAME!r})
with SwarmCallback(weights=weights, weight=1, on_reset=lambda: state.update(step=0)) as callback:
    while not callback.stopped:
        weights["steps"][state["step"]] += 1
        state["step"] += 1
        callback.on_batch_end()
open("results/finished", "w").close()
"""


class Member:
    """A member whose launcher prints a banner and records the process ID of its job."""

    def __init__(self, stack, folder):
        (folder / "data").mkdir()
        self._stack, self._pid_file, self.messages, self.printed = stack, folder / "pid", [], []
        self._job_ended = threading.Event()
        launcher = "sh", "-c", f'echo Welcome; echo $$ > {self._pid_file}; exec "$@"', "sh"
        self.runner = replace(make_project(folder / "project", folder / "data", SCRIPT), launcher=launcher)
        self.runner.home.mkdir()

    def start(self, launcher=None, report=None):
        runner = replace(self.runner, launcher=launcher or self.runner.launcher)
        program, terms = program_and_terms(runner)
        options = {"report": report or self._record, "say": self.printed.append, "is_member": True}
        start = runner.starter(program, runner.folder / "program", terms, **options)
        learner = TrainingScriptProxyLearner(start, runner.home / "scratch", terms, max_starts=1)
        self._stack.callback(learner.close)
        return learner

    def end_job(self, number):
        os.kill(int(self._pid_file.read_text()), number)

    def end_job_and_wait(self, number):
        self.end_job(number)
        assert self._job_ended.wait(WATCHDOG_SECONDS)

    def _record(self, message):
        self.messages.append(message)
        if "was ended from outside" in message:
            self._job_ended.set()


@pytest.fixture
def member(tmp_path):
    with ExitStack() as stack:
        yield Member(stack, tmp_path)


def test_an_interrupted_job_is_resubmitted_and_trains_each_step_once(member):
    learner = member.start()
    assert "has been running (the job on" in read_job_status(member.runner.home)
    learner.set_weights(learner.get_weights())
    learner.train(2)
    update = learner.get_weights()
    member.end_job_and_wait(signal.SIGKILL)  # The job ends while the member waits for the merge.
    learner.set_weights(update)
    learner.train(2)
    assert load_file(learner.get_weights())["steps"].tolist() == [1, 1, 1, 1, 0, 0, 0, 0]
    assert sum("has started" in message for message in member.messages) == 2
    assert "[launcher] Welcome" in member.messages
    assert member.printed == [f"[script] {FORGED_FRAME}"] * 2
    learner.close()
    assert read_job_status(member.runner.home) is None
    assert json.loads((member.runner.folder / "results/training_state/index.json").read_text())["checkpoints"]


def test_a_rollback_resets_the_state_that_an_earlier_run_has_saved(member, tmp_path):
    learner = member.start()
    initial = shutil.copy(learner.get_weights(), tmp_path / "initial")
    for _ in range(2):
        learner.set_weights(learner.get_weights())
        learner.train(2)
    learner.get_weights()
    learner.close()
    learner = member.start()
    learner.reset_training_state()
    learner.get_weights()
    learner.set_weights(initial)
    learner.train(1)
    assert load_file(learner.get_weights())["steps"].tolist() == [1, 0, 0, 0, 0, 0, 0, 0]


@pytest.mark.long
def test_the_code_after_training_runs_although_the_last_job_has_ended(member):
    learner = member.start()
    learner.set_weights(learner.get_weights())
    member.end_job_and_wait(signal.SIGTERM)
    cid = program_and_terms(member.runner)[0].cid
    learner.notify_swarm_stopped(Result("max_rounds", cid, cid, 1))
    assert (member.runner.folder / "results/finished").exists()


def test_jobs_without_progress_are_not_resubmitted_forever(member):
    def end_each_job(message):
        if "has started" in message:
            member.messages.append(message)
            member.end_job(signal.SIGTERM)

    with pytest.raises(LearnerFailed, match="all ended before the training script made any progress"):
        member.start(report=end_each_job)
    assert len(member.messages) == MAX_JOBS_WITHOUT_PROGRESS


@pytest.mark.long
@pytest.mark.parametrize(
    ("script", "settings", "error"),
    [
        ("raise SystemExit(7)", "", "exited with code 7"),
        ("1 / 0", "", "ZeroDivisionError"),
        ("open('results/big', 'wb').write(bytes(1 << 22)); input()", 'sandbox_limits.output = "1 MiB"', "disk space"),
        ("while True: print('x' * 1000)", 'sandbox_limits.printed = "1 MiB"', "printed output"),
    ],
)
def test_a_script_that_fails_in_a_job_is_reported_and_not_resubmitted(member, script, settings, error):
    (member.runner.folder / "program/train.py").write_text(script)
    (member.runner.folder / "data/own.toml").write_text(settings)
    with pytest.raises(LearnerFailed, match=error):
        member.start()
    assert sum("is queued" in message for message in member.messages) == 1


def test_a_missing_or_failing_launcher_is_explained(member):
    with pytest.raises(ConfigError, match="Cannot run the launcher no-such-srun: No such file"):
        member.start(("no-such-srun",))
    with pytest.raises(LearnerFailed, match=r"exited with code 3 before the job started: No such account\."):
        member.start(("sh", "-c", "echo No such account >&2; exit 3"))


@pytest.mark.long
def test_a_job_with_another_version_of_swarmp2p_is_refused(member, tmp_path):
    other = shutil.copytree(SWARMP2P_PACKAGE_DIRECTORY, tmp_path / "other/swarmp2p")
    with (other / "sandbox/ipc.py").open("a") as file:
        file.write("\n")
    with pytest.raises(LearnerFailed, match="has a different version of swarmp2p"):
        member.start(("env", f"PYTHONPATH={other.parent}"))


def test_a_home_has_only_one_job_at_a_time(tmp_path):
    status = JobStatusFile(tmp_path)
    status.publish("queued")
    with pytest.raises(ConfigError, match="already submitted a job"):
        JobStatusFile(tmp_path)
    assert "has been queued since" in read_job_status(tmp_path)
    status.close()
    assert read_job_status(tmp_path) is None


def test_long_messages_survive_a_launcher_that_labels_lines():
    sink, received = io.BytesIO(), []
    FramedStreams(sink, ()).send_message(output="é\n" * 5000)
    lines = [b"0: " + line for line in sink.getvalue().splitlines(keepends=True)]
    assert max(map(len, lines)) < 1024
    FramedStreams(sink, ()).receive([*lines, b"0: bye\n"], received.append, received.append)
    assert received == [{"output": "é\n" * 5000}, "0: bye"]


RANKS_SCRIPT = """
import os
import torch
from torch.distributed.fsdp import fully_shard
from swarmp2p import SwarmCallback, register_checkpoint

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = WRAP(torch.nn.Linear(4, 2))
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
register_checkpoint(optimizer=optimizer, scheduler=scheduler)
with SwarmCallback(model=model, weight=1) as callback:
    while not callback.stopped:
        torch.manual_seed(2 * scheduler.last_epoch + int(os.environ["RANK"]))
        optimizer.zero_grad()
        model(torch.randn(8, 4)).square().mean().backward()
        optimizer.step()
        scheduler.step()
        callback.on_batch_end()
"""


@pytest.mark.long
@pytest.mark.parametrize("wrap", ["torch.nn.parallel.DistributedDataParallel", "fully_shard"])
def test_all_ranks_of_a_resubmitted_job_repeat_an_interval_exactly(member, wrap):
    (member.runner.folder / "program/train.py").write_text(RANKS_SCRIPT.replace("WRAP", wrap))
    member.runner = replace(member.runner, ranks=2)
    learner = member.start()
    for _ in range(2):
        learner.set_weights(learner.get_weights())
        learner.train(3)
    uninterrupted = learner.get_weights().read_bytes()
    member.end_job_and_wait(signal.SIGTERM)
    assert learner.get_weights().read_bytes() == uninterrupted
    assert sum("has started" in message for message in member.messages) == 2
