"""Proposing and approving a change of the shared training script.

This implements `swarmp2p vote program`, and `swarmp2p accept` without a ticket.
"""

import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import trio

from swarmp2p import timeouts
from swarmp2p.common.file_names import INITIAL_MODEL_FILE, MANIFEST_FILE, TRAINING_SCRIPT_DIR
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.common.interrupts import run_with_safe_interrupts
from swarmp2p.common.member_names import names_file, read_names
from swarmp2p.control.chain.idempotency import open_verified_contract_client
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, TrainingScriptChangeProposal
from swarmp2p.control.terms.script_source_display import reject_deceptive_source_files
from swarmp2p.core.errors import ConfigError, ContentUnavailable, HomeLocked
from swarmp2p.core.messages import ProgramChange
from swarmp2p.peer.hosting.hosted_member import MemberSetup, open_member
from swarmp2p.peer.options import PeerOptions
from swarmp2p.programs.program_kinds import kind_of
from swarmp2p.programs.project_dir import COMPLIANCE_REVIEW_FILE, format_status_message_with_hints
from swarmp2p.project.diagnostics.program_checks import can_check_before_approval, require_runnable_script
from swarmp2p.project.member_background_tasks import (
    SCRIPT_CHANGE_POLL_INTERVAL,
    MemberNodeServices,
    describe_script_change_status,
)
from swarmp2p.project.program_versions import ScriptChangeSignatureTally, TrainingScriptStore, script_change_sort_key
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocument, ReviewDocumentHistory
from swarmp2p.project.reviews.document import SCRIPT_CHANGE_REVIEW_KIND, build_script_change_review
from swarmp2p.sandbox.dry_run import TrainingScriptRunner
from swarmp2p.tables.script_label import require_one_label

SCRIPT_PROPOSAL_ARRIVAL_TIMEOUT = 20.0
"""Seconds to wait for a change that other members know of to arrive. It is halved if a node is already running."""


@dataclass(frozen=True, slots=True)
class ScriptChangeVoteCommand:
    """One invocation of a command that proposes or approves a change of the training script.

    Attributes:
        runner: The project directory and the settings for running its training script.
        manifest: The manifest of the swarm.
        reviewer: The person or command line that approves the change.
        sign: Returns a change with this member's signature added.
    """

    runner: TrainingScriptRunner
    manifest: Manifest
    reviewer: ApprovalPrompter
    sign: Callable[[TrainingScriptChangeProposal], Awaitable[TrainingScriptChangeProposal]]

    @property
    def _programs(self) -> TrainingScriptStore:
        return TrainingScriptStore(self.runner.home)

    def propose(self, days: float) -> None:
        """Check and sign the contents of the project's `program/` directory as a proposed change that is valid for
        `days` days.

        Raises:
            SwarmError: If the script is unchanged or fails its checks, or the change cannot be signed.
        """
        self._run_with_peer(partial(self._propose, days))

    def accept(self) -> None:
        """Show the user each proposed training script change that awaits this member's signature, and sign the first
        one that the user approves.

        Raises:
            SwarmError: If changes are waiting and none is approved, a check fails, or a change's files have not
                arrived.
        """
        self._run_with_peer(self._accept)

    def _run_with_peer(self, work: Callable[[bool], Awaitable[TrainingScriptChangeProposal | None]]) -> None:
        """Run `work` while a peer exchanges proposed training script changes with the other members. `work` is told
        whether this member's node was already running.

        If it is not, this command acts as the peer until the change takes effect, because the script that needs fixing
        may be the reason why no node runs. It takes no part in training rounds, where it would count as a member that
        has finished.
        """
        try:
            Home.open(self.runner.home, create=False).close()
        except HomeLocked:
            trio.run(work, True)
            return
        with MemberNodeServices(self.runner, self.manifest, self.reviewer.say, None) as node:
            run_with_safe_interrupts(self._run_with_temporary_peer, node, work)

    async def _run_with_temporary_peer(
        self, node: MemberNodeServices, work: Callable[[bool], Awaitable[TrainingScriptChangeProposal | None]]
    ) -> None:
        options = node.peer_options({})
        approve = options.pop("approve", None)
        setup = MemberSetup(PeerOptions(**options), self.runner.folder / MANIFEST_FILE, is_errand=True, approve=approve)
        async with open_member(setup) as member, trio.open_nursery() as nursery:
            nursery.start_soon(member.follow_chain)
            change = await work(False)
            if change is not None:
                self.reviewer.say(
                    "Your node is not running, so this command will wait until enough members have signed the "
                    "change. Afterward, start the node with `swarmp2p run`."
                )
                while ballot_or_invitation_id(change) in (
                    state := self._programs.read_state()
                ).changes and state.running != ballot_or_invitation_id(change):
                    await trio.sleep(SCRIPT_CHANGE_POLL_INTERVAL / 4)
                await node.pass_on_changes()
            nursery.cancel_scope.cancel()

    async def _read_tally(self) -> ScriptChangeSignatureTally:
        async with open_verified_contract_client(self.manifest, Key.generate()) as (contract, _):
            config, domain = await contract.config(), await contract.domain()
            return ScriptChangeSignatureTally(self.manifest, config, domain, await contract.state(), contract.now())

    def _active_program(self) -> TrainingScriptBundle:
        digest = self._programs.active_digest(self.manifest)
        return self._programs.get(digest) or self._programs.load_active(self.runner.folder, self.manifest)

    async def _propose(self, days: float, has_node: bool) -> TrainingScriptChangeProposal | None:
        new, old = TrainingScriptBundle.read(self.runner.folder / TRAINING_SCRIPT_DIR), self._active_program()
        if new.digest == old.digest:
            raise ConfigError(
                f"There is no change to propose: {TRAINING_SCRIPT_DIR}/ is identical to the current training script.",
                f"Edit the files in {TRAINING_SCRIPT_DIR}/ first.",
            )
        reject_deceptive_source_files(new.files)
        require_one_label(new.files)
        self.reviewer.say(f"{', '.join(new.differences(old))}.")
        try:
            await self._check_program(new)
        except ConfigError as error:
            if not (hint := kind_of(old.files).change_hint):
                raise
            raise ConfigError(error.args[0], f"{error.hint} {hint}".strip()) from None
        tally, state = await self._read_tally(), self._programs.read_state()
        open_ = tally.open_changes(state)
        existing = next((change for change in open_ if change.body.files == new.digest), None)
        # A change that only one member has signed may have any number.
        counted = [
            change for change in open_ if ballot_or_invitation_id(change) in state.accepted or tally.is_agreed(change)
        ]
        number = max(script_change_sort_key(change)[0] for change in (state.active_change, *counted)) + 1
        body = ProgramChange(new.digest, number, int(tally.now + days * SECONDS_PER_DAY))
        return await self._sign(
            existing or TrainingScriptChangeProposal(self.manifest.chain_id, self.manifest.contract, body), new, tally
        )

    async def _accept(self, has_node: bool) -> TrainingScriptChangeProposal | None:
        deadline = trio.current_time() + timeouts.scale_for_latency(
            SCRIPT_PROPOSAL_ARRIVAL_TIMEOUT / 2 if has_node else SCRIPT_PROPOSAL_ARRIVAL_TIMEOUT
        )
        while True:
            tally, state = await self._read_tally(), self._programs.read_state()
            open_ = [(change, self._programs.get(change.body.files)) for change in tally.open_changes(state)]
            waiting = [
                (change, new)
                for change, new in open_
                if new is not None and ballot_or_invitation_id(change) not in state.accepted
            ]
            if waiting:
                break
            if trio.current_time() >= deadline:
                if any(new is None for _, new in open_):
                    raise ContentUnavailable(
                        "A training script change has been proposed, but its files have not been downloaded yet.",
                        "Run this command again in a minute.",
                    )
                history = ReviewDocumentHistory(self.runner.folder, self.runner.home, SCRIPT_CHANGE_REVIEW_KIND)
                if self.reviewer.code not in (None, history.approved_code):
                    raise ConfigError(
                        f"No pending training script change has the review code {self.reviewer.code}, which you "
                        f"passed with --yes. Nothing was signed.",
                        "The proposal may have expired or been withdrawn. Ask the proposal's author to propose it again.",
                    )
                self.reviewer.say("No training script change is waiting for your approval.")
                return next((change for change, _ in open_ if ballot_or_invitation_id(change) in state.accepted), None)
            await trio.sleep(SCRIPT_CHANGE_POLL_INTERVAL / 2)
        return await self._review_waiting_changes(waiting, tally)

    async def _review_waiting_changes(
        self,
        waiting: list[tuple[TrainingScriptChangeProposal, TrainingScriptBundle]],
        tally: ScriptChangeSignatureTally,
    ) -> TrainingScriptChangeProposal:
        """Show the user the pending training script changes one by one, and sign the first one that the user approves."""
        history = ReviewDocumentHistory(self.runner.folder, self.runner.home, SCRIPT_CHANGE_REVIEW_KIND)
        waiting = [candidate for candidate in waiting if self._has_approved_code(*candidate)] or waiting
        for change, new in waiting[:-1]:
            try:
                return await self._review_and_sign(change, new, tally, history)
            except ConfigError as error:  # Rejecting one change must not hide the others.
                self.reviewer.say(f"{error.args[0]} Showing the next pending training script change.\n")
        return await self._review_and_sign(*waiting[-1], tally, history)

    def _build_review(self, change: TrainingScriptChangeProposal, new: TrainingScriptBundle) -> ReviewDocument:
        return build_script_change_review(self.runner, self.manifest, change, new, self._active_program())

    def _has_approved_code(self, change: TrainingScriptChangeProposal, new: TrainingScriptBundle) -> bool:
        with suppress(ConfigError):
            return self.reviewer.code is not None and self._build_review(change, new).code == self.reviewer.code
        return False

    async def _review_and_sign(
        self,
        change: TrainingScriptChangeProposal,
        new: TrainingScriptBundle,
        tally: ScriptChangeSignatureTally,
        history: ReviewDocumentHistory,
    ) -> TrainingScriptChangeProposal:
        review, folder = self._build_review(change, new), self.runner.folder
        name = COMPLIANCE_REVIEW_FILE.replace(".md", f"-change-{change.body.number}.md")
        history.adopt_unrecorded(name, lambda text: str(new.cid) in text)
        path = os.path.relpath(history.present(review, name, self.reviewer))
        notice = describe_script_change_status(change, tally, False, read_names(names_file(folder / MANIFEST_FILE)))[0]
        self.reviewer.say(
            f"Proposed training script change (the added lines were written by the "
            f"proposer):\n{new.diff(self._active_program()):.20000}\n\n{notice} The full review is in "
            f"{path}.\nReview code: {review.code}"
        )
        if checks_first := can_check_before_approval(self.runner, new):
            await self._check_program(new)
        question = f"Approve review {review.code} and accept training script change {change.body.number}?"
        await trio.to_thread.run_sync(self.reviewer.ask, question, abandon_on_cancel=True)
        if not checks_first:
            await self._check_program(new)
        signed = await self._sign(change, new, tally)
        history.approve(review, name, final=True)
        return signed

    async def _check_program(self, program: TrainingScriptBundle) -> None:
        model = self.runner.folder / INITIAL_MODEL_FILE
        check = partial(
            require_runnable_script,
            self.runner,
            program,
            self.manifest,
            model if model.exists() else None,
            self.reviewer.say,
        )
        await trio.to_thread.run_sync(check, abandon_on_cancel=True)

    async def _sign(
        self, change: TrainingScriptChangeProposal, program: TrainingScriptBundle, tally: ScriptChangeSignatureTally
    ) -> TrainingScriptChangeProposal:
        signed = await self.sign(change)
        self._programs.keep(program)
        with self._programs.edit_state() as state:
            signed = state.add(signed)
            state.accepted.add(ballot_or_invitation_id(signed))
        names = read_names(names_file(self.runner.folder / MANIFEST_FILE))
        self.reviewer.say(format_status_message_with_hints(describe_script_change_status(signed, tally, True, names)))
        return signed
