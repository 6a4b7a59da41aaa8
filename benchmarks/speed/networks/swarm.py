"""Run a swarm from `create` and `join`, with one process for each member."""

import json
import statistics
import sys
import tempfile
from contextlib import closing
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.speed.networks.hosts import Hosts
from benchmarks.speed.networks.trial import WARM_UP_ROUNDS, Measurement, Trial
from benchmarks.support.processes import Processes

PROGRAM = Path(__file__).with_name("member.py")
PORT = 4001


def measure_swarm(hosts: Hosts, trial: Trial) -> Measurement:
    """Return the median member's round time. Exit with an error if the members end with different models."""
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder, closing(Processes()) as members:

        def start(index: int, **role: Any) -> None:
            options = {"seed": index, "mib": trial.mib, "home": f"{folder}/{index}", **role}
            environment = [] if trial.code is None else ["env", f"PYTHONPATH={trial.code}"]
            command = [*hosts.within(index), *environment, sys.executable, "-P", str(PROGRAM), json.dumps(options)]
            members.start(f"member-{index}", command)

        start(0, create=_create_arguments(hosts, trial))
        members.wait_for("the founder's start", ["member-0"], event="tickets")
        for index, ticket in enumerate(members.messages()["member-0"][0]["tickets"], start=1):
            start(index, ticket=ticket)
        for count in range(1, trial.rounds + 2):
            members.wait(f"swarmp2p's round {min(count, trial.rounds)}", partial(_have_reported, members, count))
        return _summarize(list(members.messages().values()), trial)


def _create_arguments(hosts: Hosts, trial: Trial) -> dict[str, Any]:
    arguments = {"listen": [f"{hosts.address(0)}:{PORT}"], "members": trial.members, "rounds": trial.rounds}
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


def _summarize(logs: list[list[dict[str, Any]]], trial: Trial) -> Measurement:
    ends = [log[-1] for log in logs]
    models = [end["model"] for end in ends]
    if len(set(models)) > 1:
        sys.exit(f"The members ended with different models, whose hashes are {', '.join(models)}.")
    # The end of the last round of the warm-up is the start of the measurement.
    timed = [_select(log, "round")[WARM_UP_ROUNDS - 1 :] for log in logs]
    if any(len(rounds) < 2 for rounds in timed):
        sys.exit("A member loaded too few merged models to time a round. Raise --rounds.")
    return Measurement(
        seconds=statistics.median(_increase_per_round(rounds, "at") for rounds in timed),
        bytes_sent=[_increase_per_round(rounds, "sent") for rounds in timed],
        peak_memory=max(end["peak_memory"] for end in ends),
        irregularity=_find_irregularity(timed, trial),
    )


def _find_irregularity(timed: list[list[dict[str, Any]]], trial: Trial) -> str | None:
    """Describe the first timed round that lacked an update, was aborted, or was skipped by a member."""
    numbers_per_merge = 2 if trial.secure_aggregation else 1  # Members join in one round, and mask in the next.
    for index, rounds in enumerate(timed):
        for earlier, later in pairwise(rounds):
            if later["number"] != earlier["number"] + numbers_per_merge:
                return f"member {index} loaded no model between rounds {earlier['number']} and {later['number']}"
            if later["included"] != trial.members:
                return f"round {later['number']} merged {later['included']} of {trial.members} updates"
    return None


def _increase_per_round(rounds: list[dict[str, Any]], counter: str) -> float:
    return float((rounds[-1][counter] - rounds[0][counter]) / (len(rounds) - 1))
