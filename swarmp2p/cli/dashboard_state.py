"""The options and the loading of the data that `dashboard`, `rounds`, `sites` and `report` show."""

import math
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.history_source import HistorySource

if TYPE_CHECKING:
    from swarmp2p.core.contract_events import SwarmContractEvent
    from swarmp2p.reporting.state import DashboardState


def _parse_member_name(text: str) -> tuple[str, str]:
    """Split `ADDRESS=NAME` into its two parts. `dashboard.member_names` validates them later."""
    address, equals, name = text.partition("=")
    if not equals:
        raise ValueError(f"{text!r} is not in the form ADDRESS=NAME. For example: 0x…=hospital-a.")
    return address, name


def _parse_metric_value(text: str) -> float:
    number = options.parse_float_or_nan(text)
    if not math.isfinite(number):
        raise ValueError(f"{text!r} is not a finite number. Use a plain decimal number, such as 0.81.")
    return number


member_name_options = options.combine_options(
    click.option(
        "--name",
        "given",
        type=options.ParserBackedClickType("address=name", _parse_member_name),
        multiple=True,
        metavar="ADDRESS=NAME",
        help="Set a member's display name, which is saved on this machine. May be repeated.",
    ),
    click.option(
        "--names",
        type=options.INPUT_FILE_TYPE,
        help="File with the members' display names.  [default: swarm.names.toml next to MANIFEST]",
    ),
)
dashboard_display_options = options.combine_options(
    member_name_options,
    click.option(
        "--local-only",
        "alone",
        type=options.ParserBackedClickType("number", _parse_metric_value),
        help="Metric value of a model trained on your data alone, shown as a baseline for comparison.",
    ),
)
"""The options `--name`, `--names` and `--local-only`, whose values `create_empty_dashboard_state` accepts."""


def create_empty_dashboard_state(
    manifest: Path, given: tuple[tuple[str, str], ...] = (), names: Path | None = None, alone: float | None = None
) -> "DashboardState":
    """Create an empty dashboard state from the manifest file and the values of `dashboard_display_options`."""
    from swarmp2p.common.member_names import names_file, with_names
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.reporting.state import DashboardState

    return DashboardState(load_manifest(manifest), with_names(names or names_file(manifest), dict(given)), alone=alone)


def load_local_dashboard_state(manifest: Path, home: Path, **display_args: Any) -> "DashboardState":
    """Create a dashboard state with the data from the peer's home directory, but without the swarm's history."""
    state = create_empty_dashboard_state(manifest, **display_args)
    state.is_read_once = True
    state.read_home(home)
    return state


def load_dashboard_state(
    manifest: Path, home: Path, *, offline: bool = False, needs_chain: bool = False, **display_args: Any
) -> "DashboardState":
    """Read the data that the dashboard shows once, from the blockchain or the local record, and the home directory.

    Args:
        manifest: The path of the manifest.
        home: The home directory, from which the local peer's status and the members' signed test results are read.
        offline: Whether to read the local record without trying the blockchain.
        needs_chain: Whether the current state is required, so that the local record cannot replace the blockchain.
        **display_args: The values of `dashboard_display_options`.
    """
    from swarmp2p.reporting.state import open_chain_state_reader

    state = load_local_dashboard_state(manifest, home, **display_args)

    async def read() -> "Sequence[SwarmContractEvent]":
        async with open_chain_state_reader(state) as reader:
            await reader.check()
            await reader.refresh()
            return reader.events

    if needs_chain:
        trio.run(read)
        return state
    source = HistorySource(manifest, home, offline=offline)
    events = source.read_history(read)
    if events is not None and state.view is not None:
        source.require_agreement(state.view, events)
        if not source.is_chain_behind(state.view):
            return state
    record = source.read_record()
    state.set_history(record.history, record)
    return state
