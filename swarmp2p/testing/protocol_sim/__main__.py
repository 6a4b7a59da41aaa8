"""Simulate swarms with injected faults, count the faults, and report violations of the protocol's invariants."""

import argparse
import statistics
import sys
import time
from functools import partial
from itertools import pairwise

from swarmp2p.control.terms.manifest_schema import SECONDS_PER_DAY
from swarmp2p.core.contract_model import MAX_MEMBERS
from swarmp2p.core.wait_reasons import WaitReason
from swarmp2p.testing.protocol_sim.capacities import planned_scenario
from swarmp2p.testing.protocol_sim.fleet import fleet_scenario
from swarmp2p.testing.protocol_sim.masking_invariants import SECURE_AGGREGATION_MUTANTS
from swarmp2p.testing.protocol_sim.mutants import FLEET_MUTANTS, MUTANTS
from swarmp2p.testing.protocol_sim.scenario import Outcome, make_scenario_with_member_count, random_scenario
from swarmp2p.testing.protocol_sim.scores import scored_scenario
from swarmp2p.testing.protocol_sim.waiting import waiting_scenario
from swarmp2p.testing.protocol_sim.world import (
    MIN_FINALIZED_ROUND_FRACTION,
    ScenarioFactory,
    Totals,
    run_simulation_for_seed,
    run_simulations_for_seeds,
)

SIMULATOR_SHELL_COMMAND = "python -m swarmp2p.testing.protocol_sim"
DEFAULT_SIMULATED_ROUND_COUNT = 3


def main(arguments: list[str] | None = None) -> int:
    """Run the simulator's command line, and return 0 if all invariants hold and enough rounds finalize, or else 1."""
    options = _parse_arguments(arguments)
    make_scenario: ScenarioFactory | None = fleet_scenario if options.fleet else None
    if options.scores:
        make_scenario = partial(scored_scenario, masked=options.masked)
    if options.capacities:
        make_scenario = partial(planned_scenario, masked=options.masked)
    if options.members:
        conditions = {"away": options.away, "distance": options.delay, "faults": options.faults}
        make_scenario = partial(
            make_scenario_with_member_count, members=options.members, rounds=options.rounds, **conditions
        )
    if options.waiting:
        make_scenario = partial(waiting_scenario, base=make_scenario or partial(random_scenario, masked=options.masked))
    if options.seed_only is not None:
        outcome = run_simulation_for_seed(
            options.seed_only,
            options.plant,
            print if options.trace else None,
            masked=options.masked,
            make_scenario=make_scenario,
        )
        totals = Totals()
        totals.add(outcome)
        _print_summary(totals, options)
        print(f"Hash of the event trace: {outcome.trace}")
        return 0 if totals.passed else 1
    totals, wall_start, cpu_start = Totals(), time.monotonic(), time.process_time()
    print(f"Simulating swarms with seeds {options.seed} to {options.seed + options.swarms - 1}")
    seeds = range(options.seed, options.seed + options.swarms)
    for outcome in run_simulations_for_seeds(
        seeds, options.jobs, options.plant, masked=options.masked, make_scenario=make_scenario
    ):
        totals.add(outcome)
        if options.members and options.swarms == 1:
            _print_rounds(outcome, 2 * options.delay, time.process_time() - cpu_start)
        if totals.swarms % 500 == 0:
            elapsed = time.monotonic() - wall_start
            print(
                f"Simulated {totals.swarms} swarms in {elapsed:.0f} s, {len(totals.failed)} invariant violations so far",
                flush=True,
            )
    _print_summary(totals, options)
    return 0 if totals.passed else 1


def _parse_arguments(arguments: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog=SIMULATOR_SHELL_COMMAND, description=__doc__)
    parser.add_argument("--swarms", type=int, help="number of swarms to simulate (default: 100, or 1 with --members)")
    parser.add_argument("--seed", type=int, default=0, help="random seed of the first simulated swarm (default: 0)")
    parser.add_argument("--jobs", type=int, default=1, help="number of parallel worker processes (default: 1)")
    parser.add_argument("--seed-only", type=int, metavar="SEED", help="simulate only the swarm with this random seed")
    parser.add_argument("--trace", action="store_true", help="print every simulated event (requires --seed-only)")
    parser.add_argument(
        "--secure-aggregation", dest="masked", action="store_true", help="simulate swarms that use secure aggregation"
    )
    exchanges = parser.add_mutually_exclusive_group()
    exchanges.add_argument("--scores", action="store_true", help="let members exchange scores, and some lie about them")
    exchanges.add_argument(
        "--capacities", action="store_true", help="let members plan merges by capacity, and some attack the plan"
    )
    parser.add_argument(
        "--waiting", action="store_true", help="let members wait for each other, and some hang or feign work"
    )
    parser.add_argument(
        "--fleet", action="store_true", help="let devices come and go, and check the reasons and lengths of all waits"
    )
    parser.add_argument(
        "--plant", metavar="FAULT", help="inject the named protocol bug to confirm that the simulator detects it"
    )
    sized = parser.add_argument_group("fixed-size swarms (default settings, with timeouts scaled to --delay)")
    sized.add_argument("--members", type=int, help=f"number of members per swarm, from 2 to {MAX_MEMBERS}")
    sized.add_argument(
        "--rounds",
        type=int,
        default=DEFAULT_SIMULATED_ROUND_COUNT,
        help=f"number of aggregation rounds to complete (default: {DEFAULT_SIMULATED_ROUND_COUNT})",
    )
    sized.add_argument(
        "--away",
        type=int,
        default=0,
        help="number of members to simulate with a high network latency (set the latency with --delay)",
    )
    sized.add_argument(
        "--delay",
        type=float,
        default=0.0,
        metavar="SECONDS",
        help="one-way network latency of each distant member, in seconds (--away sets how many members are distant)",
    )
    sized.add_argument("--faults", action="store_true", help="add Byzantine members, crashes and network outages")
    options = parser.parse_args(arguments)
    if options.fleet and any((options.masked, options.scores, options.capacities, options.waiting, options.members)):
        parser.error(
            "--fleet chooses each swarm's features from its seed, so it cannot be used with --secure-aggregation, "
            "--scores, --capacities, --waiting or --members"
        )
    if options.members is None:
        if options.away or options.delay or options.faults or options.rounds != DEFAULT_SIMULATED_ROUND_COUNT:
            parser.error("--rounds, --away, --delay and --faults require --members")
    elif options.capacities:
        parser.error("--members cannot be used with --capacities")
    elif not 2 <= options.members <= MAX_MEMBERS or options.rounds < 1 or options.masked or options.scores:
        parser.error(
            f"--members must be between 2 and {MAX_MEMBERS}, requires --rounds of at least 1, and cannot be "
            f"used with --secure-aggregation or --scores"
        )
    elif not (
        options.away == options.delay == 0
        or (0 < options.away <= options.members and 0 < options.delay <= SECONDS_PER_DAY / 2)
    ):
        parser.error(
            f"--away and --delay must be used together: --away from 1 to {options.members}, and --delay above 0 "
            f"and at most {SECONDS_PER_DAY // 2} seconds"
        )
    if options.swarms is None:
        options.swarms = 1 if options.members else 100
    faults = SECURE_AGGREGATION_MUTANTS if options.masked else MUTANTS
    if options.fleet:
        faults = FLEET_MUTANTS
    if options.plant is not None and options.plant not in faults:
        parser.error(f"unknown fault for --plant: {options.plant} (choose from {', '.join(sorted(faults))})")
    return options


def _print_rounds(outcome: Outcome, round_trip: float, cpu_seconds: float) -> None:
    def format_duration(seconds: float) -> str:
        return f"{seconds:.1f} s" + (
            f" ({seconds / 3600:.1f} h, {seconds / round_trip:.1f} round trips)" if round_trip else ""
        )

    times = [later - earlier for earlier, later in pairwise([0.0, *(at for at, _ in outcome.merges)])]
    for number, (seconds, (_, updates)) in enumerate(zip(times, outcome.merges, strict=True), 1):
        print(f"Merge {number}: aggregated {updates} updates after {format_duration(seconds)}")
    if times[1:]:
        print(f"Mean simulated round time, excluding the first round: {format_duration(statistics.mean(times[1:]))}")
    print(f"CPU time of the simulation: {cpu_seconds:.1f} s")


def _print_fleet_checks(totals: Totals) -> None:
    print("Waits checked for invariant 13:")
    for reason in WaitReason:
        print(f"  {reason.value:32} {totals.wait_checks[reason.value]}")
    print("Times checked for invariant 14:")
    for name in sorted({check.name for check in totals.timed_checks}):
        checks = [check for check in totals.timed_checks if check.name == name]
        closest = max(checks, key=lambda check: check.seconds / check.bound)
        longest = max(checks, key=lambda check: check.seconds)
        print(
            f"  {name:32} {len(checks)} (closest to its bound: {closest.seconds:.0f} of {closest.bound:.0f} s, "
            f"longest: {longest.seconds:.0f} of {longest.bound:.0f} s)"
        )


def _print_summary(totals: Totals, options: argparse.Namespace) -> None:
    print("Injected faults:")
    for name, count in sorted(totals.faults.items()):
        print(f"  {name:32} {count}")
    if options.fleet:
        _print_fleet_checks(totals)
    print("Swarms by stop reason: " + ", ".join(f"{name} {count}" for name, count in sorted(totals.ends.items())))
    print(
        f"Simulated {totals.swarms} swarms ({totals.events} events). {totals.finalized} rounds completed and "
        f"{totals.aborted} were aborted. {totals.eligible} rounds had enough honest, reachable members to "
        f"succeed. Of those, {totals.eligible - len(totals.stalled)} completed "
        f"({100 * totals.finalized_share:.3f}%). The test passes only if at least "
        f"{100 * MIN_FINALIZED_ROUND_FRACTION:.0f}% of them complete."
    )
    replay_flags = " --scores" if options.scores else ""
    replay_flags += " --capacities" if options.capacities else ""
    replay_flags += " --fleet" if options.fleet else ""
    replay_flags += " --waiting" if options.waiting else ""
    replay_flags += (" --secure-aggregation" if options.masked else "") + (
        f" --plant {options.plant}" if options.plant else ""
    )
    if options.members:
        replay_flags += f" --members {options.members} --rounds {options.rounds}" + " --faults" * options.faults
        replay_flags += f" --away {options.away} --delay {options.delay:g}" * bool(options.away)
    for seed, round_ in totals.stalled[:20]:
        print(
            f"Round {round_} should have completed but did not. To reproduce this, run: "
            f"{SIMULATOR_SHELL_COMMAND} --seed-only {seed} --trace{replay_flags}"
        )
    print(f"Invariant violations: {len(totals.failed)}")
    for seed, violation in totals.failed[:50]:
        print(
            f"  {violation}. To reproduce this violation, run: {SIMULATOR_SHELL_COMMAND} --seed-only {seed} "
            f"--trace{replay_flags}"
        )


if __name__ == "__main__":
    sys.exit(main())
