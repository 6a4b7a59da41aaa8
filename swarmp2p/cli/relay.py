"""The `swarmp2p relay` command, which forwards traffic between members that cannot connect directly."""

import os
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, suppress
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING

import click
import trio
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.run import exit_for_restart_on_error
from swarmp2p.cli.signing import print_result
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.open_file_limit import raise_open_file_limit
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.types import Address

if TYPE_CHECKING:
    from swarmp2p.peer.relay.relay_node import RelayStats
    from swarmp2p.peer.relay.standalone_relay import RunningRelay

RELAY_TRAFFIC_REPORT_INTERVAL = 60.0
"""Seconds between the relay's traffic reports. A report is printed only if the figures have changed."""
_THREAD_STACK_BYTES = 512 * 1024
"""Each TLS handshake has a thread. With the usual 8 MiB, a flood would exceed a limit on the process's memory."""


@click.command("relay")
@options.possibly_missing_manifest_argument
@options.peer_home_option
@click.option("--standalone", is_flag=True, help="Ignore the swarm.toml in the current directory.")
@click.option(
    "--listen",
    multiple=True,
    default=["0.0.0.0:443"],
    metavar="ADDRESS",
    help="Host and port to listen on. The default is port 443, because many firewalls allow only that outbound port.",
)
@click.option(
    "--announce",
    multiple=True,
    metavar="ADDRESS",
    help="Public host and port that members connect to, if different from --listen (for example, behind NAT or a DNS name).",
)
@click.option(
    "--rate",
    type=options.NumberRange(0.1),
    default=PeerSettings().relay_rate,
    help="Bandwidth limit per member, in Mbit/s.",
)
@click.option("--total-rate", type=options.NumberRange(0.1), help="Bandwidth limit for all swarms together, in Mbit/s.")
@click.option(
    "--metrics", metavar="ADDRESS", help="Serve Prometheus metrics at this host and port, without authentication."
)
@click.option(
    "--hide-string", is_flag=True, help="Do not print the secret string. It is always in relay.txt in the home."
)
@click.option(
    "--new-secret", is_flag=True, help="Change the secret of the relay in --home, and exit. It keeps its key."
)
@click.option(
    "--drop",
    type=options.ETHEREUM_ADDRESS_TYPE,
    metavar="FOUNDER",
    help="Make the relay in --home refuse this founder's swarms, and exit.",
)
@click.option("--allow", type=options.ETHEREUM_ADDRESS_TYPE, metavar="FOUNDER", help="Undo --drop, and exit.")
@options.json_output_option
@exit_for_restart_on_error()
def relay_command(
    manifest: Path,
    home: Path,
    listen: tuple[str, ...],
    announce: tuple[str, ...],
    rate: float,
    as_json: bool,
    standalone: bool = False,
    total_rate: float | None = None,
    metrics: str | None = None,
    hide_string: bool = False,
    new_secret: bool = False,
    drop: Address | None = None,
    allow: Address | None = None,
) -> None:
    """Relay traffic between members that cannot connect directly.

    Run this command on a machine with an open port. It prints one secret line. Pass that line to `swarmp2p open --relay`,
    `swarmp2p fleet --relay` or SwarmPeer.create(relay=...), and no member of those swarms needs an open port.

    The relay is not a member, and keeps its own key in its home directory. Traffic between members is end-to-end
    encrypted, so the relay sees only which members communicate, and how much.

    With a MANIFEST, the relay serves that one swarm instead, and also forwards its members' requests to the blockchain
    nodes that MANIFEST lists. It then prints its address, which members add to their swarm.toml.
    """
    is_named = click.get_current_context().get_parameter_source("manifest") is ParameterSource.COMMANDLINE
    if standalone and is_named:
        raise click.UsageError("--standalone cannot be combined with MANIFEST.")
    serves_one_swarm = is_named or (manifest.exists() and not standalone)
    if serves_one_swarm and any((total_rate, metrics, hide_string, new_secret, drop, allow)):
        raise click.UsageError(
            "--total-rate, --metrics, --hide-string, --new-secret, --drop and --allow are for a standalone relay. Add "
            "--standalone, and omit MANIFEST."
        )
    if new_secret or drop or allow:
        _change_access(home, new_secret, drop, allow, as_json)
        return
    raise_open_file_limit()
    with unwrapped():
        if serves_one_swarm:
            run_with_safe_interrupts(
                _serve_one_swarm, options.require_manifest(manifest), home, listen, announce, rate, as_json
            )
        else:
            from swarmp2p.peer.relay.standalone_relay import open_standalone_relay

            threading.stack_size(_THREAD_STACK_BYTES)
            opening = open_standalone_relay(
                home, listen=listen, announce=announce, mbit=rate, total_mbit=total_rate, metrics=metrics
            )
            run_with_safe_interrupts(_serve_standalone, opening, home, hide_string or _prints_to_journal(), as_json)


def _change_access(home: Path, new_secret: bool, drop: Address | None, allow: Address | None, as_json: bool) -> None:
    from swarmp2p.dataplane.relay.access_policy import STRING_FILE, change_secret, set_dropped

    for founder, is_dropped in ((allow, False), (drop, True)):
        if founder is not None:
            set_dropped(home, founder, is_dropped=is_dropped)
            name = f"0x{founder.hex()}"
            text = f"The relay now {'refuses' if is_dropped else 'serves'} the swarms of {name}."
            print_result(as_json, {"kind": "swarm", "founder": name, "dropped": is_dropped}, text)
    if new_secret:
        change_secret(home)
        print_result(
            as_json,
            {"kind": "secret", "file": str(home / STRING_FILE)},
            f"The new string is in {home / STRING_FILE}. Founders must restart with it within 30 days.",
            "Until then, the previous secret works only for the present members of existing swarms.",
        )


def _prints_to_journal() -> bool:
    """Return whether systemd has connected the standard output to its journal, as `systemd.exec(5)` describes."""
    with suppress(OSError, ValueError):
        status = os.fstat(sys.stdout.fileno())
        return os.environ.get("JOURNAL_STREAM") == f"{status.st_dev}:{status.st_ino}"
    return False


async def _serve_standalone(
    opening: "AbstractAsyncContextManager[RunningRelay]", home: Path, hide_string: bool, as_json: bool
) -> None:
    from swarmp2p.dataplane.network.addresses import format_host_port
    from swarmp2p.dataplane.relay.access_policy import STRING_FILE

    async with opening as relay:
        endpoints = [format_host_port(*endpoint) for endpoint in relay.string.endpoints]
        string = None if hide_string else str(relay.string)
        file = str(home / STRING_FILE)
        body = {"kind": "relay", "string": string, "endpoints": endpoints, "file": file, "metrics": relay.metrics_url}
        print_result(as_json, body, *([string] if string else []))
        if not as_json:
            echo(
                f"Founders pass the line {'above' if string else f'in {file}'} as --relay, or as relay= in Python. Keep "
                f"it secret. It leads to {' or '.join(endpoints)}. If members cannot reach that, run this command with "
                "--announce HOST:PORT.",
                err=True,
            )
            if relay.metrics_url:
                echo(f"The metrics are at {relay.metrics_url}", err=True)
        await _report_traffic(relay.stats, as_json, to_stderr=not as_json)


async def _serve_one_swarm(
    manifest: Path, home: Path, listen: tuple[str, ...], announce: tuple[str, ...], rate: float, as_json: bool
) -> None:
    from swarmp2p.peer.relay.relay_node import open_relay

    async with open_relay(manifest, home, listen=listen, announce=announce, mbit=rate) as relay:
        address = relay.multiaddrs[0]
        body = {"kind": "relay", "address": address, "addresses": relay.multiaddrs}
        bootstrap_hint = f'Members should add bootstrap = ["{address}"] under [network] in their swarm.toml.'
        print_result(as_json, body, f"Relay listening at {address}", bootstrap_hint)
        await _report_traffic(relay.stats, as_json, to_stderr=False)


async def _report_traffic(read_stats: Callable[[], "RelayStats"], as_json: bool, *, to_stderr: bool) -> None:
    previous = None
    while True:
        await trio.sleep(RELAY_TRAFFIC_REPORT_INTERVAL)
        if (stats := read_stats()) == previous:
            continue
        previous = stats
        text = (
            f"{stats.connected} members connected, {stats.connections} connections between them, "
            f"{stats.copied / 1e6:.1f} MB relayed"
        )
        if to_stderr:  # The string stays the only output, so that it can be redirected to a file.
            echo(text, err=True)
        else:
            print_result(as_json, {"kind": "relayed", **asdict(stats)}, text)
