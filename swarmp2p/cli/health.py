"""The `swarmp2p health` command, a liveness probe for containers and service managers."""

from pathlib import Path

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.console import echo


@click.command("health")
@options.possibly_missing_manifest_argument
@options.peer_home_option
def health_command(manifest: Path, home: Path) -> int:
    """Report whether this member's node is running.

    The exit code is 0 if `swarmp2p serve` is running in this folder, or if a peer is running and responds. Otherwise it
    is 1. The command uses no network, so a node that waits for other members or for the blockchain is healthy. Use
    `swarmp2p check` to diagnose those problems.
    """
    from swarmp2p.apps.studies.status import is_service_running
    from swarmp2p.common.study_run import STUDIES_DIR
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.status import read_fresh_status

    if is_service_running(home / STUDIES_DIR):
        echo("The service is running.")
        return 0
    status = trio.run(read_fresh_status, home, load_manifest(options.require_manifest(manifest)).contract)
    if status is not None and status["running"]:
        echo(f"The peer is running, in round {status['round']}.")
        return 0
    echo("The peer is not running." if status is None or status["ended"] else "The peer does not respond.")
    return 1
