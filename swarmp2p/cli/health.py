"""The `swarmp2p health` command, a liveness probe for containers and service managers."""

from pathlib import Path

import click

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.common.liveness import RUNNING_LOCK_FILE, running_since
from swarmp2p.common.study_run import STUDIES_DIR


@click.command("health")
@options.possibly_missing_manifest_argument
@options.peer_home_option
@click.option("--ignore-chain", is_flag=True, help="Succeed even if the validators produce no blocks.")
def health_command(manifest: Path, home: Path, ignore_chain: bool) -> int:
    """Report whether this member's node is running.

    The exit code is 0 if `swarmp2p serve` or `swarmp2p run` is running, and its peer responds once it has started.
    Otherwise it is 1. The command uses no network, so a node that waits for other members or for a
    cluster job is healthy. Use `swarmp2p check` to diagnose those problems. `swarmp2p open` counts as running once the
    partners have joined.

    At a site with a validator, the command also says which validators vote, and fails if waiting transactions get no
    block. Restarting this site does not help then, so pass --ignore-chain if a failure causes a restart.
    """
    from swarmp2p.control.validator.health import read_chain_health

    code = _check_process(manifest, home)
    if ignore_chain or (health := read_chain_health(home)) is None:
        return code
    for line in health.describe():
        echo(line)
    return code or int(health.stalled)


def _check_process(manifest: Path, home: Path) -> int:
    if running_since(home / STUDIES_DIR) is not None:
        echo("The service is running.")
        return 0
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.status.status_file import wait_for_fresh_status

    status = wait_for_fresh_status(home, load_manifest(options.require_manifest(manifest)).contract)
    started = running_since(home)
    # A killed peer leaves a recent status. On release 0.3.0, a peer inside an app has no lock that would reveal this.
    has_exited = started is None and (home / RUNNING_LOCK_FILE).exists()
    if status is not None and status["running"] and not has_exited:
        echo(f"The peer is running, in round {status.get('training_round', status['round'])}.")
        return 0
    if started is not None and (status is None or status["ended"] or status["time"] < started):
        echo("The node is running, but its peer is not active yet.")
        return 0
    echo("The peer is not running." if started is None else "The peer does not respond.")
    return 1
