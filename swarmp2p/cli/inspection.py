"""Read-only commands that inspect a swarm: `status`, `check`, `dashboard`, `rounds`, `audit`, `abi` and `cid`."""

import json
import math
import os
import re
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio
from click.core import ParameterSource

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.history_source import EXIT_AUDIT_MISMATCH, HistorySource, offline_option
from swarmp2p.cli.signing import check_optional_home_directory, print_result, print_table, read_ipfs_auth
from swarmp2p.cli.study_results import find_site_page
from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import RECORD_FOLDER
from swarmp2p.common.job_status import read_job_status
from swarmp2p.common.platform_support import describe_missing_c_extensions
from swarmp2p.common.project_dir import STUDIES_DIR, ProjectDir, read_dashboard_status_messages
from swarmp2p.core.errors import ChainUnreachable, ConfigError, SwarmError, SwarmWaiting
from swarmp2p.dataplane.content.unixfs import cid, hash_file

if TYPE_CHECKING:
    from swarmp2p.control.chain.contract import SwarmContract
    from swarmp2p.control.terms.manifest import Manifest
    from swarmp2p.core.chain_view import View
    from swarmp2p.core.contract_events import SwarmContractEvent
    from swarmp2p.project.diagnostics.check_result import CheckResult
    from swarmp2p.reporting.state import DashboardState

STATE_REFRESH_INTERVAL = 30.0
"""Seconds after which a waiting `status` command rereads the contract's state even if no change was seen."""


@click.command("status")
@options.pass_loaded_manifest
@options.peer_home_option
@click.option(
    "--wait-merged",
    type=options.make_round_count_click_type(),
    help="Wait until this many rounds have been aggregated in total. Use +N to wait for N more rounds.",
)
@click.option(
    "--wait-members", type=options.IntegerRange(0), help="Wait until the swarm has exactly this many active members."
)
@click.option("--wait-stopped", is_flag=True, help="Wait until the swarm has stopped.")
@click.option(
    "--timeout",
    type=options.NumberRange(0.0),
    default=600.0,
    help="Maximum number of seconds to wait for the --wait-* conditions.",
)
@options.json_output_option
def status_command(manifest: "Manifest", home: Path, as_json: bool, **wait_options: Any) -> int:
    """Show a swarm's current round, latest model and members.

    The status is read from the swarm's smart contract, so you need only the manifest and no key. If a peer is running
    with your home directory and cannot reach any other member, the output begins with the reason and a hint. If that
    peer trains with differential privacy, the output also shows how much of its privacy budget is spent. If its
    training script runs as a cluster job, the output says whether that job is queued or running. If it is
    connected to members that run another version of swarmp2p, the output names them. If it runs a validator, the output
    says which validators vote, and the exit code is 1 if training waits for a block in vain.

    The --wait-* options, which are meant for scripts, first wait for a condition. The exit code is 1 if it is not met.
    """
    from swarmp2p.common.member_names import names_file, read_names
    from swarmp2p.control.terms.signed_document import format_timestamp
    from swarmp2p.control.terms.summary import describe_privacy_budget, describe_update_visibility
    from swarmp2p.control.validator.health import read_chain_health
    from swarmp2p.peer.member_versions import describe_version_differences
    from swarmp2p.peer.status_file import wait_for_fresh_status

    if click.get_current_context().get_parameter_source("home") is ParameterSource.COMMANDLINE:
        check_optional_home_directory(home)
    try:
        status = trio.run(partial(_read_contract_status, manifest, **wait_options))
    except ChainUnreachable:  # A node starts its embedded chain only after its first job has left the queue.
        if job := read_job_status(home):
            echo(job, err=True)
        raise
    status["job"] = job = read_job_status(home)
    peer_status = wait_for_fresh_status(home, manifest.contract) or {}
    status["privacy"] = privacy = peer_status.get("privacy")
    status["unreached"] = unreached = peer_status.get("unreached", []) if peer_status.get("running") else []
    status["versions"] = versions = peer_status.get("versions", {}) if peer_status.get("running") else {}
    health = read_chain_health(expand_user(home))
    if health is not None:
        status["validator"] = asdict(health)
    lines = [
        *unreached,
        *(health.describe() if health else ()),
        *filter(None, [job]),
        f"{status['name']}: round {status['round']}, {status['phase']}; {status['merged_rounds']} rounds merged",
        f"latest model {status['head']}",
        f"best model   {status['best']}",
        describe_update_visibility(manifest),
        *filter(None, [describe_privacy_budget(manifest)]),
    ]
    for member in status["members"]:
        mark = "submitted" if member["submitted"] else "update pending" if member["waited_for"] else ""
        mark = f"expired at {format_timestamp(member['expires'])}" if member["expires"] < time.time() else mark
        owner = "" if member["owner"] == member["address"] else f"  owner {member['owner']}"
        lines.append(
            f"  {member['index']:3} {member['address']} {member['status']:7} weight {member['weight']:8} {mark}{owner}"
        )
    if note := describe_version_differences(versions, peer_status.get("address")):
        lines.append(note)
    if privacy is not None:
        data_suffix = "" if privacy["data"] is None else f" on {privacy['data']}"
        lines.append(f"privacy: epsilon {privacy['epsilon']:.2f} of {privacy['budget']:g} spent{data_suffix}")
    names = read_names(names_file(click.get_current_context().params["manifest"]))
    for address, name in names.items():
        lines = [line.replace(f"0x{address.hex()}", f"0x{address.hex()} ({name})") for line in lines]
    print_result(as_json, status, *lines)
    return int(health is not None and health.stalled and status["phase"] != "stopped")


@click.command("check")
@options.possibly_missing_manifest_argument
@options.peer_home_option
@options.sandbox_options
@options.ranks_option
@options.launcher_option
@click.option(
    "--bundle",
    type=options.OUTPUT_FILE_TYPE,
    help="Also write versions, check results, status and recent events to a text file that you can send to your "
    "coordinator. It has no secrets, data values or output of the training script.",
)
@options.json_output_option
def check_command(manifest: Path, home: Path, bundle: Path | None, as_json: bool, **script_options: Any) -> int:
    """Check that this machine is ready to run as a member.

    The command checks disk space, the clock, the blockchain connection, your key, your balance for gas, and
    connectivity to other members. In a project folder, it also checks that the training script is the approved version,
    runs in the sandbox, reads your data and trains on one batch. It reports the GPUs that the script sees, and warns if
    this machine has others.

    Each failed check is followed by a hint. The exit code is 1 if any check fails. The command changes nothing, and is
    safe to run while your peer is running.
    """
    results: list[CheckResult] = []

    def report(result: "CheckResult") -> None:
        results.append(result)
        if as_json or not result.is_routine:
            print_result(as_json, asdict(result), str(result))

    with ExitStack() as stack:
        if bundle is not None:
            from swarmp2p.cli.support_bundle import write_bundle_afterward

            stack.enter_context(write_bundle_afterward(bundle, manifest.parent, expand_user(home), results))
        _run_checks(manifest, home, report, **script_options)
    return int(any(result.mends for result in results))


def _run_checks(
    manifest: Path,
    home: Path,
    report: Callable[["CheckResult"], None],
    *,
    unconfined: bool,
    patience: float,
    ranks: int | None,
    launcher: str | None,
) -> None:
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.control.validator.program import VALIDATOR_DIR
    from swarmp2p.peer.hosting.node_settings import NodeSettings
    from swarmp2p.project.diagnostics.check_result import CheckResult
    from swarmp2p.project.diagnostics.health_checks import run_health_checks

    if note := describe_missing_c_extensions():
        report(CheckResult("install", note))
    folder = ProjectDir.detect(manifest.parent)
    if folder is None and (ranks, launcher) != (None, None):
        raise click.UsageError("--ranks and --launcher work only in a project folder, which has a training script.")
    if folder is None and (home / STUDIES_DIR).is_dir() and not (home / RECORD_FOLDER).is_dir():
        from swarmp2p.studies.monitoring.site_checks import check_site
        from swarmp2p.studies.site import Site

        for finding in check_site(Site.open(manifest.parent), sandboxed=not unconfined):
            report(finding)
    elif folder is None or manifest.exists():
        trio.run(run_health_checks, load_manifest(options.require_manifest(manifest)), home, report)
    if manifest.exists() and ((home / VALIDATOR_DIR).exists() or NodeSettings.load(home).genesis):
        from swarmp2p.cli.run_validator import check_validator

        if result := check_validator(manifest.parent, home):
            report(result)
    if folder is not None:
        from swarmp2p.cli.run import make_script_runner
        from swarmp2p.project.diagnostics.program_checks import check_project_training_script
        from swarmp2p.sandbox.dry_run import load_project_swarm_settings

        if not manifest.exists():
            report(CheckResult("swarm", f"has not been created yet. {options.describe_next_setup_step(folder.path)}"))
        for finding in check_project_training_script(
            make_script_runner(folder, home, unconfined, patience, ranks=ranks, launcher=launcher),
            load_project_swarm_settings(folder),
        ):
            report(finding)


async def _wait_for_contract_state(
    contract: "SwarmContract",
    *,
    wait_merged: tuple[int, bool] | None,
    wait_members: int | None,
    wait_stopped: bool,
    timeout: float,
) -> "View":
    """Wait until the contract's state meets the `--wait-*` conditions, and return that state.

    Raises:
        SwarmWaiting: If the timeout expires, or the swarm stops before enough rounds are merged.
    """
    from swarmp2p.core.types import Phase

    view = await contract.state()
    count, is_relative = wait_merged or (0, False)
    min_merged_rounds = count + view.merged_rounds * is_relative
    deadline = trio.current_time() + timeout
    while True:
        stopped = view.phase is Phase.STOPPED
        active = view.active.bit_count()
        has_enough_rounds, has_wanted_members = view.merged_rounds >= min_merged_rounds, wait_members in (None, active)
        if has_enough_rounds and has_wanted_members and (stopped or not wait_stopped):
            return view
        progress = f"{view.merged_rounds} rounds merged, {active} active members, phase {view.phase.name.lower()}"
        if stopped and not has_enough_rounds:
            raise SwarmWaiting(
                f"The swarm stopped before it completed the number of rounds requested with --wait-merged: {progress}.",
                "Wait for fewer rounds, or propose to resume training with `swarmp2p vote reopen`.",
            )
        remaining = deadline - trio.current_time()
        if remaining <= 0:
            raise SwarmWaiting(
                f"Timed out after {timeout:g} s waiting for the swarm to meet the --wait-* conditions: {progress}.",
                "Check the peers' logs, or increase --timeout.",
            )
        view = await contract.wait_for_change(view, min(remaining, STATE_REFRESH_INTERVAL))


async def _read_contract_status(manifest: "Manifest", **wait_options: Any) -> dict[str, Any]:
    """Wait as `_wait_for_contract_state` does, and return the contract's state as a JSON-serializable dictionary."""
    from swarmp2p.common.identity import Key
    from swarmp2p.control.chain.idempotency import open_verified_contract_client
    from swarmp2p.core.round_rules import best_model

    async with open_verified_contract_client(manifest, Key.generate()) as (contract, _):
        view = await _wait_for_contract_state(contract, **wait_options)
    return {
        "name": manifest.name,
        "masked": manifest.masked,
        "epsilon": manifest.epsilon,
        "round": view.round,
        "phase": view.phase.name.lower(),
        "stop_reason": view.stop_reason.name.lower(),
        "merged_rounds": view.merged_rounds,
        "head": str(cid(view.head, manifest.size)),
        "best": str(cid(best_model(view, manifest.contracts), manifest.size)),
        "threshold": view.threshold,
        "count": view.count,
        "k": view.k,
        "members": [
            {
                "index": member.index,
                "address": f"0x{member.address.hex()}",
                "owner": f"0x{member.owner.hex()}",
                "status": member.status.name.lower(),
                "weight": member.weight,
                "expires": member.expires,
                "last_round": member.last_round,
                "submitted": bool(view.submitted >> member.index & 1),
                "waited_for": bool(view.wait_for >> member.index & 1),
            }
            for member in view.members
        ],
    }


DEFAULT_DASHBOARD_ADDRESS = ("127.0.0.1", 8600)


def _parse_listen_address(text: str) -> tuple[str, int]:
    match = re.fullmatch(r"(?:\[([0-9A-Fa-f:.]+)\]|([^:\s/]+)):(\d{1,5})", text)
    if match is None or int(match[3]) > 65535:
        raise ValueError(f"{text!r} is not a valid address. Use HOST:PORT, such as 127.0.0.1:8600.")
    return match[1] or match[2], int(match[3])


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
    options.renamed_option(
        "--local-only",
        "alone",
        type=options.ParserBackedClickType("number", _parse_metric_value),
        help="Metric value of a model trained on your data alone, shown as a baseline for comparison.",
    ),
)
"""The options `--name`, `--names` and `--local-only`, whose values `_create_empty_dashboard_state` accepts."""


def _create_empty_dashboard_state(
    manifest: Path, given: tuple[tuple[str, str], ...] = (), names: Path | None = None, alone: float | None = None
) -> "DashboardState":
    """Create an empty dashboard state from the manifest file and the values of `dashboard_display_options`."""
    from swarmp2p.common.member_names import names_file, with_names
    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.reporting.state import DashboardState

    return DashboardState(load_manifest(manifest), with_names(names or names_file(manifest), dict(given)), alone=alone)


def load_local_dashboard_state(manifest: Path, home: Path, **display_args: Any) -> "DashboardState":
    """Create a dashboard state with the data from the peer's home directory, but without the swarm's history."""
    state = _create_empty_dashboard_state(manifest, **display_args)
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
    source = HistorySource(state.manifest, home, offline=offline)
    events = source.read_chain(read)
    if events is not None and state.view is not None:
        source.require_agreement(state.view, events)
        if not source.is_chain_behind(state.view):
            return state
    record = source.read_record()
    state.set_history(record.history, record)
    return state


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
    anyone with the manifest can run it without a key, even after the swarm has stopped. If a peer is running with your
    home directory, its connections and transfers are shown too. In the folder of a site that has run
    `swarmp2p serve`, the dashboard opens with the consortium's sites and studies.

    By default, only this machine can open the dashboard. If you set --listen to another address, anyone who can reach
    that address can view it. Prometheus metrics are served at /metrics.
    """
    from swarmp2p.common.member_names import names_file
    from swarmp2p.common.tracebacks import unwrapped
    from swarmp2p.reporting.server import serve_dashboard
    from swarmp2p.reporting.state import (
        LOCAL_PEER_POLL_INTERVAL,
        DashboardState,
        open_chain_state_reader,
        poll_local_peer_files,
        state_before_swarm_deployment,
    )

    peer_home = check_optional_home_directory(home)
    is_before_founding = not manifest.exists() and bool(read_dashboard_status_messages(peer_home))
    site_page = find_site_page(manifest, peer_home)
    if site_page is not None and not site_page.site.has_first_swarm:
        state = DashboardState(site_page.site.first_swarm)
    elif is_before_founding:
        state = state_before_swarm_deployment(peer_home)
    else:
        state = _create_empty_dashboard_state(options.require_manifest(manifest), **display_args)

    async def follow_chain() -> None:
        while not manifest.exists():
            await trio.sleep(LOCAL_PEER_POLL_INTERVAL)
        if is_before_founding:
            founded = _create_empty_dashboard_state(manifest, **display_args)
            with state.writing():
                state.manifest, state.names, state.alone = founded.manifest, founded.names, founded.alone
        async with open_chain_state_reader(state) as source:
            if site_page is not None:  # A consortium outlives the chain of its first swarm.
                try:
                    await source.check()
                except SwarmError:
                    if await trio.to_thread.run_sync(_show_complete_record, state, peer_home):
                        return
            await source.follow()

    async def serve() -> None:
        if not is_before_founding and site_page is None:
            async with open_chain_state_reader(state) as source:
                try:
                    await source.check()
                except ChainUnreachable as error:  # The page shows this warning too, until the chain responds.
                    echo(f"Warning: {error}", err=True)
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
                nursery.start_soon(
                    poll_local_peer_files, state, peer_home, display_args["names"] or names_file(manifest)
                )
                if site_page is None or site_page.site.has_first_swarm:
                    nursery.start_soon(follow_chain)
                if with_parent:
                    await _wait_for_parent_exit()
                    nursery.cancel_scope.cancel()

    with unwrapped():
        trio.run(serve)


def _show_complete_record(state: "DashboardState", home: Path) -> bool:
    """Show the local record instead of the chain if the record is valid and complete, and return whether it is."""
    from swarmp2p.control.audit.record import load_own_record, record_path

    try:
        record = load_own_record(record_path(home, state.manifest), state.manifest)
    except (SwarmError, OSError):
        return False
    if record.is_complete:
        state.set_history(record.history, record)
    return record.is_complete


async def _wait_for_parent_exit() -> None:
    parent = os.getppid()
    while os.getppid() == parent:
        await trio.sleep(1.0)


@click.command("rounds")
@options.manifest_argument
@options.peer_home_option
@dashboard_display_options
@options.json_output_option
@options.csv_output_option
@offline_option
@click.option(
    "--plot",
    "figure",
    type=options.OUTPUT_FILE_TYPE,
    metavar="FILE",
    help="Plot the learning curves to FILE (.pdf, .svg or .png) instead of printing a table.",
)
def rounds_command(
    manifest: Path, home: Path, as_json: bool, csv_file: Path | None, figure: Path | None, **display_args: Any
) -> None:
    """Show each round's metric, contributing members and duration.

    Each member evaluates a round's model on its own data, and reports the metric with its next update. The table shows
    the weighted mean of these values, followed by the minimum and the maximum. --json and --csv include each member's
    value, and --json also includes the per-site results stored in your home directory.

    You need only the manifest, and no key. If the blockchain does not answer, the command reads the local record in
    your home directory.
    """
    from swarmp2p.reporting import rounds_table
    from swarmp2p.reporting.site_results import results_by_site

    if figure is not None:
        require_package_extra_installed("plot", "matplotlib")
    state = load_dashboard_state(manifest, home, **display_args)

    def to_json(state: "DashboardState") -> dict[str, Any]:
        return rounds_table.rounds_json(state) | {"by_site": results_by_site(state)}

    if figure is not None:
        rounds_table.plot_rounds(state, figure)
        echo(f"Wrote {figure}.")
    else:
        print_table(
            state,
            csv_file,
            as_json,
            csv=rounds_table.rounds_csv,
            body=to_json,
            lines=rounds_table.format_rounds_as_text,
        )


@click.command("audit")
@options.pass_loaded_manifest
@options.peer_home_option
@click.option(
    "--deep", is_flag=True, help="Also recompute each aggregation whose updates are still stored in the home directory."
)
@options.ipfs_api_option
@offline_option
@options.json_output_option
@click.pass_context
def audit_command(
    ctx: click.Context, manifest: "Manifest", home: Path, deep: bool, ipfs: str | None, offline: bool, as_json: bool
) -> None:
    """Verify a swarm's history from its latest model to its first.

    For each aggregated round, the audit checks which updates were included and with what weight, the hash of those
    updates, the link to the previous model, and that enough members signed every slice of the model. It also checks
    that every invitation and vote had enough signatures. Rounds that were rolled back by a vote are checked and listed
    too. The audit needs only the manifest and the blockchain. It requires no key and trusts no member.

    Reported metrics are checked against the members' signed transactions, and the blockchain is compared with the local
    record in your home directory. If the blockchain does not answer, the command audits that record instead.

    With --deep, the audit also recomputes each aggregation whose updates are still in the home directory. A peer keeps
    updates if `keep_rounds` is set in the [local] section of its swarm.toml. The audit only reads the home directory,
    so it is safe while the peer is running. If the peer runs with --ipfs, pass the same option here.

    The exit code is 0 if the audit passes. Otherwise it is 3, and the first inconsistency is reported.
    """
    from swarmp2p.common.home import CONTENT_STORE_FOLDER
    from swarmp2p.control.audit.recompute import recompute_merged_models
    from swarmp2p.control.audit.report import report_to_json
    from swarmp2p.dataplane.content.read_only_store import StoreDirectoryReader
    from swarmp2p.ml.merge.registry import rule_from_id
    from swarmp2p.ml.merge.self_test import verify_merge_kernels

    content = home / CONTENT_STORE_FOLDER
    if deep and not content.is_dir():
        raise ConfigError(
            f"--deep needs a peer's stored updates, but the home directory {home} has none.",
            "Pass --home with the home directory of a peer of this swarm.",
        )
    report, evidence, _ = HistorySource(manifest, home, offline=offline).audit()
    if deep and evidence is not None:
        verify_merge_kernels()
        if ipfs is None:
            archive = StoreDirectoryReader(content)
        else:
            # Imported here because its client is slow to import.
            from swarmp2p.dataplane.content.read_only_store import KuboStoreReader

            archive = KuboStoreReader(content, ipfs, auth=read_ipfs_auth())
        recompute_merged_models(report, archive, evidence.config, rule_from_id(manifest.rule), manifest.max_abs)
    print_result(as_json, report_to_json(report), *report.lines())
    ctx.exit(0 if report.passed else EXIT_AUDIT_MISMATCH)


@click.command("abi")
@options.pass_loaded_manifest
def abi_command(manifest: "Manifest") -> None:
    """Print the addresses and ABIs of a swarm's contracts as JSON.

    Use the output to call the contracts from a web page or from another programming language:

    \b
    swarmp2p abi swarm.toml > contracts.json
    const {swarm} = await (await fetch("contracts.json")).json()
    const contract = new ethers.Contract(swarm.address, swarm.abi, provider)

    The JSON object has the keys swarm and chain_id, plus treasury and token if the swarm uses a token. The command does
    not contact the blockchain. In Python, swarmp2p.adapters.web3_contracts provides ready-to-use contract objects.
    """
    from swarmp2p.control.chain.abi_codec import contract_addresses_and_abis

    echo(json.dumps({"chain_id": manifest.chain_id, **contract_addresses_and_abis(manifest)}))


@click.command("cid")
@click.argument("files", nargs=-1, required=True, type=click.Path(path_type=Path))
@options.json_output_option
def cid_command(files: tuple[Path, ...], as_json: bool) -> None:
    """Print the IPFS content identifier (CID) of each file.

    The result equals that of `ipfs add --cid-version=1 --raw-leaves --chunker=size-262144 --max-file-links=174
    --only-hash -q FILE`. Memory use does not depend on the file size.
    """
    for file in files:
        try:
            hashed = hash_file(file)
        except OSError as error:
            raise SwarmError(f"Could not read {file}: {error.strerror}.", "Pass the path of a readable file.") from None
        text = str(cid(hashed.digest, hashed.size))
        body = {"file": str(file), "size": hashed.size, "cid": text}
        print_result(as_json, body, f"{text}  {file}" if len(files) > 1 else text)
