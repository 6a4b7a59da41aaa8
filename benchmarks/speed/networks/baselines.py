"""Run Flower and hivemind on the benchmark's networks, with the deployments of `benchmarks.speed.compare`."""

import statistics
import sys
import tempfile
from contextlib import closing

from benchmarks.speed.compare.averagers import Hivemind
from benchmarks.speed.compare.deployments.apps.workload import Workload
from benchmarks.speed.compare.deployments.deployment import Scenario
from benchmarks.speed.compare.deployments.flower import Flower
from benchmarks.speed.compare.deployments.measurements import verify_final_models, wait_for_round
from benchmarks.speed.networks.hosts import Hosts
from benchmarks.speed.networks.trial import WARM_UP_ROUNDS, Measurement, Trial
from benchmarks.support.peers import Setting
from benchmarks.support.processes import WAIT_TIMEOUT


def measure_flower(hosts: Hosts, trial: Trial) -> Measurement:
    """Run the server on the hub's host, beside a client if the hub trains. Flower sends float32.

    One round suffices to warm up, because Flower's processes have started and received the initial model before it.
    """
    rounds = trial.rounds - WARM_UP_ROUNDS + 1
    scenario = Scenario(
        members=trial.trainers,
        mib=trial.mib,
        mbit=hosts.member_links[0].up,
        server_mbit=None if trial.hub == "member" else hosts.member_links[-1].up,
        rounds=rounds,
        f=0,
        round_trip=2 * trial.delay,
        timeout=WAIT_TIMEOUT,
    )
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder:
        workload = Workload(folder, trial.trainers, trial.mib, rounds)
        workload.prepare()
        workload.pause(0)
        with closing(Flower(hosts, scenario, workload, "float32", durable=False)) as flower:
            flower.start()
            wait_for_round(flower, 0)
            # The links are idle only before the first round and after the last, so the traffic covers all rounds.
            before = hosts.bytes_sent()
            workload.resume(0)
            ends = [wait_for_round(flower, number) for number in range(1, rounds + 1)]
            bytes_sent = _sent_per_round(hosts, before, rounds)
            verify_final_models(flower)
    bytes_sent.insert(0, bytes_sent.pop(scenario.coordinator))
    return Measurement((ends[-1] - ends[0]) / (rounds - 1), bytes_sent)


def measure_hivemind(hosts: Hosts, trial: Trial, codec: str = "plain") -> Measurement:
    """Time all-reduces with their matchmaking, but without a training step between them. The first is not timed.

    hivemind takes one bandwidth for each peer, which is the lower of its link's two rates. Peers behind a router accept
    no connections, so they run in hivemind's client mode, in which the reachable peers average for them.
    """
    setting = Setting(peers=trial.members, mib=trial.mib, wire=codec, round_trip=2 * trial.delay)
    options_by_peer = [
        {"bandwidth": min(link.up, link.down), "client_mode": index in hosts.private_addresses}
        for index, link in enumerate(hosts.member_links)
    ]
    with closing(Hivemind(setting, early=False, links=hosts)) as peers:
        peers.start_all(options_by_peer)
        peers.round(1)
        before = hosts.bytes_sent()
        rounds = [peers.round(number) for number in range(2, trial.rounds - WARM_UP_ROUNDS + 2)]
        bytes_sent = _sent_per_round(hosts, before, len(rounds))
    seconds = [each.seconds for each in rounds if each.fault is None]
    faults = [each.fault for each in rounds if each.fault is not None]
    if not seconds:
        sys.exit(f"No all-reduce gave the mean. In the first, {faults[0]}.")
    irregularity = (
        f"{len(faults)} of {len(rounds)} all-reduces failed and are not timed: {faults[0]}" if faults else None
    )
    cpu_seconds = [statistics.mean(each.cpu for each in rounds) / trial.members] * trial.members
    return Measurement(statistics.mean(seconds), bytes_sent, cpu_seconds=cpu_seconds, irregularity=irregularity)


def _sent_per_round(hosts: Hosts, before: list[int], rounds: int) -> list[float]:
    return [(now - earlier) / rounds for now, earlier in zip(hosts.bytes_sent(), before, strict=True)]
