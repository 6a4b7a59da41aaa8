"""Measure fleets: swarms of up to 32 hosts, whose first host may run a founder without a learner, or only a relay.

    python -m benchmarks.speed.networks.fleets {speed,costs,finish} [--hosts 12 20] [--hub relay] [--against flower]

speed   Compares round times with those of an ideal server, and of Flower up to twelve hosts.
costs   Shows how the costs of a round grow with the swarm. Its model is tiny, so that they are those of coordination.
finish  Checks only that every member is in every merge. Twelve hosts also run on one core.

The members have a learner of their own, which sends float32 and needs little memory.
"""

import argparse
import os
import sys
from dataclasses import dataclass, replace
from typing import get_args

from benchmarks.speed.networks.__main__ import HEADING, Figures, measure_and_show, prepare_machine
from benchmarks.speed.networks.trial import WARM_UP_ROUNDS, Costs, Hub, Measurement, Trial

MAX_HOSTS_WITH_FLOWER = 12
MAX_MEMBER_COST_GROWTH = 1.5


@dataclass(frozen=True)
class Case:
    network: str
    trial: Trial
    max_ratio: float | None = None
    is_pinned: bool = False

    def __str__(self) -> str:
        trial = self.trial
        return (
            f"{self.network}, {trial.members} hosts, hub {trial.hub}, {trial.mib:g} MiB" + ", one core" * self.is_pinned
        )


FLOAT32 = Trial(own_learner=True)
SHORT = replace(FLOAT32, mib=2, rounds=WARM_UP_ROUNDS + 1)
SUITES = {
    "speed": [
        Case("cloud-founder", replace(FLOAT32, hub="idle-founder"), 1.3),
        Case("cloud-and-homes", replace(FLOAT32, hub="relay"), 2.1),
        Case("open", replace(FLOAT32, members=12), 0.25),
        Case("cloud-founder", replace(FLOAT32, members=12), 1.3),
        Case("cloud-founder", replace(FLOAT32, members=20), 1.6),
    ],
    "costs": [
        Case("cloud-founder", replace(FLOAT32, members=hosts, mib=0.01, hub="idle-founder")) for hosts in (8, 16, 32)
    ],
    "finish": [
        Case("cloud-founder", replace(SHORT, members=12), is_pinned=True),
        *(
            Case("cloud-founder", replace(SHORT, members=hosts, hub=hub))
            for hosts in (9, 12, 16, 20, 32)
            for hub in get_args(Hub)
        ),
    ],
}


def find_problems(case: Case, measurement: Measurement | None) -> list[str]:
    if measurement is None:
        return [f"{case}: the swarm did not finish."]
    problems = [f"{case}: {measurement.irregularity}."] if measurement.irregularity else []
    ratio = Figures.of(measurement, case.network, case.trial).ratio
    if case.max_ratio is not None and ratio > case.max_ratio:
        problems.append(f"{case}: the ratio to the ideal server is {ratio:.2f}, and the aim is {case.max_ratio:g}.")
    return problems


def find_excess_growth(subject: str, small: Costs, large: Costs, limit: float) -> list[str]:
    return [
        f"{subject} {name} grow from {before:.4g} to {after:.4g}, and the aim is a factor of at most {limit:.2g}."
        for name, before, after in zip(Costs._fields, small, large, strict=True)
        if after > limit * before
    ]


def run_case(case: Case) -> Measurement | None:
    print(f"\n{case}\n{HEADING}", flush=True)
    cores = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {min(cores)} if case.is_pinned else cores)
    try:
        return measure_and_show(case.network, "swarmp2p", case.trial)
    finally:
        os.sched_setaffinity(0, cores)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("suite", choices=SUITES)
    parser.add_argument("--hosts", type=int, nargs="+", help="run only the cases of these sizes")
    parser.add_argument("--hub", nargs="+", choices=get_args(Hub), help="run only the cases with these hubs")
    parser.add_argument("--network", nargs="+", help="run only the cases on these networks")
    parser.add_argument("--against", choices=["flower", "none"], default="none")
    options = parser.parse_args()
    cases = [
        case
        for case in SUITES[options.suite]
        if (not options.hosts or case.trial.members in options.hosts)
        and (not options.hub or case.trial.hub in options.hub)
        and (not options.network or case.network in options.network)
    ]
    if not cases:
        parser.error("no case matches. The cases are:\n" + "\n".join(map(str, SUITES[options.suite])))
    prepare_machine(["flower"] if options.against == "flower" else [])
    problems = []
    costs = {}
    for case in cases:
        measurement = run_case(case)
        problems += find_problems(case, measurement)
        if measurement is not None:
            costs[case.trial.trainers] = measurement.costs
        has_baseline = options.against == "flower" and case.trial.members <= MAX_HOSTS_WITH_FLOWER
        if has_baseline and measure_and_show(case.network, "flower", case.trial) is None:
            problems.append(f"{case}: flower failed.")
    if options.suite == "costs" and costs:
        for role, limit in (("member", MAX_MEMBER_COST_GROWTH), ("hub", max(costs) / min(costs))):
            problems += find_excess_growth(f"The {role}'s", costs[min(costs)][role], costs[max(costs)][role], limit)
    if problems:
        sys.exit("\n".join(f"error: {problem}" for problem in problems))


if __name__ == "__main__":
    main()
