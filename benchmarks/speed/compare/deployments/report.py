"""The command `swarmp2p bench compare --against`: it runs the tests, and prints their results and ratios."""

import argparse
import json
import sys
import textwrap
from collections.abc import Callable, Sequence
from dataclasses import asdict
from functools import partial
from importlib.metadata import distributions

from benchmarks.speed.compare.deployments.deployment import PROGRAMS, Deployment, DeploymentError, Scenario
from benchmarks.speed.compare.deployments.flower import Flower
from benchmarks.speed.compare.deployments.measurements import Restart, Rounds, measure_restart, measure_rounds
from benchmarks.speed.compare.deployments.nvflare import NVFlare
from benchmarks.speed.compare.deployments.swarm import Swarm
from benchmarks.support.links import links_for
from swarmp2p.control.terms.manifest_schema import colluders_by_default

BASELINES: dict[str, type[Deployment]] = {"flower": Flower, "nvflare": NVFlare}
DEFAULT_MIB = 100
DEFAULT_MBIT = 100
DEFAULT_ROUNDS = 3
MAX_RATIO = 0.5
"""The bound on swarmp2p's round time over a baseline's, for four members and the default size, rate and f."""
MAX_OTHER_LOAD = 0.1
"""The number of cores that other programs may use before the times are marked as unreliable."""


def run(args: argparse.Namespace) -> None:
    """Run the comparison. Exit with an error if a system fails, or if a ratio misses a bound that applies."""
    scenario = _read_scenario(args)
    versions = _installed_versions()
    systems: list[type[Deployment]] = [Swarm, *(BASELINES[name] for name in dict.fromkeys(args.against))]
    log = partial(print, file=sys.stderr if args.json else sys.stdout, flush=True)
    rounds: list[Rounds] = []
    restarts: list[Restart] = []
    errors: list[str] = []

    def attempt[Result: (Rounds, Restart)](
        label: str, measure: Callable[[], Result], describe: Callable[[Result], str], results: list[Result]
    ) -> None:
        try:
            results.append(measure())
        except DeploymentError as error:
            errors.append(f"{label}: {error}")
            log(f"  {label:18s} did not finish correctly. {error}")
        else:
            load = results[-1].other_load
            warning = f" (unreliable: other programs used {load:.1f} cores)" if load > MAX_OTHER_LOAD else ""
            log(f"  {label:18s} {describe(results[-1])}{warning}")

    with links_for(args, len(scenario.rates)) as links:
        assert links is not None
        log(_describe_scenario(scenario), f"Installed: {', '.join(f'{name} {versions[name]}' for name in versions)}.")
        for system in systems:
            log(textwrap.fill(f"{system.name}: {system.settings}", 120, subsequent_indent="  "))
        if args.only != "restart":
            log(f"Round time (median of {scenario.rounds}) and peak memory of the largest process:")
            for system in systems:
                for codec in _codecs(system, args):
                    measure = partial(measure_rounds, system, codec, scenario, links)
                    attempt(f"{system.name} {codec}", measure, _describe_rounds, rounds)
        if args.only != "rounds":
            log("Time to finish the last round after the coordinating host is killed and restarted (float32):")
            for system in systems:
                attempt(system.name, partial(measure_restart, system, scenario, links), _describe_restart, restarts)
    ratios = round_time_ratios(rounds)
    has_bound = _has_bound(scenario) and not args.loss
    for label, ratio in ratios.items():
        verdict = f", so the bound of {MAX_RATIO} {'holds' if ratio <= MAX_RATIO else 'is missed'}" if has_bound else ""
        log(f"{label}: {ratio:.2f}{verdict}")
    if args.json:
        results = {"rounds": [asdict(each) for each in rounds], "restarts": [asdict(each) for each in restarts]}
        settings = {system.name: system.settings for system in systems}
        context = {"scenario": asdict(scenario), "versions": versions, "settings": settings}
        print(json.dumps({**context, **results, "ratios": ratios, "errors": errors}))
    if errors or (has_bound and any(ratio > MAX_RATIO for ratio in ratios.values())):
        sys.exit(1)


def round_time_ratios(results: Sequence[Rounds]) -> dict[str, float]:
    """Divide swarmp2p's round times by each baseline's: float32 by float32, and a compressed codec by the fastest setting."""
    ratios = {}
    for ours in (result for result in results if result.system == Swarm.name):
        for baseline in BASELINES.values():
            theirs = [result for result in results if result.system == baseline.name]
            if ours.codec == "float32":
                theirs = [result for result in theirs if result.codec == "float32"]
            if theirs:
                best = min(theirs, key=lambda result: result.median)
                ratios[f"{ours.system} {ours.codec} / {best.system} {best.codec}"] = ours.median / best.median
    return ratios


def _codecs(system: type[Deployment], args: argparse.Namespace) -> Sequence[str]:
    if args.wire == "plain":
        return ["float32"]
    if args.wire is None:
        return system.codecs
    return [args.wire] if system is Swarm else system.codecs[1:]


def _read_scenario(args: argparse.Namespace) -> Scenario:
    if args.early or args.speculative:
        sys.exit("error: --early and --speculative belong to the comparison with hivemind. Omit --against.")
    if args.wire == "sparse":
        sys.exit("error: sparse updates do not give the mean that this benchmark verifies. Choose another --wire.")
    args.rate = DEFAULT_MBIT if args.rate is None else args.rate
    mib = DEFAULT_MIB if args.mib is None else args.mib
    rounds = DEFAULT_ROUNDS if args.turns is None else args.turns
    for option, value, minimum in (
        ("--peers", args.peers, 2), ("--mib", mib, 0.1), ("--turns", rounds, 1), ("--server-rate", args.server_rate, 1),
    ):  # fmt: skip
        if value is not None and not minimum <= value < float("inf"):
            sys.exit(f"error: {option} is {value:g}. Give at least {minimum:g}.")
    f = colluders_by_default(args.peers) if args.f is None else args.f
    return Scenario(args.peers, mib, args.rate, args.server_rate, rounds, f, 2 * args.delay / 1000, args.timeout)


def _installed_versions() -> dict[str, str]:
    paths = [str(path) for path in PROGRAMS.parent.glob("lib/*/site-packages")]
    versions = {each.name: each.version for each in distributions(path=paths)}
    if not {"flwr", "nvflare", "bitsandbytes"} <= versions.keys():
        sys.exit(
            "error: Flower and NVIDIA FLARE are not installed. Install them with: tools/migration .venv/bin/python"
        )
    return {name: versions[name] for name in ("flwr", "nvflare")}


def _has_bound(scenario: Scenario) -> bool:
    conditions = (scenario.members, scenario.mib, scenario.mbit, scenario.server_mbit, scenario.f, scenario.round_trip)
    return conditions == (4, DEFAULT_MIB, DEFAULT_MBIT, None, colluders_by_default(4), 0)


def _describe_scenario(scenario: Scenario) -> str:
    host = (
        "the first member's host"
        if scenario.server_mbit is None
        else f"its own host at {scenario.server_mbit:g} Mbit/s"
    )
    return (
        f"{scenario.members} members at {scenario.mbit:g} Mbit/s, {scenario.mib:g} MiB, f = {scenario.f}."
        f" The coordinator runs on {host}."
    )


def _describe_rounds(result: Rounds) -> str:
    return (
        f"{result.median:6.2f} s ({min(result.seconds):.2f} to {max(result.seconds):.2f}),"
        f" {result.peak_memory / 2**20:.0f} MiB; the busiest host receives {result.busiest_link:.2f} models;"
        f" error of the mean {result.error:.1g} steps"
    )


def _describe_restart(result: Restart) -> str:
    if result.failure is None:
        return f"{result.seconds:6.1f} s; the run continued by itself"
    return (
        f"{result.seconds:6.1f} s with a new job from the last checkpoint; the original job ended as {result.failure}"
    )
