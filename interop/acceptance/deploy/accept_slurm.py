"""Members whose training scripts run as jobs of a real Slurm, in bubblewrap and in Apptainer."""

import json
import re
import signal
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file

from interop.acceptance.deploy.slurm_cluster import CONTROLLER_PORT, GATEWAY_ADDRESS, SlurmCluster, wait_until
from interop.support.cli_runner import edit, maximize_accuracy
from interop.support.study_sites import Consortium, Hospital
from swarmp2p.common.ports import free_ports

ENGINES = ("bubblewrap", "apptainer")
ROUNDS, INTERVAL = 20, 4
SECONDS_PER_STEP = 2.5
"""Slurm ends a job 60 to 90 seconds after its start, so two jobs are too short for all steps."""


@pytest.fixture(scope="module")
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture(scope="module")
def cluster(stack):
    return SlurmCluster(stack)


def make_sites(stack, cluster, folder, names=("founder", "partner")):
    """Return a founder and its partners, which listen only on the gateway's loopback interface."""
    consortium = Consortium(stack, folder, [], namespaces=False)
    for name in names:
        site = Hospital(stack, folder, name, f"127.0.0.1:{free_ports(1)[0]}", cluster.gateway)
        site.variables |= cluster.variables | {"OMP_NUM_THREADS": "1", "PYTHONDONTWRITEBYTECODE": ""}
        consortium.sites.append(site)
    return consortium


def write_settings(site, **settings):
    (site.folder / "data").mkdir(exist_ok=True)
    (site.folder / "data/own.toml").write_text("".join(f"{key} = {json.dumps(settings[key])}\n" for key in settings))


def read_records(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def start_limited_swarm(stack, cluster, folder, engine):
    consortium = make_sites(stack, cluster, folder)
    founder, partner = consortium.sites

    def prepare(site):
        write_settings(site, **({"sandbox_engine": engine} if site is partner else {}))
        secrets = [str(site.folder / "me/key"), str(site.folder / "swarm.toml"), str(cluster.folder / "munge.key")]
        (site.folder / "data/site.toml").write_text(
            f"index = {int(site is partner)}\nseconds_per_step = {SECONDS_PER_STEP * (site is partner)}\n"
            f"controller = {json.dumps([GATEWAY_ADDRESS, CONTROLLER_PORT])}\nsecrets = {json.dumps(secrets)}\n"
        )
        if site is founder:
            (site.folder / "program/train.py").write_text(Path(__file__).with_name("slurm_train.py").read_text())
            maximize_accuracy(site.folder)
            edit(site.folder / "draft.toml", "sync_interval = 20", f"sync_interval = {INTERVAL}")
            edit(site.folder / "draft.toml", "timing.interval = 10", "timing.interval = 200")
        elif engine == "apptainer":  # The partner has to see how the setting changes its review.
            assert "+The training script runs in an Apptainer sandbox" in site("accept", code=1)

    opened = consortium.found("--for", "numpy", rounds=ROUNDS, prepare=prepare)
    return opened, partner, partner.start("run", "--launcher", f"srun --job-name={engine} --gres=gpu:1 --time=1")


@pytest.fixture(scope="module")
def limited_swarms(stack, cluster, tmp_path_factory):
    """Two swarms that train at the same time, because they mostly wait for the time limit."""
    return {engine: start_limited_swarm(stack, cluster, tmp_path_factory.mktemp(engine), engine) for engine in ENGINES}


@pytest.mark.parametrize("engine", ENGINES)
def test_a_member_resumes_its_optimizer_and_schedule_after_each_time_limit(cluster, limited_swarms, engine):
    opened, partner, run = limited_swarms[engine]
    log = run.ends()
    opened.until("Saved the best model")
    opened.interrupt()
    print(log)
    assert len(cluster.jobs(engine, "TIMEOUT")) >= 2
    assert len(cluster.jobs(engine, "all")) >= 3
    assert "Restarting the script" not in log, "A time limit is not a crash."
    wait_until(lambda: not cluster.jobs(engine), "the queue is empty")

    records, steps = read_records(partner.folder / "results/steps.jsonl"), ROUNDS * INTERVAL
    assert len({record["start"] for record in records}) >= 3
    for previous, record in pairwise(records):
        repeated = previous["step"] + 1 - record["step"]
        assert 0 <= repeated <= INTERVAL * (previous["start"] != record["start"]), (previous, record)
    final = {record["step"]: record for record in records}
    assert [*final] == [*range(steps)]
    for record in records:
        assert record["lr"] == pytest.approx(0.1 * 0.97 ** record["step"])
        assert record["adam_step"] == record["step"] + 1
    assert all(final[step]["before"] == final[step - 1]["after"] for step in range(1, steps))
    # Averaging two members halves each mark, so the model itself shows that it holds every step exactly once.
    marks = load_file(partner.folder / "results/head.safetensors")["trained_steps"]
    np.testing.assert_array_equal(marks[:, :steps], 0.5)
    np.testing.assert_array_equal(marks[:, steps:], 0)

    for start in read_records(partner.folder / "results/starts.jsonl"):
        assert start.pop("gpus") in ("0", "1")
        assert start == {
            "connection": "Network is unreachable",
            "interfaces": ["lo"],
            "visible": [],
            "writable": ["results"],
            "seccomp": "2",
            "capabilities": 0,
            "engine": engine,
        }
    assert ("Apptainer" in (partner.folder / "REVIEW.md").read_text()) == (engine == "apptainer")


@pytest.fixture(scope="module")
def waiting_swarm(stack, cluster, tmp_path_factory):
    """A swarm of NumPy scripts whose founder is running, and whose partner is not."""
    consortium = make_sites(stack, cluster, tmp_path_factory.mktemp("waiting"))
    opened = consortium.found(rounds=1000)
    yield consortium.sites[1]
    opened.interrupt()


def test_time_in_the_queue_is_not_a_timeout(cluster, waiting_swarm):
    partner, timeout = waiting_swarm, 30
    run = partner.start("run", "--timeout", timeout, "--launcher", "srun --job-name=queue --partition=closed")
    run.until("job is queued")
    deadline = time.monotonic() + timeout + 5
    assert "job has been queued since" in partner("status")
    assert "has already submitted a job" in partner("run", "--launcher", "srun", code=1)
    time.sleep(max(0, deadline - time.monotonic()))
    ((job, state),) = cluster.jobs("queue")
    assert state == "PENDING"
    cluster(f"scontrol update JobId={job} Partition=main")
    run.until(rf"Job {job} on \S+ has started(?s:.*)started")
    assert f"running (job {job} on" in partner("status", "--wait-merged", "+1")
    assert "did not respond" not in run.interrupt()
    assert len(cluster.jobs("queue", "all")) == 1


@pytest.mark.parametrize("state", ["PENDING", "RUNNING"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda number: number.name)
def test_no_job_outlives_its_node(cluster, waiting_swarm, state, number):
    name, partition = f"{state}-{number.name}", "closed" if state == "PENDING" else "main"
    run = waiting_swarm.start("run", "--launcher", f"srun --job-name={name} --partition={partition}")
    run.until("job is queued" if state == "PENDING" else "round number")
    wait_until(lambda: cluster.jobs(name, state), f"the job is {state}")
    run.process.send_signal(number)
    run.ends(130 if number == signal.SIGINT else -number)
    wait_until(lambda: not cluster.jobs(name), "the queue is empty")
    assert len(cluster.jobs(name, "all")) == 1


@pytest.mark.parametrize(
    ("launcher", "error"),
    [
        ("srun --partition=missing", r"Error: The launcher exited with code 1 .*invalid partition specified: missing"),
        ("srun --ntasks=2", r"Error: The launcher has started several tasks.*--ntasks=1"),
        ("srun --ntasks=2 --label", r"Error: The launcher has started several tasks"),
        (
            """srun unshare --mount sh -c 'mount -t tmpfs none me/scratch && exec "$@"' sh""",
            r"Error: Job \d+ on .* The job cannot see the node's files",
        ),
    ],
)
def test_an_unusable_launcher_is_explained(cluster, waiting_swarm, launcher, error):
    assert re.search(error, waiting_swarm("run", "--launcher", launcher, code=1))
    wait_until(lambda: not cluster("squeue --noheader"), "the queue is empty")


def test_the_swarm_continues_while_a_preempted_member_is_queued(stack, cluster, tmp_path):
    consortium = make_sites(stack, cluster, tmp_path, ("founder", "partner", "third"))
    founder, partner, third = consortium.sites

    def shorten_grace_period(site):
        if site is founder:
            edit(site.folder / "draft.toml", "timing.interval = 10", "timing.interval = 10\ntiming.grace = 15")
            # With masks, two sites could not go on.
            edit(site.folder / "draft.toml", "timing.interval", 'merge.codec = "plain"\ntiming.interval')

    others = [consortium.found(rounds=10_000, prepare=shorten_grace_period), third.start("run")]
    run = partner.start("run", "--launcher", "srun --job-name=preempted --partition=spare")
    run.until("round number")
    cluster("scontrol update PartitionName=spare State=DOWN")
    cluster("scancel --name=preempted")
    wait_until(lambda: cluster.jobs("preempted", "PENDING"), "the job is resubmitted")
    founder("status", "--wait-merged", "+5")
    assert "job has been queued since" in partner("status")
    cluster("scontrol update PartitionName=spare State=UP")
    run.until(r"(?s)has started.*has started.*round number")
    for command in (run, *reversed(others)):
        command.interrupt()


def test_a_study_runs_as_a_job_under_serve(stack, cluster, tmp_path):
    consortium = make_sites(stack, cluster, tmp_path)
    founder, partner = consortium.sites
    consortium.found_and_serve()
    write_settings(partner, launcher="srun --job-name=study", sandbox_engine="apptainer")
    consortium.propose(founder, "cluster")
    consortium.approve("cluster", [partner])
    (run,) = consortium.wait_for_results("cluster", consortium.sites).runs
    assert run.finished
    (log,) = partner.study_dir("cluster").glob("runs/*/me/node.log")
    job = re.search(r"Job (\d+) on \S+ has started", log.read_text())[1]
    assert (job, "COMPLETED") in cluster.jobs("study", "all")
    assert f"running (job {job} on" in partner.service.said
    assert "cluster job" in (partner.study_dir("cluster") / "REVIEW.md").read_text()
    wait_until(lambda: not cluster.jobs("study"), "the queue is empty")
