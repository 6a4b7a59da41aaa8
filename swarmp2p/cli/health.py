"""The `swarmp2p health` command, a probe for monitors, containers and service managers."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import click

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.common.file_names import STUDIES_DIR
from swarmp2p.common.liveness import running_since


@click.command("health")
@options.possibly_missing_manifest_argument
@options.peer_home_option
@click.option(
    "--ignore-chain",
    is_flag=True,
    help="Test only that the node runs and responds, whatever happens on the blockchain and in the swarm.",
)
def health_command(manifest: Path, home: Path, ignore_chain: bool) -> int:
    """Report whether this member is taking part in its swarm.

    The command asks the running peer, and needs no key or network. It prints each problem, and exits with 1 if the peer
    is not running or does not respond, cannot read the blockchain or reach any member, was left behind in an earlier
    experiment, or has an expired membership. It also fails if the last merge left out this member's update, if the member
    has missed three rounds although it has data, or if nothing has been merged for too long.

    A peer that waits for members to join, pauses between rounds or has finished training is healthy, and so is a running
    `swarmp2p serve`. At a site with a validator, the command also says which validators vote, and fails if waiting
    transactions get no block. Use `swarmp2p check` to diagnose a problem.

    A restart solves few of these problems, so pass --ignore-chain if a failure causes one. A node that waits for other
    members or for a cluster job then succeeds too. `swarmp2p open` counts as running once the partners have joined.
    """
    from swarmp2p.control.validator.health import read_chain_health

    code = _check_node(manifest, home, is_liveness_probe=ignore_chain)
    if ignore_chain or (health := read_chain_health(home)) is None:
        return code
    for line in health.describe():
        echo(line)
    return code or int(health.stalled)


def _check_node(manifest: Path, home: Path, *, is_liveness_probe: bool) -> int:
    if running_since(home / STUDIES_DIR) is not None:
        echo("The service is running.")
        return 0
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.status.status_file import read_node_state, wait_for_fresh_status

    status = wait_for_fresh_status(home, load_manifest(options.require_manifest(manifest)).contract)
    node_state = read_node_state(home, status)
    if node_state in ("stopped", "unresponsive"):
        echo("The peer is not running." if node_state == "stopped" else "The peer does not respond.")
        return 1
    if status is None or (node_state == "inactive" and status["phase"] != "stopped"):
        echo("The node is running, but its peer is not active.")
        return int(not is_liveness_probe)
    problems = [] if is_liveness_probe else status.get("problems", [])
    for line in (_describe_peer(status), *(problems or _describe_wait(status))):
        echo(line)
    return int(bool(problems))


def _describe_peer(status: Mapping[str, Any]) -> str:
    round_ = status.get("training_round", status["round"])
    if status["phase"] == "stopped":
        return f"The node is running, and training has ended after round {round_}."
    return f"The peer is running, in round {round_}."


def _describe_wait(status: Mapping[str, Any]) -> list[str]:
    wait = status.get("wait")
    return [f"The round is waiting for {wait['text']}."] if wait and wait["is_problem"] else []
