"""Time the rounds of a swarm from `create` and `join` behind NATs and on unequal links, beside Flower and hivemind.

    python -m benchmarks.speed.networks [NETWORK...] --validators --delay 20 [--against none] [--mib 100 --link-factor 10]

swarmp2p's members have a `TorchLearner` with its default method and codec. Its gradients are noise, and a round has one
step, so that training takes no time, as in the other systems. Flower sends float32. hivemind runs twice: with its
default, float32, and with 8 bits. All hosts are network namespaces without an outside route.

Round    The mean of the timed rounds.
Links    The time that the busiest link needs for the bytes of a round, including headers and the chain.
CPU      The CPU time of the busiest host per round, with its validator, and the sum over all hosts. The sum divided by
         this machine's cores is the shortest round that it can show.
Traffic  The uploads of the first host and of the busiest other one, in float32 models per round.
Memory   The largest peak of any member's anonymous memory, without that of the learner and its framework.

The ideal server is calculated. It runs on the founder's host, receives all float32 updates, and then sends the model at
the links' full rates. A swarm's timeline gives the median seconds from the start of a member's training to each step. A
member starts to fetch once it has seen the seal.

With `--validators --delay 20` and no other settings than the size, the benchmark fails if swarmp2p misses an aim.
"""

import argparse
import os
import signal
import statistics
import sys
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
from functools import partial
from typing import get_args

from benchmarks.speed.compare import averagers
from benchmarks.speed.compare.deployments.deployment import PROGRAMS, DeploymentError
from benchmarks.speed.compare.deployments.report import MAX_OTHER_LOAD
from benchmarks.speed.networks.baselines import measure_flower, measure_hivemind
from benchmarks.speed.networks.hosts import NETWORKS, Hosts
from benchmarks.speed.networks.swarm import measure_swarm
from benchmarks.speed.networks.trial import WARM_UP_ROUNDS, Hub, Measurement, Trial
from benchmarks.support.links import MAX_HOSTS, Distance, enter_network
from benchmarks.support.processes import BackgroundLoad
from tools.revisions import checkout, has_revision

SYSTEMS: dict[str, Callable[[Hosts, Trial], Measurement]] = {
    "swarmp2p": measure_swarm,
    "flower": measure_flower,
    "hivemind": measure_hivemind,
    "hivemind-8bit": partial(measure_hivemind, codec="int8"),
}
BASELINES = {
    "flower": (PROGRAMS / "flower-superlink", "tools/migration"),
    "hivemind": (averagers.PYTHON, "tools/hivemind"),
    "hivemind-8bit": (averagers.PYTHON, "tools/hivemind"),
}
"""For each other system, a program that it needs and the script that installs it."""
AIM_DELAY = 0.02
MAX_RATIOS = {
    "open": {"hivemind": 0.35, "hivemind-8bit": 0.5},
    "cloud-founder": {"hivemind": 0.35, "hivemind-8bit": 1.0},
    "strict-nat": {"hivemind-8bit": 1.0},
}
"""The aims for the round time of six members over that of another system."""
MAX_RATIOS_WITH_MASKS = {"open": {"hivemind": 0.7}}
MAX_RATIO_TO_LINKS, MAX_SECONDS_ABOVE_LINKS = 1.2, 0.6
"""The aim on every network and for every size, of which one part suffices."""
MAX_MODELS_SENT_BY_FOUNDER = {"open": 0.75, "nat": 0.75}
MAX_MODELS_SENT_BY_OTHERS = {"open": 0.75, "nat": 0.75, "cloud-founder": 0.3}
ROW = "{:15} {:13} {:>8} {:>8} {:>15} {:>12} {:>9}"
HEADING = ROW.format("Network", "System", "Round", "Links", "CPU", "Traffic", "Memory")


@dataclass(frozen=True)
class Figures:
    """A measurement relative to the ideal server and to the model's size."""

    ratio: float
    sent_by_founder: float
    sent_by_others: float
    """The most that any one of the other members sent."""
    mean_sent_by_others: float

    @classmethod
    def of(cls, measurement: Measurement, network: str, trial: Trial) -> "Figures":
        founder, *others = (sent / trial.model_bytes for sent in measurement.bytes_sent)
        ideal = NETWORKS[network].faster(trial.link_factor).ideal_seconds(trial.members, trial.model_bytes)
        return cls(measurement.seconds / ideal, founder, max(others), statistics.fmean(others))


def measure_and_show(network: str, system: str, trial: Trial) -> Measurement | None:
    """Run one system on new hosts, and print its row. Return None if it fails."""
    distance = Distance(trial.delay) if trial.delay else None
    background_load = BackgroundLoad()
    # Flower's deployment expects a server without a client on the last host.
    hub_index = trial.trainers if system == "flower" and trial.hub != "member" else 0
    with closing(Hosts(NETWORKS[network].faster(trial.link_factor), trial.members, distance, hub_index)) as hosts:
        try:
            measurement = SYSTEMS[system](hosts, trial)
        except (DeploymentError, SystemExit) as error:
            print(f"{network:15} {system:13} failed: {error}", flush=True)
            return None
    figures = Figures.of(measurement, network, trial)
    memory = "" if measurement.peak_memory is None else f"{measurement.peak_memory / 2**20:.0f} MiB"
    links = "" if measurement.link_seconds is None else f"{measurement.link_seconds:.2f} s"
    cpu = f"{max(measurement.cpu_seconds):.2f}, {sum(measurement.cpu_seconds):.2f} s" if measurement.cpu_seconds else ""
    traffic = f"{figures.sent_by_founder:.2f}, {figures.sent_by_others:.2f}"
    row = ROW.format(network, system, f"{measurement.seconds:.2f} s", links, cpu, traffic, memory)
    if measurement.irregularity is not None:
        row += f" ({measurement.irregularity})"
    if system == "swarmp2p" and (load := background_load.share()) > MAX_OTHER_LOAD:
        row += f" (unreliable: other programs used {load:.1f} cores)"
    print(row.rstrip(), flush=True)
    for role, costs in measurement.costs.items():
        sent = figures.sent_by_founder if role == "hub" else figures.mean_sent_by_others
        print(f"{role:>22}: {costs}, {sent:.2f} models sent", flush=True)
    if measurement.timeline:
        steps = ", ".join(f"{name} {seconds:.2f}" for name, seconds in measurement.timeline.items())
        print(f"{'timeline':>22}: {steps}", flush=True)
    return measurement


def has_aims(trial: Trial) -> bool:
    sizes = {name: getattr(trial, name) for name in ("members", "mib", "rounds", "link_factor", "secure_aggregation")}
    return trial == Trial(**sizes, validators=True, delay=AIM_DELAY)


def find_missed_aims(network: str, measurements: Mapping[str, Measurement], trial: Trial) -> list[str]:
    """Compare the measurement of swarmp2p with its aims, as far as the other systems have been measured."""
    ours = measurements["swarmp2p"]
    aims: list[tuple[str, float, float | None]] = []
    if trial.members == Trial.members:
        ratios = (MAX_RATIOS_WITH_MASKS if trial.secure_aggregation else MAX_RATIOS).get(network, {})
        aims += [
            (f"the ratio to {system}", ours.seconds / theirs.seconds, ratios.get(system))
            for system, theirs in measurements.items()
        ]
    if not trial.secure_aggregation and (links := ours.link_seconds) is not None:
        longest = max(MAX_RATIO_TO_LINKS * links, links + MAX_SECONDS_ABOVE_LINKS)
        aims.append((f"the round time on links that need {links:.2f} s", ours.seconds, longest))
    if not trial.secure_aggregation and trial.members == Trial.members and trial.mib >= Trial.mib:
        figures = Figures.of(ours, network, trial)
        aims += [
            ("the founder's upload in models", figures.sent_by_founder, MAX_MODELS_SENT_BY_FOUNDER.get(network)),
            ("a member's upload in models", figures.sent_by_others, MAX_MODELS_SENT_BY_OTHERS.get(network)),
        ]
    missed = [
        f"{network}: {subject} is {value:.2f}, and the aim is at most {bound:.2f}."
        for subject, value, bound in aims
        if bound is not None and value > bound
    ]
    if ours.irregularity is not None:
        missed.append(f"{network}: {ours.irregularity}.")
    return missed


def compare(networks: list[str], baselines: list[str], trial: Trial, baseline_rounds: int) -> list[str]:
    """Print the table, and return the failures and the missed aims."""
    problems = []
    print(HEADING)
    for network in networks:
        ideal = NETWORKS[network].faster(trial.link_factor).ideal_seconds(trial.members, trial.model_bytes)
        traffic = f"{trial.members - 1:.2f}, 1.00"
        print(ROW.format(network, "ideal server", f"{ideal:.2f} s", "", "", traffic, "").rstrip(), flush=True)
        measurements = {}
        for system in ("swarmp2p", *baselines):
            rounds = trial.rounds if system == "swarmp2p" else baseline_rounds
            if (measurement := measure_and_show(network, system, replace(trial, rounds=rounds))) is None:
                problems.append(f"{network}: {system} failed.")
            else:
                measurements[system] = measurement
        if "swarmp2p" in measurements and has_aims(trial):
            problems += find_missed_aims(network, measurements, trial)
    if not has_aims(trial):
        print("The aims apply only to the default settings with `--validators --delay 20`, and were not checked.")
    elif not problems:
        print("swarmp2p meets the aims for these networks and systems.")
    return problems


def describe(trial: Trial) -> str:
    learner = "their own learner" if trial.own_learner else "a ready-made learner"
    encoding = "secure aggregation" if trial.secure_aggregation else trial.codec or "its default codec"
    text = f"{trial.members} members with {learner} and {encoding}, {trial.mib:g} MiB"
    text += f", rounds {WARM_UP_ROUNDS + 1} to {trial.rounds}."
    if trial.validators:
        text += f" swarmp2p runs on validators, with {trial.seats or 'the default'} seats."
    return text


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("networks", nargs="*", metavar="NETWORK", help=f"{', '.join(NETWORKS)} (default: all)")
    parser.add_argument(
        "--against",
        nargs="+",
        choices=[*BASELINES, "none"],
        default=list(BASELINES),
        help="the other systems to run (default: all)",
    )
    parser.add_argument("--members", type=int, default=Trial.members)
    parser.add_argument("--hub", choices=get_args(Hub), default=Trial.hub, help="what runs on the first host")
    parser.add_argument("--mib", type=float, default=Trial.mib, help="the model's size in float32")
    parser.add_argument("--rounds", type=int, default=Trial.rounds, help=f"including {WARM_UP_ROUNDS} to warm up")
    parser.add_argument("--baseline-rounds", type=int, help="--rounds for the other systems, which take longer")
    parser.add_argument("--link-factor", type=float, default=Trial.link_factor, help="make all links this much faster")
    parser.add_argument(
        "--own-learner", action="store_true", help="give members their own learner, which sends float32"
    )
    encoding = parser.add_mutually_exclusive_group()
    encoding.add_argument("--codec", choices=["plain", "f16", "bf16", "int8", "int4"], help="swarmp2p's codec")
    encoding.add_argument("--secure-aggregation", action="store_true", help="mask swarmp2p's updates")
    parser.add_argument(
        "--validators", action="store_true", help="use the production chain instead of the embedded one"
    )
    parser.add_argument("--seats", type=int, help="the number of validators (default: as the tickets decide)")
    parser.add_argument("--delay", type=float, default=0, metavar="MS", help="the one-way delay between members")
    parser.add_argument("--revision", help="run this Git revision of swarmp2p instead of the checkout")
    options = parser.parse_args()
    if unknown := set(options.networks) - NETWORKS.keys():
        parser.error(f"unknown network {min(unknown)!r}. Choose from: {', '.join(NETWORKS)}.")
    if not 2 <= options.members <= MAX_HOSTS:
        parser.error(f"--members must be between 2 and {MAX_HOSTS}.")
    if options.hub != "member" and any(name.startswith("hivemind") for name in options.against):
        parser.error("hivemind has no hub that does not train. Pass `--against flower` or `--against none`.")
    if options.hub == "idle-founder" and not options.own_learner:
        parser.error("--hub idle-founder needs --own-learner.")
    if options.seats is not None and not (options.validators and 1 <= options.seats <= options.members):
        parser.error("--seats needs --validators, and must be between 1 and the number of members.")
    if not (options.mib > 0 and options.link_factor > 0):
        parser.error("--mib and --link-factor must be above 0.")
    if options.baseline_rounds is None:
        options.baseline_rounds = options.rounds
    if min(options.rounds, options.baseline_rounds) <= WARM_UP_ROUNDS:
        parser.error(f"--rounds and --baseline-rounds must be above {WARM_UP_ROUNDS}, the rounds that are not timed.")
    if options.revision and not has_revision(options.revision):
        parser.error(f"--revision: this clone has no revision {options.revision!r}.")
    return options


def prepare_machine(baselines: list[str]) -> None:
    """Check that the other systems are installed, and restart this program in its own network namespace."""
    for name in baselines:
        program, installer = BASELINES[name]
        if not program.exists():
            sys.exit(f"error: {name} is not installed. Run `{installer} .venv/bin/python`, or pass `--against none`.")
    enter_network()
    signal.signal(
        signal.SIGTERM, signal.default_int_handler
    )  # Without the clean-up, Flower's server would keep running.
    for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
        del os.environ[variable]  # The hosts can reach no proxy.


def main() -> None:
    options = parse_arguments()
    baselines = [name for name in BASELINES if name in options.against]
    prepare_machine(baselines)
    trial = Trial(
        members=options.members,
        hub=options.hub,
        mib=options.mib,
        rounds=options.rounds,
        own_learner=options.own_learner,
        link_factor=options.link_factor,
        codec=options.codec,
        secure_aggregation=options.secure_aggregation,
        validators=options.validators,
        seats=options.seats,
        delay=options.delay / 1000,
    )
    with ExitStack() as stack:
        if options.revision:
            trial = replace(trial, code=stack.enter_context(checkout(options.revision)))
        print(describe(trial))
        problems = compare(options.networks or list(NETWORKS), baselines, trial, options.baseline_rounds)
    if problems:
        sys.exit("\n".join(f"error: {problem}" for problem in problems))


if __name__ == "__main__":
    main()
