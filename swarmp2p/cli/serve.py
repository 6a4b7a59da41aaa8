"""The `swarmp2p serve` command, which runs a consortium site's service."""

import signal
from functools import partial
from pathlib import Path

import click
import trio

from swarmp2p.cli.console import echo
from swarmp2p.cli.gc_tuning import restore_gc_frequency
from swarmp2p.cli.options import ParserBackedClickType
from swarmp2p.cli.run import exit_for_restart_on_error
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.status.event_log import record_command


def _parse_metrics_address(text: str) -> tuple[str, int]:
    from swarmp2p.studies.site import parse_metrics_address

    return parse_metrics_address(text)


@click.command("serve")
@click.argument("folder", type=click.Path(file_okay=False, path_type=Path), default=".")
@click.option(
    "--listen",
    multiple=True,
    metavar="ADDRESS",
    help="Host and port on which to accept connections from other sites, such as 0.0.0.0:4001.  [default: the "
    "address in site.toml, otherwise the one passed to `swarmp2p open` or `swarmp2p accept`, if any]",
)
@click.option(
    "--announce",
    multiple=True,
    metavar="ADDRESS",
    help="Public host and port that other sites connect to, if different from --listen (for example, behind NAT).",
)
@click.option(
    "--no-sandbox",
    is_flag=True,
    help="Run the training script of the consortium's first swarm without a sandbox. To run a study without a "
    "sandbox, pass --no-sandbox to `swarmp2p study approve`.",
)
@click.option("--dashboard", is_flag=True, help="Also serve a local web dashboard that shows the sites and studies.")
@click.option(
    "--metrics",
    type=ParserBackedClickType("address", _parse_metrics_address),
    metavar="ADDRESS",
    help="Host and port on which to serve Prometheus metrics. A bare port listens on 127.0.0.1.  [default: from "
    "site.toml, or none]",
)
@exit_for_restart_on_error()
def serve_command(
    folder: Path,
    listen: tuple[str, ...],
    announce: tuple[str, ...],
    no_sandbox: bool,
    dashboard: bool,
    metrics: tuple[str, int] | None,
) -> None:
    """Run this site's service, which takes part in approved studies.

    FOLDER is the project folder of the consortium's first swarm. Use this command instead of `swarmp2p run` in that
    folder. The service trains in the first swarm and receives study proposals. A study is a set of training runs, which
    the service starts after you and the other sites approve it with `swarmp2p study`.

    The command runs until it is stopped. Run it again to resume everything that was in progress.
    """
    from swarmp2p.common.open_file_limit import raise_open_file_limit
    from swarmp2p.peer.hosting.home_description import describe_home
    from swarmp2p.studies.service import PortSettings, serve
    from swarmp2p.studies.site import Site

    site = Site.open(folder)
    if site.has_first_swarm and describe_home(site.home, site.path / MANIFEST_FILE).has_listed_seats:
        raise ConfigError(
            "This swarm has moved to validators that its nodes run, but a consortium's service must run them itself.",
            "Keep using `swarmp2p run` here, and form the consortium in a new folder with `swarmp2p open --consortium`.",
        )
    run_service = partial(
        serve,
        site,
        PortSettings.of(site, listen, announce),
        echo,
        sandboxed=not no_sandbox,
        metrics=metrics,
        dashboard=dashboard,
    )

    async def serve_until_signal() -> None:
        with trio.open_signal_receiver(signal.SIGTERM, signal.SIGINT) as signals:
            async with trio.open_nursery() as nursery:
                nursery.start_soon(run_service)
                await anext(signals)
                nursery.cancel_scope.cancel()

    raise_open_file_limit()
    restore_gc_frequency()
    with record_command(site.state_dir):
        trio.run(serve_until_signal)
