"""The services that run alongside the peer of a member with a project directory.

They are the training script and its changes, the ticket server that offers it, and the notices for the dashboard.
"""

import logging
import os
from collections.abc import AsyncIterator, Callable, Iterable, Mapping
from contextlib import ExitStack, asynccontextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any

import trio
from multiformats import CID

from swarmp2p import timeouts
from swarmp2p.common.default_outputs import ForeignFileAction, install_output, staging_path
from swarmp2p.common.file_names import BEST_MODEL_FILE, INITIAL_MODEL_FILE, MANIFEST_FILE
from swarmp2p.common.files import link_or_copy
from swarmp2p.common.home import CONTENT_STORE_FOLDER, INVITATIONS_AND_BALLOTS_FOLDER, Home
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.common.state_files import read_saved_command_state
from swarmp2p.control.terms.document_store import BallotAndInvitationStore, ballot_or_invitation_id
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, TrainingScriptChangeProposal
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.dialing.relay_list import read_relays
from swarmp2p.peer import Round, SwarmPeer
from swarmp2p.peer.extension import Swarm, Work
from swarmp2p.peer.files.roster_file import read_earlier_training
from swarmp2p.peer.hosting.home_description import describe_home
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.ticket_server import TicketServer
from swarmp2p.peer.options import round_to_two_significant_digits as round_to_two_significant_digits
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities
from swarmp2p.programs.project_dir import (
    BASELINE_METRICS_FILE,
    BASELINE_MODEL_FILE,
    DashboardStatusMessageWriter,
    StatusMessageWithHints,
    command_terminated_message,
    format_status_message_with_hints,
)
from swarmp2p.programs.statistics_program import final_model_path
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.project.continuation import approve_continuation
from swarmp2p.project.diagnostics.disk_space import check_disk_space
from swarmp2p.project.fits.decisions import Decisions, NodeOperator
from swarmp2p.project.fits.progress import FitProgress, describe_next_fit
from swarmp2p.project.founding.partner_ticket_server import PartnerTicketServer, find_first_model
from swarmp2p.project.member_name_sync import MemberNames
from swarmp2p.project.program_versions import ScriptChanges, ScriptChangeSignatureTally, TrainingScriptStore
from swarmp2p.project.reviews.document import warn_of_unapproved_ports_and_paths
from swarmp2p.project.reviews.network import NetworkSettings
from swarmp2p.project.reviews.program_kinds import kind_in, kind_of
from swarmp2p.project.round_gate import RoundGate
from swarmp2p.project.script_change_log import TrainingScriptChangeLog
from swarmp2p.project.table_changes import warn_if_table_changed
from swarmp2p.reporting.fitted_model import FittedModel
from swarmp2p.reporting.local_metrics import read_local_metrics, save_local_metrics
from swarmp2p.sandbox.dry_run import SCRATCH_DIR, TrainingScriptRunner
from swarmp2p.sandbox.proxy_learner import ScriptStarter, TrainingScriptProxyLearner
from swarmp2p.sandbox.script_info import read_swarm_progress

_log = logging.getLogger(__name__)

SCRIPT_CHANGE_POLL_INTERVAL = 2.0
"""Seconds between checks of the stored script changes, to which a command may add. A check causes no traffic."""
_FIRST_MODEL_RETRY_DELAY = 10.0
_UNSANDBOXED_SCRIPT_WARNING = (
    "The training script is running without a sandbox, so it can read your private key and files and access the network.",
    "Install bubblewrap, then run `swarmp2p run` without `--no-sandbox`.",
)


@asynccontextmanager
async def _hold_work(_: Work) -> AsyncIterator[None]:
    await trio.sleep_forever()
    yield


class MemberNodeServices:
    """The training script and supporting services of a member with a project directory.

    Use it as a context manager around the member's peer, of which it is an extension.

    Args:
        runner: The project directory and the settings for running its training script.
        manifest: The manifest of the swarm.
        report: Prints a message for the user.
        on_script_output: Receives each line that the script prints. With None, no script is run and the node only
            follows changes of the script.
    """

    _swarm: Swarm
    _changes: ScriptChanges

    def __init__(
        self,
        runner: TrainingScriptRunner,
        manifest: Manifest,
        report: Callable[[str], None],
        on_script_output: Callable[[str], None] | None,
    ) -> None:
        self._runner, self._folder, self._home, self._manifest = runner, runner.folder, runner.home, manifest
        self._report, self._on_script_output = report, on_script_output
        self._programs = TrainingScriptStore(runner.home)
        self._notices = DashboardStatusMessageWriter(runner.home, "run", manifest.name, manifest.purpose)
        self._stack = ExitStack()
        self._learner: TrainingScriptProxyLearner | None = None
        self._change_log, self._documents = (
            TrainingScriptChangeLog(runner.home),
            BallotAndInvitationStore(runner.home / INVITATIONS_AND_BALLOTS_FOLDER),
        )
        self._metrics: dict[str, float] = {}
        self._aucs: dict[str, float | None] = {}
        self._switching_to = self._peer_id = ""
        self._reported_notices: set[StatusMessageWithHints] = set()
        self._final_notices: list[StatusMessageWithHints] = []
        self._invitees: set[Address] = set()
        self._description = describe_home(runner.home, runner.folder / MANIFEST_FILE)
        self.study_run = StudyRunSettings.load(runner.folder.path)
        """The settings of the run if the project directory belongs to a study, whose sites and script are fixed."""
        self._moved = trio.Event()

    def __enter__(self) -> "MemberNodeServices":
        with ExitStack() as stack:
            if self._on_script_output is not None:
                self._prepare_startup()
                stack.callback(lambda: self._notices.end(*(self._final_notices or [command_terminated_message("run")])))
                program, ledger = self._programs.load_active(self._folder, self._manifest), self._runner.ledger_name
                warn_if_table_changed(self._folder, self._home, program, has_trained=bool(self._metrics))
                start, timeout = self._make_starter(program), self._runner.timeout
                self._learner = TrainingScriptProxyLearner(
                    start,
                    self._home / SCRATCH_DIR,
                    self._manifest,
                    ledger=ledger,
                    share=self._runner.privacy_share(self._manifest),
                    timeout=timeout,
                    store=self._home / CONTENT_STORE_FOLDER,
                )
                stack.callback(self._learner.close)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def _prepare_startup(self) -> None:
        """Load the stored metrics, and log the warnings of `swarmp2p check` that starting the node would not reveal."""
        # Fail before starting the script if another node uses this home.
        with Home.open(self._home, create=False) as home:
            self._peer_id = str(home.key.peer_id)
        self._metrics = read_local_metrics(self._home)
        if (disk_finding := check_disk_space(self._manifest, self._home)).mends:
            _log.warning("Low disk space: %s. %s", disk_finding.said, *disk_finding.mends)
        if not self._runner.sandboxed:
            _log.warning("%s", " ".join(_UNSANDBOXED_SCRIPT_WARNING))

    def _make_starter(self, program: TrainingScriptBundle) -> ScriptStarter:
        return self._runner.starter(
            program,
            self._programs.path(program.digest),
            self._manifest,
            report=self._report,
            is_member=True,
            say=self._on_script_output,
            site=kind_of(program).site_identity(self._runner, self._manifest),
        )

    def peer_options(self, overrides: Mapping[str, Any]) -> dict[str, Any]:
        """Return the arguments for `SwarmPeer.open`, combining the stored settings with `overrides` from the command
        line.
        """
        learner, baseline_model = self._learner, self._folder / BASELINE_MODEL_FILE
        weight = learner and learner.weight
        script_options: dict[str, Any] = {
            name: value
            for name, value in {
                "weight": weight,
                "local_model": learner and baseline_model.is_file() and baseline_model,
            }.items()
            if value
        }
        if self.study_run is None:
            script_options["approve"] = partial(approve_continuation, self._folder, self._home)
        other_overrides = {
            name: value for name, value in overrides.items() if name not in ("share_results", "share_local_model")
        }
        addresses = overrides.get("listen", ()), overrides.get("announce", ())
        if learner is not None:
            settings = self._update_sharing(overrides.get("share_results"), overrides.get("share_local_model"))
            script_options |= {"share_results": settings.tell, "share_local_model": settings.lend}
            network = NetworkSettings(
                settings.with_addresses(*addresses),
                self._peer_id,
                relays=read_relays(self._home),
                mdns=bool(overrides.get("mdns")) or self._manifest.settings.mdns,
            )
            if self.study_run is None:  # The site has approved the study as a whole.
                warn_of_unapproved_ports_and_paths(
                    self._runner, self._programs.load_active(self._folder, self._manifest), network
                )
        return {**script_options, **other_overrides, "home": self._home, "learner": learner, "extensions": [self]}

    def _update_sharing(self, share_results: str | None, share_local_model: bool | None) -> NodeSettings:
        """Store and report what this site shares with other members, and return the node's settings."""
        previous = NodeSettings.load(self._home)
        settings = previous.with_sharing(share_results, share_local_model)
        sharing = settings.sharing(self._manifest)
        if settings != previous:
            settings.save(self._home)
        if notice := kind_in(self._folder.path).sharing_notice(sharing):
            self._report(notice)
        return settings

    def start(self, swarm: Swarm) -> None:
        """Connect the training script to the peer and start the node's services, as an `Extension`."""
        if swarm.terms.contract != self._manifest.contract:
            swarm.guard_work(_hold_work)
            self._moved.set()
            return
        self._swarm = swarm
        swarm.models.restore_initial_from(find_first_model(self._folder, self._home))
        if self._learner is not None:
            self._learner.get_progress = lambda: read_swarm_progress(swarm)
        if self.study_run is None:
            self._offer_operator(swarm)
            self._start_services(swarm)
        elif self.study_run.round_log:
            swarm.check_steps(RoundGate(swarm, self.study_run).on_step)
            swarm.models.require_record()

    def attach(self, peer: SwarmPeer, nursery: trio.Nursery) -> None:
        """Let the training script export models. Call this as soon as the peer is open."""
        if self._learner is not None:
            self._learner.export = lambda which, path: peer.export_held(path, which)

        async def end_after_move() -> None:
            await self._moved.wait()
            nursery.cancel_scope.cancel()

        nursery.start_soon(end_after_move)

    @property
    def has_moved(self) -> bool:
        """Whether the peer has followed the founder to another contract, for which the script has to start again."""
        return self._moved.is_set()

    async def _store_first_model(self, swarm: Swarm) -> None:
        """Keep a later contract's initial model for the holders of this site's tickets. Training does not need the file."""
        model = self._home / INITIAL_MODEL_FILE
        is_later = read_earlier_training(self._home, swarm.terms).initial is not None
        while is_later and not model.exists():
            with suppress(SwarmError, OSError):
                await swarm.models.fetch(swarm.terms.genesis)
                await trio.to_thread.run_sync(link_or_copy, swarm.models.path(swarm.terms.genesis), model)
                return
            await trio.sleep(_FIRST_MODEL_RETRY_DELAY)

    def _offer_operator(self, swarm: Swarm) -> None:
        """Let the script of a table's fit ask this site's operator."""
        if self._learner is not None and self._learner.manages_rounds:
            self._learner.operator = operator = NodeOperator(
                Decisions(self._home, self._manifest.contract),
                lambda: {*self._manifest.founders, *(member.owner for member in swarm.view.members)},
                lambda: swarm.view.phase is Phase.STOPPED,
                self._report,
            )
            self._stack.callback(operator.close)

    def _start_services(self, swarm: Swarm) -> None:
        """Answer the tickets of invited sites, and exchange script changes and names with the other members."""
        ticket_server = PartnerTicketServer(self._folder, self._home, swarm.key, self._manifest, self._report)
        ticket_server.set_founded(self._manifest, swarm.contract, lambda: swarm.now)
        if swarm.relay is not None:
            ticket_server.attach(swarm.relay)
        self._changes = ScriptChanges(swarm, self._programs)
        MemberNames(swarm, names_file(self._folder / MANIFEST_FILE), lambda: self._invitees)
        swarm.start_soon(self._watch_changes, swarm, ticket_server)
        swarm.start_soon(self._store_first_model, swarm)

    async def pass_on_changes(self) -> None:
        """Wait until every connected member that responds has this site's script changes."""
        if len(self._swarm.view.members) > 1:
            with trio.move_on_after(timeouts.adapt(timeouts.DIAL)):
                await self._swarm.documents.caught_up(self._changes).wait()
        await self._changes.refresh()
        self._swarm.documents.retry_now(self._changes)
        while not self._swarm.documents.is_synced(self._changes):
            await trio.sleep(SCRIPT_CHANGE_POLL_INTERVAL / 4)

    def on_merged(self, round_: Round, best: CID) -> None:
        """Record this member's metric and notify the training script after the peer has loaded a merged model."""
        self._final_notices = []
        if round_.metric is not None:
            metrics = self._metrics | {str(round_.merged): round_.metric}
            self._metrics = save_local_metrics(self._home, metrics, str(best))
            self._aucs = {model: self._aucs.get(model) for model in self._metrics}
            self._aucs[str(round_.merged)] = round_.metrics.get("AUC")
        if self._learner is not None:
            self._learner.queue_round(round_)

    def _summarize_metrics(self, peer: SwarmPeer) -> str:
        saved = str(peer.best if self._manifest.default_model == "best" else peer.head)
        model, whose = (saved, "its") if saved in self._metrics else (str(peer.head), "the last model's")
        if model not in self._metrics:
            return ""
        name, auc = self._manifest.metric.name, self._aucs.get(model)
        baseline = read_saved_command_state(self._home / BASELINE_METRICS_FILE).get("metrics", {}).get(name)
        # A loss chooses the best classifier, but tells a reader little.
        lead = f"AUC is {auc:.3g} and its " if name == "loss" and auc is not None else ""
        comparison = "" if baseline is None else f", compared with {baseline:.3g} when training on your data alone"
        return f" On your test data, {whose} {lead}{name} is {self._metrics[model]:.3g}{comparison}."

    async def on_stopped(self, peer: SwarmPeer) -> bool:
        """Export and report the best model after the swarm has stopped, and let the training script finish.

        A member that hosts the embedded chain or a validator then keeps running until the members
        reopen the swarm for more training.

        Returns:
            Whether the swarm was reopened, so that there are more rounds to take part in.
        """
        outcome = await self._save_model(peer)
        if self._learner is not None:
            await trio.to_thread.run_sync(self._learner.notify_swarm_stopped, peer.result, abandon_on_cancel=True)
            await trio.to_thread.run_sync(self._learner.stop_script)
        self._report(outcome)
        if self._description.hosts_chain:
            hosted = "the swarm's blockchain"
        elif self._description.settings.validator_port:
            hosted = "a node of the swarm's blockchain"
        else:
            return False
        self._report(f"This machine hosts {hosted}, which stays available to the other members until you press Ctrl-C.")
        while self._swarm.view.phase is Phase.STOPPED:
            await self._swarm.wait_for_change()
        return True

    async def _save_model(self, peer: SwarmPeer) -> str:
        """Export the best model unless it is an untrained fit, and return the message for the user."""
        kind = kind_in(self._folder.path)
        capabilities = LearnerCapabilities(self._learner)
        path = final_model_path(self._folder.path, self._home)
        exported = self._home / SCRATCH_DIR / BEST_MODEL_FILE
        # A study needs the file of every run, and lists its failures itself.
        if self.study_run is None and capabilities.manages_rounds:
            await peer.export(exported)
            fitted = FittedModel.read(exported)
            exported.unlink()
            if fitted.is_untrained:
                view = self._swarm.view
                cause = FitProgress.read(
                    self._folder.path, self._home, self._manifest, view, self._read_names()
                ).problem
                problem = f"No model was saved, because {fitted.failures[0]}."
                self._final_notices = [(problem, *(cause or [describe_next_fit(self._folder.path)]))]
                return format_status_message_with_hints(self._final_notices[0])
        with staging_path(path) as staged:
            await peer.export(staged)
            # The folder of a study's run holds no files of the user, but those of earlier attempts.
            action: ForeignFileAction = "move aside" if self.study_run is None else "replace"
            await trio.to_thread.run_sync(install_output, staged, path, self._home, action)
        selects_own_model = capabilities.shares_statistics
        label = self._manifest.default_model if peer.result.is_best_judged or selects_own_model else "latest"
        self._final_notices = [(kind.describe_saved_model(str(path), label),)]
        return kind.describe_saved_model(os.path.relpath(path), label) + kind.describe_results(
            self._summarize_metrics(peer)
        )

    def _read_names(self) -> Mapping[Address, str]:
        with suppress(SwarmError):
            return read_names(names_file(self._folder / MANIFEST_FILE))
        return {}

    # Training script changes

    async def _watch_changes(self, swarm: Swarm, ticket_server: TicketServer) -> None:
        last_error = ""
        while True:
            try:
                await trio.to_thread.run_sync(
                    self._process_changes,
                    ScriptChangeSignatureTally.of(swarm),
                    swarm,
                    ticket_server,
                    abandon_on_cancel=True,
                )
            except (SwarmError, OSError) as error:
                if str(error) != last_error:
                    _log.warning("Could not process pending training script changes: %s", error)
                last_error = str(error)
            await trio.sleep(SCRIPT_CHANGE_POLL_INTERVAL)

    def _process_changes(self, tally: ScriptChangeSignatureTally, swarm: Swarm, ticket_server: TicketServer) -> None:
        """Act on proposed training script changes, and switch to one that the members have voted for and this site has
        approved.

        This also marks the invitation tickets of members that have joined, and updates the change log and the messages
        to the user.
        """
        ticket_server.mark_joined(member.owner for member in tally.view.members)
        open_, accepted = self._programs.merge_changes(tally, []), self._programs.read_state().accepted
        documents = self._documents.documents().values()
        self._invitees = {item.invite.invitee for item in documents if isinstance(item, Invitation)}
        for change in filter(None, [self._programs.read_state().active_change, *filter(tally.is_agreed, open_)]):
            self._change_log.record(change, tally)
        downloaded = [item for item in open_ if self._programs.path(item.body.files).exists()]
        names = self._read_names()
        notices = [
            describe_script_change_status(item, tally, ballot_or_invitation_id(item) in accepted, names)
            for item in downloaded
        ]
        if self._learner is not None and self._learner.manages_rounds and tally.view.phase is not Phase.STOPPED:
            progress = FitProgress.read(self._folder.path, self._home, self._manifest, tally.view, names)
            notices += filter(None, [progress.problem])
        for notice in {*notices} - self._reported_notices if self._on_script_output is not None else ():
            self._report(format_status_message_with_hints(notice))
        self._reported_notices = {*notices}
        if self._on_script_output is not None:
            self._notices.show(
                *self._final_notices, *notices, *([] if self._runner.sandboxed else [_UNSANDBOXED_SCRIPT_WARNING])
            )
        if open_ and tally.is_agreed(open_[0]) and ballot_or_invitation_id(open_[0]) != self._switching_to:
            if self._learner is not None:
                self._learner.schedule_script_change(None)  # Cancel a pending switch that this change supersedes.
            if ballot_or_invitation_id(open_[0]) in accepted:
                self._switch_program(open_[0], tally, swarm)

    def _switch_program(
        self, change: TrainingScriptChangeProposal, tally: ScriptChangeSignatureTally, swarm: Swarm
    ) -> None:
        program = self._programs.get(change.body.files)
        if program is None:
            return

        def on_switched() -> None:
            self._change_log.record(change, replace(tally, view=swarm.view), is_used=True)
            self._programs.switch_to(self._folder, self._manifest, change)
            self._report(f"Switched to the new training script (change {change.body.number}).")

        if self._learner is None:
            on_switched()
        else:
            self._learner.schedule_script_change((self._make_starter(program), on_switched))
        self._switching_to = ballot_or_invitation_id(change)


def describe_script_change_status(
    change: TrainingScriptChangeProposal,
    tally: ScriptChangeSignatureTally,
    accepted: bool,
    names: Mapping[Address, str],
) -> StatusMessageWithHints:
    """Describe the status of a training script change. `accepted` says whether this member has approved it."""

    def format_members(members: Iterable[Address]) -> str:
        return join_with_and(
            sorted(names.get(member, f"0x{member.hex()[:4]}…{member.hex()[-4:]}") for member in members)
        )

    title, signers = f"Training script change {change.body.number}", tally.signatures(change).keys()
    hint = "Run `swarmp2p accept` in the project folder to review and approve the change."
    if tally.is_agreed(change):
        if accepted:
            return (f"{title} has been approved. This node will switch to the new script after the next aggregation.",)
        return (
            f"{title} has been approved by the swarm, but this node uses the previous script until you approve it too.",
            hint,
        )
    count = f"signed by {format_members(signers)}; {tally.required_votes} signatures required"
    if accepted:
        return (
            f"{title} is waiting for approval from {format_members(tally.voters() - signers)} ({count}).",
            "Ask them to run `swarmp2p accept` in their project folders to review and approve the change.",
        )
    return f"{title} is waiting for your approval ({count}).", hint
