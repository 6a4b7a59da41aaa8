"""The `swarmp2p relay` command, which forwards traffic between members that cannot connect directly."""

from collections.abc import Callable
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
from swarmp2p.common.open_file_limit import raise_open_file_limit
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.core.config import PeerSettings

if TYPE_CHECKING:
    from swarmp2p.peer.relay_node import RelayStats

RELAY_TRAFFIC_REPORT_INTERVAL = 60.0
"""Seconds between the relay's traffic reports. A report is printed only if the figures have changed."""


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
    raise_open_file_limit()
    with unwrapped():
        if is_named or (manifest.exists() and not standalone):
            trio.run(_serve_one_swarm, options.require_manifest(manifest), home, listen, announce, rate, as_json)
        else:
            trio.run(_serve_standalone, home, listen, announce, rate, as_json)


async def _serve_standalone(
    home: Path, listen: tuple[str, ...], announce: tuple[str, ...], rate: float, as_json: bool
) -> None:
    from swarmp2p.dataplane.network.addresses import format_host_port
    from swarmp2p.peer.standalone_relay import open_standalone_relay

    async with open_standalone_relay(home, listen=listen, announce=announce, mbit=rate) as relay:
        endpoints = [format_host_port(*endpoint) for endpoint in relay.string.endpoints]
        print_result(as_json, {"kind": "relay", "string": str(relay.string), "endpoints": endpoints}, str(relay.string))
        if not as_json:
            echo(
                f"Founders pass the line above as --relay, or as relay= in Python. Keep it secret. It leads to "
                f"{' or '.join(endpoints)}. If members cannot reach that, run this command with --announce HOST:PORT.",
                err=True,
            )
        await _report_traffic(relay.stats, as_json, to_stderr=not as_json)


async def _serve_one_swarm(
    manifest: Path, home: Path, listen: tuple[str, ...], announce: tuple[str, ...], rate: float, as_json: bool
) -> None:
    from swarmp2p.peer.relay_node import open_relay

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
