"""The two tests that every deployment takes: timed rounds, and a restart of the coordinating host."""

import contextlib
import statistics
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import pairwise

from benchmarks.speed.compare.deployments.apps.workload import Workload
from benchmarks.speed.compare.deployments.deployment import Deployment, DeploymentError, Scenario
from benchmarks.support.links import Links
from benchmarks.support.processes import BackgroundLoad

SETUP_MBIT = 10_000
"""The rate of the links until the timing begins."""
TOLERANCES = {"float32": 1e-5, "float16": 0.01}
QUANTIZED_TOLERANCE = 0.4
"""The error that a round may add, in units of a member's step. See `Workload.verify`."""
STATUS_INTERVAL = 5.0


@dataclass(frozen=True)
class Rounds:
    """The result of the timed rounds."""

    system: str
    codec: str
    seconds: list[float]
    peak_memory: int
    """The peak resident memory of the largest process, in bytes."""
    busiest_link: float
    """The most that any host received per round, in float32 models."""
    error: float
    """The distance from the exact mean, as `Workload.verify` returns it."""
    other_load: float
    """The number of cores that other programs used meanwhile."""

    @property
    def median(self) -> float:
        return statistics.median(self.seconds)


@dataclass(frozen=True)
class Restart:
    """The result of killing the coordinating host at the start of the last round."""

    system: str
    seconds: float
    """The time from the kill until all members held the final model, without the wait for `failure`."""
    failure: str | None
    """The status with which the system gave the job up, after which the benchmark submitted a new job."""
    other_load: float


def measure_rounds(system: type[Deployment], codec: str, scenario: Scenario, links: Links) -> Rounds:
    """Time consecutive rounds. A round ends when the last member's training code has the round's model."""
    with _running(system, codec, scenario, links, scenario.rounds, durable=False) as deployment:
        _limit_links(scenario, links)
        background_load = BackgroundLoad()
        before = links.bytes_in()
        times = [time.monotonic()]
        deployment.workload.resume(0)
        times += [wait_for_round(deployment, number + 1) for number in range(scenario.rounds)]
        received = max(after - earlier for after, earlier in zip(links.bytes_in(), before, strict=True))
        peak_memory = deployment.peak_memory
        other_load = background_load.share()
        seconds = [end - start for start, end in pairwise(times)]
        models = received / scenario.rounds / (scenario.mib * 2**20)
        return Rounds(system.name, codec, seconds, peak_memory, models, verify_final_models(deployment), other_load)


def measure_restart(system: type[Deployment], scenario: Scenario, links: Links) -> Restart:
    """Kill and restart the coordinating host after the first of two rounds.

    If the system gives the job up, a new job resumes from the last checkpoint. The time that the system needed to report
    the failure is not counted, as if an operator had submitted the new job as soon as the coordinator answered.
    """
    with _running(system, "float32", scenario, links, 2, durable=True) as deployment:
        deployment.workload.pause(1)
        deployment.workload.resume(0)
        wait_for_round(deployment, 1)
        _limit_links(scenario, links)
        background_load = BackgroundLoad()
        killed_at = time.monotonic()
        deployment.kill_host(scenario.coordinator)
        deployment.workload.resume(1)
        deployment.restart_coordinating_host()
        failure, waited = _wait_for_outcome(deployment)
        if failure is not None:
            deployment.submit()
        seconds = wait_for_round(deployment, 2) - killed_at - (0 if failure is None else waited)
        other_load = background_load.share()
        verify_final_models(deployment)
        return Restart(system.name, seconds, failure, other_load)


def _wait_for_outcome(deployment: Deployment) -> tuple[str | None, float]:
    """Wait until the job finishes or fails. Return the status of a failure, and the seconds waited."""
    started_at = asked_at = time.monotonic()
    failure = deployment.failure()

    def has_ended() -> bool:
        nonlocal failure, asked_at
        if failure is None and time.monotonic() - asked_at > STATUS_INTERVAL:
            failure = deployment.failure()
            asked_at = time.monotonic()
        return failure is not None or deployment.workload.is_saved()

    deployment.wait("the end of the job", has_ended)
    return failure, time.monotonic() - started_at


@contextlib.contextmanager
def _running(
    system: type[Deployment], codec: str, scenario: Scenario, links: Links, rounds: int, durable: bool
) -> Iterator[Deployment]:
    """Yield a deployment whose members all wait with the initial model, on links that are still fast."""
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as directory:
        workload = Workload(directory, scenario.members, scenario.mib, rounds)
        workload.prepare()
        workload.pause(0)
        with contextlib.closing(system(links, scenario, workload, codec, durable)) as deployment:
            for host, mbit in enumerate(scenario.rates):
                links.rate(host, max(mbit, SETUP_MBIT))
            deployment.start()
            wait_for_round(deployment, 0)
            yield deployment


def _limit_links(scenario: Scenario, links: Links) -> None:
    for host, mbit in enumerate(scenario.rates):
        links.rate(host, mbit)


def wait_for_round(deployment: Deployment, number: int) -> float:
    deployment.wait(f"the model of round {number}", lambda: deployment.workload.completed_at(number))
    completed_at = deployment.workload.completed_at(number)
    assert completed_at is not None
    return completed_at


def verify_final_models(deployment: Deployment) -> float:
    deployment.wait("the saving of the final models", deployment.workload.is_saved)
    try:
        return deployment.workload.verify(TOLERANCES.get(deployment.codec, QUANTIZED_TOLERANCE))
    except ValueError as error:
        raise DeploymentError(str(error)) from None
