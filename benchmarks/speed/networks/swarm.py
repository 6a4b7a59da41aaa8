"""Run a swarm from `create` and `join`, with one process for each member."""

import json
import statistics
import subprocess
import sys
import tempfile
from contextlib import ExitStack, closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.speed.networks.hosts import Hosts
from benchmarks.speed.networks.trial import WARM_UP_ROUNDS, Costs, Measurement, Trial
from benchmarks.support.processes import Processes, cpu_seconds

PROGRAM = Path(__file__).with_name("member.py")
PORT = 4001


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
        for count in range(1, trial.rounds + 2):
            members.wait(f"swarmp2p's round {min(count, trial.rounds)}", partial(_have_reported, members, count))
            samples.append([{**hosts.read_counters(i), "cpu": cpu_seconds([pid])} for i, pid in enumerate(pids)])
        # Members begin to exit during the last round, so it counts only if it is the only timed one.
        samples = samples[WARM_UP_ROUNDS - 1 : max(trial.rounds - 1, WARM_UP_ROUNDS + 1)]
        return _summarize(list(members.messages().values()), [*map(list, zip(*samples, strict=True))], trial)


def _create_arguments(trial: Trial) -> dict[str, Any]:
    arguments: dict[str, Any] = {"members": trial.trainers, "rounds": trial.rounds}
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
    logs: list[list[dict[str, Any]]], samples_by_host: list[list[dict[str, Any]]], trial: Trial
) -> Measurement:
    ends = [log[-1] for log in logs]
    models = [end["model"] for end in ends if end["model"]]
    if len(set(models)) > 1:
        sys.exit(f"The members ended with different models, whose hashes are {', '.join(models)}.")
    # The end of the last round of the warm-up is the start of the measurement.
    timed = [_select(log, "round")[WARM_UP_ROUNDS - 1 :] for log in logs]
    if any(len(rounds) < 2 for rounds in timed):
        sys.exit("A member loaded too few merged models to time a round. Raise --rounds.")
    reports_by_host = [[{**sample, "messages": 0} for sample in samples_by_host[0]]] * (trial.hub == "relay") + timed
    hub, *others = (
        Costs(
            max(sample["sockets"] for sample in samples),
            _increase_per_round(reports, "messages"),
            _increase_per_round(samples, "packets"),
            _increase_per_round(samples, "cpu"),
        )
        for samples, reports in zip(samples_by_host, reports_by_host, strict=True)
    )
    return Measurement(
        seconds=statistics.median(_increase_per_round(rounds, "at") for rounds in timed),
        bytes_sent=[_increase_per_round(rounds, "sent") for rounds in reports_by_host],
        peak_memory=max(end["peak_memory"] for end in ends),
        irregularity=_find_incomplete_merge(logs, trial) or _find_irregularity(timed, trial),
        costs={"hub": hub, "member": Costs(*map(statistics.mean, zip(*others, strict=True)))},
    )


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
