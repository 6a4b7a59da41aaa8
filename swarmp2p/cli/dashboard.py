"""The `swarmp2p dashboard` command."""

import os
import re
import sys
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.dashboard_state import create_empty_dashboard_state, dashboard_display_options
from swarmp2p.cli.home_chain import probe_members
from swarmp2p.cli.signing import check_optional_home_directory, print_result
from swarmp2p.cli.study_results import find_site_page
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.programs.project_dir import read_dashboard_status_messages

if TYPE_CHECKING:
    from swarmp2p.reporting.state import ChainOutageHandler, DashboardState

DEFAULT_DASHBOARD_ADDRESS = ("127.0.0.1", 8600)


def _parse_listen_address(text: str) -> tuple[str, int]:
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([^:\s/]+)):(\d{1,5})", text)
    if match is None or int(match[3]) > 65535:
        raise ValueError(f"{text!r} is not a valid address. Use HOST:PORT, such as 127.0.0.1:8600.")
    return match[1] or match[2], int(match[3])


@click.command("dashboard")
@options.possibly_missing_manifest_argument
@options.peer_home_option
@click.option(
    "--listen",
    type=options.ParserBackedClickType("address", _parse_listen_address),
    metavar="ADDRESS",
    help="Host and port on which to serve the dashboard.  [default: 127.0.0.1:8600, or a free port]",
)
@options.allowed_hosts_option
@dashboard_display_options
@options.json_output_option
@click.option("--with-parent", is_flag=True, hidden=True, help="Exit when the parent process exits.")
def dashboard_command(
    manifest: Path,
    home: Path,
    listen: tuple[str, int] | None,
    allowed_hosts: tuple[str, ...],
    as_json: bool,
    with_parent: bool,
    **display_args: Any,
) -> None:
    """Serve a web dashboard that shows a swarm's training progress.

    The read-only dashboard shows learning curves, members, rounds and models. Its data comes from the blockchain, so
    anyone with the manifest can run it without a key, even after the swarm has stopped. While the blockchain does not
    answer, the dashboard shows the local record in your home directory. If a peer is running there, its connections and
    transfers are shown too. The dashboard follows the home into a new experiment. In the folder of a site that has run
    `swarmp2p serve`, it opens with the consortium's sites and studies.

    By default, only this machine can open the dashboard. If you set --listen to another address, anyone who can reach
    that address can view it. Prometheus metrics are served at /metrics.
    """
    from swarmp2p.common.tracebacks import unwrapped
    from swarmp2p.reporting.home_follower import HomeFollower
    from swarmp2p.reporting.server import serve_dashboard
    from swarmp2p.reporting.state import DashboardState, poll_local_peer_files, state_before_swarm_deployment

    peer_home = check_optional_home_directory(home)
    is_before_founding = not manifest.exists() and bool(read_dashboard_status_messages(peer_home))
    site_page = find_site_page(manifest, peer_home)
    if site_page is not None and not site_page.site.has_first_swarm:
        state = DashboardState(site_page.site.first_swarm)
    elif is_before_founding:
        state = state_before_swarm_deployment(peer_home)
    else:
        state = create_empty_dashboard_state(options.require_manifest(manifest), **display_args)

    follower = HomeFollower(
        state,
        peer_home,
        manifest,
        partial(create_empty_dashboard_state, **display_args),
        names=display_args["names"],
        asks_home=_is_named_by_home(manifest, peer_home),
        expects_other_chain=site_page is not None,  # A consortium outlives the chain of its first swarm.
    )

    async def serve() -> None:
        await trio.to_thread.run_sync(follower.read_peer)
        if not is_before_founding and site_page is None:
            await _check_chain(state, follower.outage)
        with serve_dashboard(
            state,
            *(listen or DEFAULT_DASHBOARD_ADDRESS),
            allowed_hosts=allowed_hosts,
            fall_back_to_free_port=listen is None,
            front_page=site_page.render if site_page else None,
            report_files=site_page.read_report_file if site_page else None,
        ) as url:
            print_result(as_json, {"kind": "dashboard", "url": url}, f"Dashboard for {state.manifest.name!r}: {url}")
            sys.stdout.flush()
            async with trio.open_nursery() as nursery:
                if site_page is None or site_page.site.has_first_swarm:
                    nursery.start_soon(follower.run)
                else:
                    nursery.start_soon(poll_local_peer_files, state, peer_home)
                if with_parent:
                    await _wait_for_parent_exit()
                    nursery.cancel_scope.cancel()

    with unwrapped():
        run_with_safe_interrupts(serve)


def _is_named_by_home(manifest: Path, home: Path) -> bool:
    """Return whether the command line selects the swarm only through --home."""
    from swarmp2p.peer.hosting.home_description import find_manifest

    source = click.get_current_context().get_parameter_source
    is_selected_by_home = (
        source("manifest") is ParameterSource.DEFAULT and source("home") is not ParameterSource.DEFAULT
    )
    return is_selected_by_home and find_manifest(home) == manifest.absolute()


async def _check_chain(state: "DashboardState", outage: "ChainOutageHandler") -> None:
    """Refuse a manifest that does not match its chain. If that does not answer, show the record from the start."""
    from swarmp2p.reporting.state import open_chain_state_reader

    try:
        await probe_members(state.manifest)
        async with open_chain_state_reader(state) as source:
            await source.check()
    except ChainUnreachable as error:
        await outage.handle(error)
        if state.trouble:  # The page shows this warning too, until the chain responds.
            echo(f"Warning: {state.trouble}", err=True)


async def _wait_for_parent_exit() -> None:
    parent = os.getppid()
    while os.getppid() == parent:
        await trio.sleep(1.0)
