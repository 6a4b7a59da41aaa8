"""The `swarmp2p run` command, which trains as a member."""

import logging
import os
import sys
import traceback
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import trio

from swarmp2p.cli import options
from swarmp2p.cli.console import echo
from swarmp2p.cli.gc_tuning import restore_gc_frequency
from swarmp2p.cli.light_device import is_light, load_gateway, refuse_peer_options
from swarmp2p.cli.pending_votes import announce_pending_votes
from swarmp2p.cli.run_output import PlainTextRunOutput, create_run_output
from swarmp2p.cli.signing import with_max_gas_price
from swarmp2p.cli.stdin_watcher import stop_when_stdin_closes
from swarmp2p.cli.swarm_selection import find_project
from swarmp2p.common.experiment_names import EXPERIMENT_FILE
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import key_of
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.invalid_hostnames import InvalidHostnameResolver
from swarmp2p.common.liveness import mark_running
from swarmp2p.common.loopback_only import refuse_remote_connections
from swarmp2p.common.ticket_format import TicketFields, read_ticket_file
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.common.user_code import call_user_code, load_learner
from swarmp2p.core.errors import (
    ChainUnreachable,
    ConfigError,
    ContentUnavailable,
    LearnerFailed,
    PortInUse,
    QuotaExceeded,
    SchemaMismatch,
    SwarmError,
)
from swarmp2p.peer.status.event_log import record_peer_events

if TYPE_CHECKING:
    from swarmp2p.fleet.founder import FleetNodeServices
    from swarmp2p.peer import BestModel, SwarmPeer
    from swarmp2p.peer.hosting.home_description import HomeDescription
    from swarmp2p.peer.nested import Outer
    from swarmp2p.project.member_background_tasks import MemberNodeServices
    from swarmp2p.sandbox.dry_run import TrainingScriptRunner

_log = logging.getLogger(__name__)

BEST_MODEL_EXPORT_RETRY_DELAY = 30.0
"""Seconds to wait before retrying after the best model could not be fetched or written."""

TRANSIENT_ERRORS = (ChainUnreachable, ContentUnavailable, PortInUse, QuotaExceeded)
"""The error types that may go away when the same command is run again."""


@contextmanager
def exit_for_restart_on_error() -> Iterator[None]:
    """Exit with code 75 after a transient or unexpected error, so that a service manager restarts the command.

    All other errors propagate. They need a person's attention, and usually end in exit code 1.
    """
    try:
        yield
        return
    except TRANSIENT_ERRORS as error:
        echo(f"Error: {error}", err=True)
    except Exception as error:
        expected = SwarmError | BrokenPipeError | click.ClickException | click.Abort | click.exceptions.Exit
        if isinstance(error, expected) or getattr(error, "filename", None):
            raise
        traceback.print_exc()  # An unexpected error may not recur.
    sys.exit(os.EX_TEMPFAIL)


@click.command("run")
@options.possibly_missing_manifest_argument
@click.argument("learner", metavar="[MODULE:LEARNER]", required=False)
@options.peer_home_option
@click.option(
    "--local-only",
    "alone",
    is_flag=True,
    help="Train on your local data only, without the swarm, to get a baseline model for comparison. Requires a "
    "project folder.",
)
@options.sandbox_options
@options.ranks_option
@options.launcher_option
@options.network_options
@options.mdns_option
@click.option(
    "--invitation",
    type=options.INPUT_FILE_TYPE,
    help="Invitation file with which to join the swarm, if you are not a member yet.",
)
@click.option(
    "--ticket",
    type=options.INPUT_FILE_TYPE,
    help="File with a device's ticket from `swarmp2p fleet`. The first run creates a key, downloads MANIFEST, and "
    "joins the swarm without a review. Later runs resume, with or without this option.",
)
@click.option(
    "--gateway",
    type=options.INPUT_FILE_TYPE,
    metavar="MODEL",
    help="Be a further gateway for light devices, in place of MODULE:LEARNER. MODEL is a copy of the swarm's initial model.",
)
@click.option("--once", is_flag=True, help="For a light device: check in once and exit, as for a cron job.")
@click.option(
    "--experiment",
    metavar="NAME",
    help="For a device: take part in the founder's swarm with this name, which needs no new ticket.  [default: the one "
    "that the device joined last]",
)
@click.option(
    "--allow-validator",
    is_flag=True,
    help="For a device: run one of the blockchain's validators if the founder offers a seat, as when the fleet moves to "
    "--validators.",
)
@click.option(
    "--weight",
    type=options.IntegerRange(1),
    help="Aggregation weight of this member, usually its number of training samples.  [default: LEARNER.weight]",
)
@click.option(
    "--sync-interval",
    metavar="NUMBER",
    callback=lambda ctx, param, value: (
        value if value in (None, "adaptive") else options.IntegerRange(1).convert(value, param, ctx)
    ),
    help='Number of local training batches between two aggregations, or "adaptive" to adjust it based on '
    "whether the model improves.  [default: from MANIFEST]",
)
@options.result_sharing_options
@click.option(
    "--local-model",
    type=options.INPUT_FILE_TYPE,
    help="Model trained on your data only, to compare with the swarm's model.  [default: the model trained with "
    "--local-only, otherwise your last local update. The default model for tables trains one itself]",
)
@click.option(
    "--outer",
    type=options.INPUT_FILE_TYPE,
    help="For nested swarms: the swarm.toml of the outer swarm, which your whole swarm joins as a single member.",
)
@click.option(
    "--outer-invitation",
    type=options.INPUT_FILE_TYPE,
    help="For nested swarms: the invitation file with which your swarm joins the outer swarm (--outer).",
)
@click.option(
    "--outer-listen",
    multiple=True,
    metavar="ADDRESS",
    help="For nested swarms: host and port to listen on for connections from the outer swarm. Used only while "
    "this peer represents your swarm there.",
)
@click.option(
    "--outer-announce",
    multiple=True,
    metavar="ADDRESS",
    help="For nested swarms: public host and port that members of the outer swarm connect to, if different from "
    "--outer-listen.",
)
@click.option(
    "--outer-timeout",
    "outer_patience",
    type=options.NumberRange(0.1),
    metavar="SECONDS",
    help="For nested swarms: one member represents your swarm in the outer swarm. If that member is "
    "unresponsive for this many seconds, another replaces it.  [default: 30]",
)
@options.ipfs_api_option
@click.option(
    "--max-ipfs-peers",
    type=options.IntegerRange(0),
    help="Maximum number of non-member IPFS nodes that may be connected at once to download aggregated models.",
)
@click.option(
    "--max-storage-mb",
    type=options.IntegerRange(1),
    help="Keep the home directory below this size, by dropping the oldest rounds from the local record.",
)
@click.option(
    "--export", type=options.OUTPUT_FILE_TYPE, help="Write the model to this file when training ends, as `export` does."
)
@click.option(
    "--keep-model",
    type=options.OUTPUT_FILE_TYPE,
    help="Keep this file updated with the model that `export` would write, for use by inference programs.",
)
@click.option(
    "--keep-best",
    type=options.OUTPUT_FILE_TYPE,
    help="Keep this file updated with the best model so far, even in a swarm without an end.",
)
@click.option("--dashboard", is_flag=True, help="Serve a web dashboard that shows the swarm's training progress.")
@options.max_gas_price_option
@click.option(
    "--log",
    type=click.Choice(["live", "plain", "json"]),
    help="Output format: a live status line, plain text lines, or every event as JSON.  [default: live on a "
    "terminal, otherwise plain]",
)
@click.option("--watch-stdin", is_flag=True, hidden=True, help="Exit when standard input is closed.")
@options.json_output_option
@exit_for_restart_on_error()
def run_command(
    manifest: Path, learner: str | None, home: Path, alone: bool, unconfined: bool, patience: float, **kwargs: Any
) -> None:
    """Train as a member of a swarm, and keep the best model.

    In a project folder, the command runs the swarm's training script in a sandbox, and writes best_model.safetensors
    when training ends.

    Otherwise, pass MODULE:LEARNER. LEARNER is an object with the methods train(interval), evaluate(), get_weights() and
    set_weights(weights), or a class or function that creates one without arguments. MODULE is searched for in the
    current directory first.

    The command exits when the swarm stops. Press Ctrl-C to exit earlier, and run the same command to resume.

    With the --ticket of a light device, the command runs no peer. It checks in at a gateway at the swarm's pace, and
    retries while none answers. It then takes --once, --keep-model and --export, and ignores --listen, --announce and
    --max-storage-mb.

    An ADDRESS is HOST:PORT or a multiaddr, such as 192.0.2.7:4001 or /ip4/192.0.2.7/tcp/4001. Repeat an option to pass
    several addresses. If the --ipfs API requires authentication, set the environment variable SWARMP2P_IPFS_AUTH to
    USER:PASSWORD.
    """
    with stop_when_stdin_closes() if kwargs.pop("watch_stdin") else nullcontext():
        if is_light(kwargs["ticket"], expand_user(home), manifest):
            sys.exit(_run_light_device(learner, expand_user(home), kwargs))
        if kwargs.pop("once"):
            if kwargs["ticket"] is not None:  # If the file is damaged or missing, that is the cause.
                TicketFields.read(read_ticket_file(kwargs["ticket"]))
            raise click.UsageError("--once needs the --ticket of a light device, because a peer must stay online.")
        with mark_running(expand_user(home)):
            _run_learner_or_script(manifest, learner, home, alone, unconfined, patience, kwargs)


def _run_light_device(learner: str | None, home: Path, kwargs: Mapping[str, Any]) -> int:
    from swarmp2p.device.command import run_device

    applied = ("once", "keep_model", "export")
    refuse_peer_options([*applied, "listen", "announce", "max_storage_mb", "watch_stdin"])
    if learner is None:
        raise click.UsageError(
            "A light device needs MODULE:LEARNER. To only download the model, use `swarmp2p export`."
        )
    restore_gc_frequency()
    return run_device(learner, kwargs["ticket"], home, **{name: kwargs[name] for name in applied})


def _run_learner_or_script(
    manifest: Path,
    learner: str | Path | None,
    home: Path,
    alone: bool,
    unconfined: bool,
    patience: float,
    kwargs: dict[str, Any],
) -> None:
    folder = find_project(manifest.parent)
    if (gateway := kwargs.pop("gateway")) is not None:
        if learner is not None or kwargs["weight"] is not None:
            raise click.UsageError(
                "A --gateway has no data of its own, so it takes neither MODULE:LEARNER nor --weight."
            )
        learner = gateway
    kwargs["outer"] = _pop_parent_swarm_options(kwargs, has_learner=learner is not None)
    overrides = {name: value for name in ("ranks", "launcher") if (value := kwargs.pop(name)) is not None}
    if learner is not None and overrides:
        raise click.UsageError(
            f"--{min(overrides)} works only with a project folder's training script, not with MODULE:LEARNER."
        )
    if option := next(
        (name for name in ("ticket", "experiment", "allow_validator") if kwargs[name] not in (None, False)), None
    ):
        if learner is None or alone or kwargs["invitation"] is not None:
            raise click.UsageError(
                f"--{option.replace('_', '-')} requires MODULE:LEARNER, and cannot be used with --invitation or --local-only."
            )
        execute_run_command(manifest, home, learner, **kwargs)
        return
    if learner is not None or folder is None:
        options.require_manifest(manifest)
        if alone or learner is None:
            from swarmp2p.programs.project_dir import ProjectDir

            ProjectDir.require(manifest.parent, "" if alone else "pass your learner as MODULE:LEARNER")
        execute_run_command(manifest, home, learner, **kwargs)
        return
    from swarmp2p.cli.run_project import make_script_runner, train_local_baseline

    runner = make_script_runner(folder, home, unconfined, patience, require_member=not alone, **overrides)
    if alone:
        train_local_baseline(runner)
    else:
        while execute_run_command(options.require_manifest(manifest), home, runner, **kwargs):
            pass


def _pop_parent_swarm_options(kwargs: dict[str, Any], *, has_learner: bool) -> "Outer | None":
    """Remove the `--outer*` options from `kwargs` and return them as an `Outer`, or None if none were given.

    They configure hierarchical training, in which this whole swarm takes part as one member of an outer swarm.
    """
    manifest = kwargs.pop("outer")
    outer_options = {name: kwargs.pop(f"outer_{name}") for name in ("invitation", "listen", "announce", "patience")}
    outer_options = {name: value for name, value in outer_options.items() if value not in (None, ())}
    if manifest is None and not outer_options:
        return None
    if manifest is None or "invitation" not in outer_options:
        raise click.UsageError("Training in nested swarms requires both --outer and --outer-invitation.")
    if not has_learner:
        raise click.UsageError(
            "--outer (nested swarms) does not work with a project folder's training script. Pass your own "
            "learner object as MODULE:LEARNER."
        )

    from swarmp2p.peer.nested import Outer

    return Outer(options.require_manifest(manifest), **outer_options)


def execute_run_command(
    manifest: Path,
    home: Path,
    trainer: "str | Path | TrainingScriptRunner | None",
    *,
    ticket: Path | None = None,
    experiment: str | None = None,
    allow_validator: bool = False,
    weight: int | None = None,
    export: Path | None = None,
    keep_best: Path | None = None,
    keep_model: Path | None = None,
    dashboard: bool = False,
    max_gas_price: float | None = None,
    log: str | None = None,
    as_json: bool = False,
    **peer_options: Any,
) -> bool:
    """Implement `swarmp2p run`: set up the output, the training code and the optional services, and train as a member
    until the swarm stops.

    `trainer` is a `MODULE:LEARNER` reference to the user's training object, a gateway's model file, or the settings for
    running the project's training script. All other parameters are the command's options.

    Returns:
        Whether a project has moved to another contract, so that the caller must start its script again.
    """
    if ticket is None:
        key_of(home)  # Require an existing key, because a new one could not belong to a member.

    from swarmp2p.control.terms.manifest_file import load_manifest
    from swarmp2p.peer.hosting.home_repair import repair_home
    from swarmp2p.peer.hosting.joining import read_unused_ticket

    repair_home(expand_user(home), manifest, ticket)
    with (
        _keep_validating_after_failure(manifest, home, peer_options),
        create_run_output(log, as_json=as_json, manifest=manifest) as output,
        unwrapped(),
        ExitStack() as stack,
    ):
        # Report errors in the ticket or the manifest before a learner spends minutes loading its data.
        is_joining = ticket is not None or experiment is not None or allow_validator
        if ticket is not None and not (expand_user(home) / EXPERIMENT_FILE).exists():
            read_unused_ticket(ticket, manifest, expand_user(home))
        if not is_joining:
            terms = load_manifest(manifest)
        open_kwargs, node = (
            {name: value for name, value in (peer_options | {"weight": weight}).items() if value not in (None, ())},
            None,
        )
        if isinstance(trainer, str | Path):
            if open_kwargs.get("share_results") == "nothing":
                del open_kwargs["share_results"]
            learner = load_learner(trainer) if isinstance(trainer, str) else load_gateway(trainer)
            if weight is None:
                _require_weight(str(trainer), learner)
            open_kwargs |= {"home": home, "learner": learner}
            if is_joining:  # The options below need the manifest before the peer opens.
                _prepare_home(ticket, experiment, allow_validator, manifest, open_kwargs)
                terms = load_manifest(manifest)
        elif trainer is not None:
            from swarmp2p.cli.run_project import start_script

            node = stack.enter_context(start_script(trainer, terms, output, exports=bool(export or keep_best)))
            open_kwargs = node.peer_options(open_kwargs)
            output.shows_hashes = log == "plain"
        if max_gas_price is not None:
            open_kwargs["settings"] = with_max_gas_price(terms, max_gas_price).settings
        if dashboard:
            from swarmp2p.reporting.server import run_dashboard_process

            output.emit("dashboard", url=stack.enter_context(run_dashboard_process(manifest, home)))

        from swarmp2p.common.open_file_limit import raise_open_file_limit
        from swarmp2p.peer.hosting.home_description import describe_home

        raise_open_file_limit()
        train = partial(
            open_peer_and_train_until_stopped,
            output,
            manifest,
            export=export,
            keep_best=keep_best,
            keep_model=keep_model,
            node=node,
        )
        run_peer_for_home(describe_home(home, manifest), train, open_kwargs, output.print_message)
    return node is not None and node.has_moved


def _require_weight(name: str, learner: Any) -> None:
    from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities

    if call_user_code(lambda: LearnerCapabilities(learner).declared_weight) is None:
        raise ConfigError(
            f"The learner {name} has no `weight` attribute.",
            "Set that attribute to the number of local training samples, or pass --weight.",
        )


def run_peer_for_home(
    home: "HomeDescription",
    run_peer: Callable[[Mapping[str, Any]], Awaitable[None]],
    peer_options: Mapping[str, Any],
    report: Callable[[str], None],
) -> None:
    """Call `run_peer` with the peer's options, behind the site's service if that runs the member's validator."""
    if home.holds_consortium_seat:
        from swarmp2p.cli.run_validator import train_behind_service

        run_with_safe_interrupts(train_behind_service, home.manifest.parent, run_peer, peer_options, report)
    else:
        run_with_safe_interrupts(run_peer, peer_options)


@contextmanager
def _keep_validating_after_failure(manifest: Path, home: Path, peer_options: Mapping[str, Any]) -> Iterator[None]:
    try:
        yield
    except (LearnerFailed, SchemaMismatch) as error:
        from swarmp2p.peer.hosting.home_description import describe_home

        description = describe_home(home, manifest)
        if description.settings.validator_port:
            from swarmp2p.cli.run_validator import validate_without_training

            with unwrapped():
                run_with_safe_interrupts(validate_without_training, description, peer_options, error)
        raise


def _prepare_home(
    ticket: Path | None, experiment: str | None, allow_validator: bool, manifest: Path, open_kwargs: Mapping[str, Any]
) -> None:
    from swarmp2p.peer.hosting.hosted_member import MemberSetup
    from swarmp2p.peer.hosting.joining import prepare_home
    from swarmp2p.peer.options import PeerOptions

    peer_options = PeerOptions(**{name: value for name, value in open_kwargs.items() if name != "outer"})
    trio.run(
        prepare_home, ticket, MemberSetup(peer_options, manifest, partial(echo, err=True)), experiment, allow_validator
    )


async def open_peer_and_train_until_stopped(
    output: PlainTextRunOutput,
    manifest: Path,
    open_kwargs: Mapping[str, Any],
    export: Path | None,
    keep_best: Path | None,
    node: "MemberNodeServices | FleetNodeServices | None" = None,
    open_peer: "Callable[..., AbstractAsyncContextManager[SwarmPeer]] | None" = None,
    keep_model: Path | None = None,
) -> None:
    """Open a peer, train until the swarm has stopped, and report the progress to `output`.

    Args:
        output: The destination of progress messages.
        manifest: The path of the manifest.
        open_kwargs: The arguments of `SwarmPeer.open`, or of `NestedPeer.open` if they include `outer`.
        export: The file to which the default model is written at the end, if any.
        keep_best: The file that is kept up to date with the best model so far, if any.
        node: The services of a member with a project folder or of a fleet's founder, if there are any.
        open_peer: The function that takes `open_kwargs` in place of `open`, such as `SwarmPeer.create`.
        keep_model: The file that is kept up to date with the swarm's default model, if any.
    """
    from swarmp2p.peer import SwarmPeer

    restore_gc_frequency()
    if node is not None and node.study_run is not None:
        # The peers of a study announce `.invalid` names, which only the proxy of the site's service can reach.
        trio.socket.set_custom_hostname_resolver(InvalidHostnameResolver())
        refuse_remote_connections()  # A member that announces a real address must not get around that service.
    if open_peer is None:
        peer_class: Any = SwarmPeer
        if "outer" in open_kwargs:
            from swarmp2p.peer.nested import NestedPeer

            peer_class = NestedPeer
        open_peer = partial(peer_class.open, manifest, on_message=output.print_message)
    async with open_peer(**open_kwargs) as peer, trio.open_nursery() as nursery:
        if node is not None:
            node.attach(peer, nursery)
            nursery.start_soon(record_peer_events, peer.context.site.home.path, peer.events())
        output.attach(peer)
        nursery.start_soon(output.follow_peer)
        nursery.start_soon(announce_pending_votes, peer, manifest, output.print_message)
        report_peer_started(output.emit, peer, open_kwargs.get("max_ipfs_peers"))
        while True:
            await _follow_training_rounds(output, peer, keep_best, keep_model, node)
            # The swarm was reopened, and no round has been merged since.
            if node is not None and peer.status().phase != "stopped":
                await peer.context.wait_for_change()
                continue
            result = peer.result
            output.emit(
                "stopped",
                reason=result.reason,
                head=str(result.head),
                best=str(result.best),
                is_best_judged=result.is_best_judged,
            )
            if export is not None:
                await peer.export(export)
                output.emit("exported", path=str(export))
            if node is None or not await node.on_stopped(peer):
                break
        nursery.cancel_scope.cancel()


async def _keep_latest_model(peer: "SwarmPeer", path: Path) -> None:
    async for _ in peer._watch(path, None):
        pass  # Each round already has its line of output.


async def _follow_training_rounds(
    output: PlainTextRunOutput,
    peer: "SwarmPeer",
    keep_best: Path | None,
    keep_model: Path | None,
    node: "MemberNodeServices | FleetNodeServices | None",
) -> None:
    async with trio.open_nursery() as nursery:
        if keep_best is not None:
            nursery.start_soon(report_best_models, output, peer.watch_best(keep_best))
        if keep_model is not None and peer.context.manifest.default_model == "best":
            nursery.start_soon(report_best_models, output, peer.watch_best(keep_model))
        elif keep_model is not None:
            nursery.start_soon(_keep_latest_model, peer, keep_model)
        async for round_ in peer.rounds():
            if peer.context.site.learner.capabilities.manages_rounds:
                with suppress(SwarmError):  # The model may already have been collected.
                    _show_fit_stage(output, peer.context.content.path(bytes(round_.merged.raw_digest)))
            output.on_merged(round_)
            if node is not None:
                node.on_merged(round_, peer.best)


def _show_fit_stage(output: PlainTextRunOutput, model: Path) -> None:
    from swarmp2p.ml.boosting.model import Stage
    from swarmp2p.reporting.fit_stage import STAGE_NAMES, read_file_stage

    stage = read_file_stage(model)
    output.fit_stage = None if stage is None else STAGE_NAMES[stage]
    output.has_trained_model = stage is None or stage > Stage.LINEAR


async def report_best_models(output: PlainTextRunOutput, models: AsyncIterator["BestModel"]) -> None:
    """Report each new best model that is written to disk. A failure to write one is retried, and training continues."""
    while True:
        try:
            async for best in models:
                numbers = {} if best.training_round == best.round else {"training_round": best.training_round}
                output.emit("best", round=best.round, model=str(best.cid), path=str(best.path), **numbers)
            return
        except ContentUnavailable as error:  # The swarm has stopped, and the command can end without the model.
            _log.warning("Could not write the best model: %s", error)
            return
        except (QuotaExceeded, OSError) as error:
            _log.warning("Could not write the best model: %s (retrying)", error)
            await trio.sleep(BEST_MODEL_EXPORT_RETRY_DELAY)


def report_peer_started(emit: Callable[..., None], peer: "SwarmPeer", max_ipfs_peers: int | None) -> None:
    """Emit the `started` event and, if outside IPFS nodes may connect (`max_ipfs_peers`), the command that connects a Kubo
    node to this peer.
    """
    reached_at = " ".join(peer.multiaddrs) if max_ipfs_peers else None
    emit("started", address=peer.address, head=str(peer.head), reached_at=reached_at)
    if reached_at:
        emit("visitors", run=f"ipfs swarm peering add {reached_at}")
