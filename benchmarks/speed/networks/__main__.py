"""Time the rounds of a swarm from `create` and `join` behind NATs and on unequal links, beside Flower and hivemind.

    python -m benchmarks.speed.networks [NETWORK...] [--against none] [--validators] [--delay 20] [--revision a5528a94]

Ratios compare a round with that of an ideal server on the founder's host, which receives all float32 updates and then
sends the model at the links' full rates. Traffic is in float32 models per round. Memory is the largest peak of any member's
anonymous memory, without the learner's copy of the model. With the default size and settings, the benchmark fails if
swarmp2p misses an aim. All hosts are network namespaces without an outside route.
"""

import argparse
import os
import signal
import statistics
import sys
from collections.abc import Callable
from contextlib import ExitStack, closing
from dataclasses import dataclass, replace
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
}
BASELINES = {
    "flower": (PROGRAMS / "flower-superlink", "tools/migration"),
    "hivemind": (averagers.PYTHON, "tools/hivemind"),
}
"""For each other system, a program that it needs and the script that installs it."""
MAX_RATIOS = {"open": 0.30, "nat": 0.36, "strict-nat": 1.1, "cloud-founder": 1.25, "one-slow-site": 1.2}
MAX_MODELS_SENT_BY_FOUNDER = {"nat": 3.0}
MAX_MODELS_SENT_BY_OTHERS = {"cloud-founder": 1.2}
ROW = "{:15} {:9} {:>8} {:>6} {:>13} {:>19} {:>9}"
HEADING = ROW.format("Network", "System", "Round", "Ratio", "Hub sends", "Others send at most", "Memory")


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
        ideal = NETWORKS[network].ideal_seconds(trial.members, trial.model_bytes)
        return cls(measurement.seconds / ideal, founder, max(others), statistics.fmean(others))


def measure_and_show(network: str, system: str, trial: Trial) -> Measurement | None:
    """Run one system on new hosts, and print its row. Return None if it fails."""
    distance = Distance(trial.delay) if trial.delay else None
    background_load = BackgroundLoad()
    # Flower's deployment expects a server without a client on the last host.
    hub_index = trial.trainers if system == "flower" and trial.hub != "member" else 0
    with closing(Hosts(NETWORKS[network], trial.members, distance, hub_index)) as hosts:
        try:
            measurement = SYSTEMS[system](hosts, trial)
        except (DeploymentError, SystemExit) as error:
            print(f"{network:14} {system:9} failed: {error}", flush=True)
            return None
    figures = Figures.of(measurement, network, trial)
    memory = "" if measurement.peak_memory is None else f"{measurement.peak_memory / 2**20:.0f} MiB"
    cells = [f"{figure:.2f}" for figure in (figures.ratio, figures.sent_by_founder, figures.sent_by_others)]
    row = ROW.format(network, system, f"{measurement.seconds:.2f} s", *cells, memory)
    if measurement.irregularity is not None:
        row += f" ({measurement.irregularity})"
    if system == "swarmp2p" and (load := background_load.share()) > MAX_OTHER_LOAD:
        row += f" (unreliable: other programs used {load:.1f} cores)"
    print(row.rstrip(), flush=True)
    for role, costs in measurement.costs.items():
        sent = figures.sent_by_founder if role == "hub" else figures.mean_sent_by_others
        print(f"{role:>22}: {costs}, {sent:.2f} models sent", flush=True)
    return measurement


def find_missed_aims(network: str, measurement: Measurement, trial: Trial) -> list[str]:
    figures = Figures.of(measurement, network, trial)
    aims = [
        ("the ratio to the ideal server", figures.ratio, MAX_RATIOS),
        ("the founder's upload in models", figures.sent_by_founder, MAX_MODELS_SENT_BY_FOUNDER),
        ("a member's upload in models", figures.sent_by_others, MAX_MODELS_SENT_BY_OTHERS),
    ]
    missed = [
        f"{network}: {subject} is {value:.3f}, and the aim is at most {bounds[network]:g}."
        for subject, value, bounds in aims
        if network in bounds and value > bounds[network]
    ]
    if measurement.irregularity is not None:
        missed.append(f"{network}: {measurement.irregularity}.")
    return missed


def compare(networks: list[str], baselines: list[str], trial: Trial) -> list[str]:
    """Print the table, and return the failures and the missed aims."""
    has_aims = trial.rounds >= Trial.rounds and trial == Trial(rounds=trial.rounds)
    problems = []
    print(HEADING)
    for network in networks:
        ideal = NETWORKS[network].ideal_seconds(trial.members, trial.model_bytes)
        cells = [f"{figure:.2f}" for figure in (1, trial.members - 1, 1)]
        print(ROW.format(network, "ideal", f"{ideal:.2f} s", *cells, "").rstrip(), flush=True)
        for system in ("swarmp2p", *baselines):
            measurement = measure_and_show(network, system, trial)
            if measurement is None:
                problems.append(f"{network}: {system} failed.")
            elif system == "swarmp2p" and has_aims:
                problems += find_missed_aims(network, measurement, trial)
    if not has_aims:
        print("The aims apply only to the default size and settings, and were not checked.")
    elif not problems:
        print("swarmp2p meets the aims for these networks.")
    return problems


def describe(trial: Trial, baselines: list[str]) -> str:
    encoding = "secure aggregation" if trial.secure_aggregation else trial.codec or "float32"
    text = f"{trial.members} members, {trial.mib:g} MiB, {encoding}, rounds {WARM_UP_ROUNDS + 1} to {trial.rounds}."
    if trial.validators:
        text += f" swarmp2p runs on validators, with {trial.seats or 'the default'} seats."
    if trial.secure_aggregation and baselines:
        text += " The other systems do not mask their updates."
    if trial.codec is not None and "flower" in baselines:
        text += " Flower sends float16."
    if trial.codec is not None and "hivemind" in baselines:
        text += f" hivemind uses {averagers.COMPRESSION[trial.codec]}."
    return text


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("networks", nargs="*", metavar="NETWORK", help=f"{', '.join(NETWORKS)} (default: all)")
    parser.add_argument(
        "--against",
        nargs="+",
        choices=[*BASELINES, "none"],
        default=list(BASELINES),
        help="the other systems to run (default: both)",
    )
    parser.add_argument("--members", type=int, default=Trial.members)
    parser.add_argument("--hub", choices=get_args(Hub), default=Trial.hub, help="what runs on the first host")
    parser.add_argument("--mib", type=float, default=Trial.mib, help="the model's size in float32")
    parser.add_argument("--rounds", type=int, default=Trial.rounds, help=f"including {WARM_UP_ROUNDS} to warm up")
    encoding = parser.add_mutually_exclusive_group()
    encoding.add_argument("--codec", choices=["f16", "bf16", "int8", "int4"], help="default: lossless")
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
    if options.hub != "member" and "hivemind" in options.against:
        parser.error("hivemind has no hub that does not train. Pass `--against flower` or `--against none`.")
    if options.seats is not None and not (options.validators and 1 <= options.seats <= options.members):
        parser.error("--seats needs --validators, and must be between 1 and the number of members.")
    if not options.mib > 0:
        parser.error("--mib must be above 0.")
    if options.rounds <= WARM_UP_ROUNDS:
        parser.error(f"--rounds must be above {WARM_UP_ROUNDS}, the number of rounds that are not timed.")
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
        codec=options.codec,
        secure_aggregation=options.secure_aggregation,
        validators=options.validators,
        seats=options.seats,
        delay=options.delay / 1000,
    )
    with ExitStack() as stack:
        if options.revision:
            trial = replace(trial, code=stack.enter_context(checkout(options.revision)))
        print(describe(trial, baselines))
        problems = compare(options.networks or list(NETWORKS), baselines, trial)
    if problems:
        sys.exit("\n".join(f"error: {problem}" for problem in problems))


if __name__ == "__main__":
    main()
