"""Run a swarm from `create` and `join`, with one process for each member."""

import json
import math
import statistics
import subprocess
import sys
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.speed.networks.hosts import Hosts, Network
from benchmarks.speed.networks.trial import WARM_UP_ROUNDS, Costs, Measurement, Trial
from benchmarks.support.processes import Processes, cpu_seconds

PROGRAM = Path(__file__).with_name("member.py")
PORT = 4001
SLOW_ROUND_SECONDS = 10
"""The duration from which the end of a round is printed, so that a slow run does not look stuck."""


def measure_swarm(hosts: Hosts, trial: Trial) -> Measurement:
    """Return the median member's round time. Exit with an error if the members end with different models."""
    with (
        tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder,
        closing(Processes()) as members,
        ExitStack() as stack,
    ):
        python = [*([] if trial.code is None else ["env", f"PYTHONPATH={trial.code}"]), sys.executable, "-P"]

        def start(index: int, **role: Any) -> None:
            options = {"seed": index, "mib": trial.mib, "home": f"{folder}/{index}", **role}
            options["is_ready_made"] = not trial.own_learner
            members.start(f"member-{index}", [*hosts.within(index), *python, str(PROGRAM), json.dumps(options)])

        arguments = _create_arguments(trial)
        address = f"{hosts.address(0)}:{PORT}"
        relay_pids = []
        if trial.hub == "relay":
            options = ["--home", f"{folder}/relay", "--listen", address]
            command = [*hosts.within(0), *python, "-m", "swarmp2p", "relay", *options]
            relay = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE, text=True))
            stack.callback(relay.kill)
            assert relay.stdout is not None
            arguments["relay"] = relay.stdout.readline().strip() or sys.exit("The relay did not start.")
            relay_pids = [relay.pid]
        else:
            arguments["listen"] = [address]
        founder = len(relay_pids)
        start(founder, create=arguments, trains=trial.hub != "idle-founder", seats=trial.seats)
        members.wait_for("the founder's start", [f"member-{founder}"], event="tickets")
        for index, ticket in enumerate(members.messages()[f"member-{founder}"][0]["tickets"], start=founder + 1):
            start(index, ticket=ticket)
        pids = [*relay_pids, *members.pids]
        samples = []
        # Members begin to exit during the last round, so it counts only if it is the only timed one.
        sampled_rounds = WARM_UP_ROUNDS, max(trial.rounds - 1, WARM_UP_ROUNDS + 1)
        for count in range(1, trial.rounds + 2):
            step = f"swarmp2p's round {count}" if count <= trial.rounds else "swarmp2p's shutdown"
            started_at = time.monotonic()
            members.wait(step, partial(_have_reported, members, count))
            if (seconds := time.monotonic() - started_at) > SLOW_ROUND_SECONDS:
                print(f"{step} took {seconds:.1f} s{', with the start' if count == 1 else ''}.", file=sys.stderr)
            if count in sampled_rounds:
                samples.append([{**hosts.read_counters(i), "cpu": cpu_seconds([pid])} for i, pid in enumerate(pids)])
        usage = [
            {name: (last[name] - first[name]) / (sampled_rounds[1] - sampled_rounds[0]) for name in first}
            | {"sockets": max(first["sockets"], last["sockets"])}
            for first, last in zip(*samples, strict=True)
        ]
        return _summarize(list(members.messages().values()), usage, hosts.network, trial)


def _create_arguments(trial: Trial) -> dict[str, Any]:
    arguments: dict[str, Any] = {"members": trial.trainers, "rounds": trial.rounds}
    if not trial.own_learner:
        arguments["sync_interval"] = 1
    if trial.validators:
        arguments["validators"] = True
    if trial.secure_aggregation:
        return arguments | {"rule": "weighted_mean;wire=masked"}
    if trial.codec is None:
        return arguments
    if trial.code is not None:  # Release 0.3.0 has no `codec` argument.
        return arguments | {"rule": f"weighted_mean;wire={trial.codec}"}
    return arguments | {"codec": trial.codec}


def _have_reported(members: Processes, rounds: int) -> bool:
    """Return whether every member has ended, or has reported this many rounds."""
    return all(_select(log, "end") or len(_select(log, "round")) >= rounds for log in members.messages().values())


def _select(log: list[dict[str, Any]], event: str) -> list[dict[str, Any]]:
    return [message for message in log if message["event"] == event]


def _summarize(
    logs: list[list[dict[str, Any]]], usage_by_host: list[dict[str, float]], network: Network, trial: Trial
) -> Measurement:
    ends = [log[-1] for log in logs]
    models = [end["model"] for end in ends if end["model"]]
    if len(set(models)) > 1:
        sys.exit(f"The members ended with different models, whose hashes are {', '.join(models)}.")
    # The end of the last round of the warm-up is the start of the measurement.
    timed = [_select(log, "round")[WARM_UP_ROUNDS - 1 :] for log in logs]
    if any(len(rounds) < 2 for rounds in timed):
        sys.exit("A member loaded too few merged models to time a round. Raise --rounds.")
    # A member reads its counters exactly when its round ends. A relay reports nothing.
    reported = [
        {name: _increase_per_round(rounds, name) for name in ("sent", "received", "messages")} for rounds in timed
    ]
    if trial.hub == "relay":
        reported.insert(0, {"messages": 0})
    usage = [sampled | own for sampled, own in zip(usage_by_host, reported, strict=True)]
    hub, *others = (Costs(host["sockets"], host["messages"], host["packets"], host["cpu"]) for host in usage)
    sent, received = ([host[name] for host in usage] for name in ("sent", "received"))
    return Measurement(
        seconds=statistics.median(_increase_per_round(rounds, "at") for rounds in timed),
        bytes_sent=sent,
        link_seconds=network.link_seconds(sent, received),
        cpu_seconds=[host["cpu"] for host in usage],
        timeline=build_timeline([end["steps"] for end in ends], since=min(rounds[0]["at"] for rounds in timed)),
        peak_memory=max(end["peak_memory"] for end in ends),
        irregularity=_find_incomplete_merge(logs, trial) or _find_irregularity(timed, trial),
        costs={"hub": hub, "member": Costs(*map(statistics.mean, zip(*others, strict=True)))},
    )


def build_timeline(steps_by_member: Iterable[Iterable[tuple[str, float]]], since: float) -> dict[str, float]:
    """Return the median seconds from the start of a training after `since` to the first time of each later step."""
    delays = defaultdict(list)
    for steps in steps_by_member:
        started_at, seen = -math.inf, set[str]()
        for name, at in steps:
            if name == "train":
                started_at, seen = at, set()
            elif started_at >= since and name not in seen:
                seen.add(name)
                delays[name].append(at - started_at)
    medians = {name: statistics.median(seconds) for name, seconds in delays.items()}
    return dict(sorted(medians.items(), key=lambda item: item[1]))


def _find_incomplete_merge(logs: list[list[dict[str, Any]]], trial: Trial) -> str | None:
    for log in logs:
        for merge in _select(log, "round"):
            if merge["number"] and merge["included"] != trial.trainers:
                return f"round {merge['number']} merged {merge['included']} of {trial.trainers} updates"
    return None


def _find_irregularity(timed: list[list[dict[str, Any]]], trial: Trial) -> str | None:
    """Describe the first timed round that was aborted, or was skipped by a member."""
    numbers_per_merge = 2 if trial.secure_aggregation else 1  # Members join in one round, and mask in the next.
    for index, rounds in enumerate(timed):
        for earlier, later in pairwise(rounds):
            if later["number"] != earlier["number"] + numbers_per_merge:
                return f"member {index} loaded no model between rounds {earlier['number']} and {later['number']}"
    return None


def _increase_per_round(rounds: list[dict[str, Any]], counter: str) -> float:
    return float((rounds[-1][counter] - rounds[0][counter]) / (len(rounds) - 1))
