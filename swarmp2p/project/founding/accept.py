"""The partner's side of `swarmp2p accept TICKET`: download the proposal, review it, check it, approve it, and join.

Nothing from the inviter is trusted. This site signs only what matches the review that a person here has approved.
"""

import hashlib
import json
import os
from collections.abc import Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.file_names import (
    ACCEPTED_MEMBERSHIP_OFFER_FILE,
    DRAFT_MANIFEST_FILE,
    INITIAL_MODEL_FILE,
    MANIFEST_FILE,
    PEER_HOME_DIR,
    TRAINING_SCRIPT_DIR,
)
from swarmp2p.common.files import is_os_generated_file, write_file_readable_by_others
from swarmp2p.common.home import KEY_FILE, Home, generate_and_save_member_key, use_peer_home_dir
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.retries import Backoff, keep_trying
from swarmp2p.common.state_files import read_saved_command_state, save_command_state
from swarmp2p.control.admin.founding import join, store_initial_model_and_terms_file
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.failover import ChainOverloaded
from swarmp2p.control.chain.idempotency import CommandAlreadyDoneError, IdempotentCommandInvocation
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.document_store import ballot_or_invitation_id
from swarmp2p.control.terms.founder_agreement import agree
from swarmp2p.control.terms.invitation import Invitation, require_enough_inviter_signatures
from swarmp2p.control.terms.manifest import SECONDS_PER_DAY, Manifest
from swarmp2p.control.terms.manifest_file import parse_manifest, render
from swarmp2p.control.terms.program_bundle import TrainingScriptChangeProposal
from swarmp2p.control.terms.rpc_override import resolve_rpc_endpoints
from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.control.terms.summary import review as describe_terms
from swarmp2p.core.errors import ChainUnreachable, ConfigError, InvitationRefused, PeerUnreachable
from swarmp2p.core.types import Address
from swarmp2p.dataplane.dialing.relay_list import read_relays
from swarmp2p.dataplane.relay.rpc_proxy import MEMBERS_ONLY_ERROR_TEXT
from swarmp2p.peer.hosting.invitation_ticket import InvitationTicket, address_set_fingerprint
from swarmp2p.peer.hosting.invitation_ticket_client import TicketClient
from swarmp2p.peer.hosting.node_settings import DEFAULT_TEST_RESULT_SHARING_LEVEL, INVITATION_FILE, NodeSettings
from swarmp2p.peer.hosting.offered_terms import CONTACT_INVITER_HINT
from swarmp2p.peer.hosting.ticket_messages import FILE_DOWNLOAD_ROUTE, MembershipOffer
from swarmp2p.peer.status.event_log import record_command, record_event
from swarmp2p.peer.status.known_messages import find_known_phrases
from swarmp2p.programs.project_dir import (
    COMPLIANCE_REVIEW_FILE,
    DATA_DIR,
    DashboardStatusMessageWriter,
    ProjectDir,
    StatusMessageWithHints,
    command_terminated_message,
    format_status_message_with_hints,
)
from swarmp2p.project.diagnostics.program_checks import can_check_before_approval, require_runnable_script
from swarmp2p.project.fits.next_fit import describe_changed_terms
from swarmp2p.project.founding.partner_ticket_server import SWARM_PURPOSE_FILE_STEM, find_swarm_purpose_file
from swarmp2p.project.founding.proposal_download import MembershipProposalDownloader, VerifiedMembershipProposal
from swarmp2p.project.program_versions import ScriptChangeSignatureTally, TrainingScriptStore
from swarmp2p.project.reviews.approval import (
    ApprovalPrompter,
    ReviewDocument,
    ReviewDocumentChangedError,
    ReviewDocumentHistory,
)
from swarmp2p.project.reviews.document import MEMBERSHIP_REVIEW_KIND, build_membership_review
from swarmp2p.project.reviews.network import NetworkSettings, proxied_chain_access_warning
from swarmp2p.project.reviews.party_contacts import MEMBER_CONTACTS_FILE
from swarmp2p.project.reviews.privacy import describe_test_result_sharing
from swarmp2p.project.reviews.training_data import read_answer
from swarmp2p.sandbox.dry_run import TrainingScriptRunner

INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL = 0.5, 4.0
"""The initial and the longest delay in seconds between requests while this site waits for other members."""


def read_stored_invitation_ticket(folder: Path) -> InvitationTicket | None:
    """Return the invitation ticket with which this project directory was downloaded, or None if there is none."""
    text = read_saved_command_state(folder / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE).get("ticket")
    return None if text is None else InvitationTicket.read(text)


def has_joined_swarm(folder: Path) -> bool:
    """Return whether `swarmp2p accept` has finished joining the swarm in this project directory."""
    return bool(read_saved_command_state(folder / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE).get("joined"))


def prepare_project_dir(ticket: InvitationTicket, requested: Path | None) -> ProjectDir:
    """Create or reuse the project directory for the swarm that an invitation ticket names, and store a private key and
    the ticket in it.

    Args:
        ticket: The invitation ticket that this site received.
        requested: The directory that the user chose. With None, the current directory is used if it already belongs to
            this swarm, and otherwise the one that the ticket names.

    Raises:
        ConfigError: If the directory is used for something else, or a new directory is needed and the ticket has
            expired.
    """

    def matches_ticket(path: Path) -> bool:
        stored = read_stored_invitation_ticket(path)
        return stored is not None and (stored.inviter, stored.folder) == (ticket.inviter, ticket.folder)

    path = ticket.choose_folder(requested, matches_ticket)
    state_file = path / PEER_HOME_DIR / ACCEPTED_MEMBERSHIP_OFFER_FILE
    if not matches_ticket(path):
        reserved_patterns = (
            TRAINING_SCRIPT_DIR,
            MANIFEST_FILE,
            DRAFT_MANIFEST_FILE,
            COMPLIANCE_REVIEW_FILE,
            INITIAL_MODEL_FILE,
            MEMBER_CONTACTS_FILE,
            SWARM_PURPOSE_FILE_STEM,
            f"{SWARM_PURPOSE_FILE_STEM}.*",
        )
        if state_file.exists() or any(any(path.glob(pattern)) for pattern in reserved_patterns):
            raise ConfigError(
                f"The folder {path} already contains files of another swarm or project.",
                "Choose a different folder with --folder.",
            )
        if requested is None and not _is_unused_project_dir(path):
            raise ConfigError(
                f"The invitation ticket names the project folder {path}, which already exists and is not empty. "
                f"The inviter's training script would be able to read any files already in that folder's "
                f"{DATA_DIR}/ directory.",
                f"Choose a new folder with --folder, or pass `--folder {path}` to use the existing folder anyway.",
            )
    save_command_state(
        state_file, read_saved_command_state(state_file) | {"ticket": str(ticket)}
    )  # Written first, so that an interrupted command finds its directory again.
    (path / DATA_DIR).mkdir(exist_ok=True)
    if not (path / PEER_HOME_DIR / KEY_FILE).exists():
        generate_and_save_member_key(path / PEER_HOME_DIR)
    return ProjectDir(path.resolve())


def _is_unused_project_dir(path: Path) -> bool:
    """Return whether a path is missing, or holds only empty directories and what an interrupted `review_and_join_swarm`
    leaves.
    """
    if path.is_symlink() or not path.is_dir():
        return not os.path.lexists(path) or (
            path.parent.name == PEER_HOME_DIR and path.name == f"{ACCEPTED_MEMBERSHIP_OFFER_FILE}.tmp"
        )
    return all(is_os_generated_file(entry.name) or _is_unused_project_dir(entry) for entry in path.iterdir())


def review_and_join_swarm(
    runner: TrainingScriptRunner,
    ticket: InvitationTicket,
    rpc: tuple[str, ...],
    reviewer: ApprovalPrompter,
    *,
    listen: tuple[str, ...] = (),
    announce: tuple[str, ...] = (),
    share_results: str | None = None,
    share_local_model: bool | None = None,
) -> Manifest:
    """Download the swarm settings and training script to which an invitation ticket leads, ask the user to approve
    them, and join the swarm.

    The user approves a summary document (the review). The settings `rpc`, `listen`, `announce`, `share_results` and
    `share_local_model` are stored for later calls.

    Args:
        runner: The project directory and the settings for running its training script.
        ticket: The invitation ticket that this site received.
        rpc: The RPC URLs of this site's own blockchain nodes.
        reviewer: The person or command line that approves the review.
        listen: The addresses on which the node will listen.
        announce: The addresses that the node will give to other members.
        share_results: The test results that the site shares, as for `--share-results`. With `None`, the stored choice
            is kept.
        share_local_model: Whether other members may test the site's own model. With `None`, the stored choice is kept.

    Returns:
        The agreed settings of the swarm that this site has joined.

    Raises:
        ReviewChanged: If what the inviter proposes differs from what was reviewed.
        SwarmError: If a check fails, or the review is not approved.
    """
    with Home.open(runner.home) as home, record_command(home.path), use_peer_home_dir(home.path):
        ticket.store_routes(home.path)
        settings = NodeSettings.load(home.path)
        is_new = not settings.default_port and not (runner.folder / COMPLIANCE_REVIEW_FILE).exists()
        settings = settings.with_addresses(listen, announce).with_sharing(
            DEFAULT_TEST_RESULT_SHARING_LEVEL if is_new else None, None
        )
        settings = replace(settings, rpc=[*(rpc or settings.rpc)]).with_default_port()
        settings.listen_addresses(str(home.key.peer_id))  # An invalid address is refused before it is stored.
        settings.save(home.path)
        settings = settings.with_sharing(
            share_results, share_local_model
        )  # This is stored once the terms are known to allow it.
        notices = DashboardStatusMessageWriter(home.path, "accept", ticket.folder)
        try:
            terms: Manifest = trio.run(_SwarmJoinSession(runner, home, ticket, settings, reviewer, notices).run)
        except BaseException:
            notices.end(command_terminated_message("accept"))
            raise
        notices.end(
            (
                "You have joined the swarm, and the other members are waiting for you to start training.",
                "Run `swarmp2p run`.",
            )
        )
        save_command_state(
            home.path / ACCEPTED_MEMBERSHIP_OFFER_FILE,
            read_saved_command_state(home.path / ACCEPTED_MEMBERSHIP_OFFER_FILE) | {"joined": True},
        )
        return terms


def decline_invitation_ticket(folder: ProjectDir, ticket: InvitationTicket) -> None:
    """Tell the member that sent an invitation ticket that this site will not join the swarm, and withdraw any approval
    that this site gave.

    Raises:
        PeerUnreachable: If the sender cannot be reached.
    """

    async def send(home: Home) -> None:
        async with AsyncExitStack() as stack:
            await TicketClient(ticket, home.key, stack).step(declined=True)

    with Home.open(folder / PEER_HOME_DIR) as home:
        state = read_saved_command_state(home.path / ACCEPTED_MEMBERSHIP_OFFER_FILE)
        save_command_state(
            home.path / ACCEPTED_MEMBERSHIP_OFFER_FILE,
            {name: value for name, value in state.items() if name != "shown"},
        )
        trio.run(send, home)


class _SignaturesMissing(Exception):
    """This site has signed everything, and waits for others. The arguments are a message and its hints."""


class _SwarmJoinSession:
    """One run of `swarmp2p accept`, from downloading the inviter's proposed swarm settings and training script to
    enrolling in the swarm's contract.
    """

    def __init__(
        self,
        runner: TrainingScriptRunner,
        home: Home,
        ticket: InvitationTicket,
        settings: NodeSettings,
        reviewer: ApprovalPrompter,
        notices: DashboardStatusMessageWriter,
    ) -> None:
        self._runner, self._folder, self._home, self._key = runner, runner.folder, home, home.key
        self._ticket, self._rpc, self._reviewer, self._notices = ticket, (*settings.rpc,), reviewer, notices
        self._network = NetworkSettings(settings, str(home.key.peer_id), ticket.multiaddrs, read_relays(home.path))
        self._reader = MembershipProposalDownloader(
            runner.folder, home.path, ticket, home.key.address, self._rpc, self._read_piece
        )
        self._state_file = home.path / ACCEPTED_MEMBERSHIP_OFFER_FILE

    async def run(self) -> Manifest:
        """Obtain a signed invitation unless a valid one is stored, join the swarm, and return the swarm's agreed
        settings.
        """
        invitation_file = self._home.path / INVITATION_FILE
        if invitation_file.exists():  # The invitation is already here, so only the chain is needed.
            terms = parse_manifest((self._folder / MANIFEST_FILE).read_text(encoding="utf-8"))
            nodes = self._ticket.multiaddrs if self._network.settings.genesis else terms.rpc
            try:
                return await self._join(
                    replace(terms, rpc=(*dict.fromkeys([*self._rpc, *nodes]),)), Invitation.load(invitation_file)
                )
            except InvitationRefused as refusal:
                self._reviewer.say(f"{refusal.args[0]} Requesting a new invitation from the inviter.")
                invitation_file.unlink()
        async with AsyncExitStack() as stack:
            self._inviter = TicketClient(self._ticket, self._key, stack)
            terms, invitation = await self._obtain_invitation(await self._get_approved_proposal())
        return await self._join(terms, invitation)

    async def _join(self, terms: Manifest, invitation: Invitation) -> Manifest:
        terms = replace(terms, rpc=resolve_rpc_endpoints(terms.rpc))
        command = IdempotentCommandInvocation(
            self._home.path, f"enrol 0x{terms.contract.hex()} {ballot_or_invitation_id(invitation)}", "enrol"
        )

        async def enroll() -> None:
            async with RpcClient.of(terms, key=self._key, invitation=invitation) as rpc:
                if (
                    await SwarmContract(rpc, terms.contract, self._key.secret).member(self._key.address)
                ).status.enrolled:
                    return
            with suppress(CommandAlreadyDoneError):
                await join(terms, self._key, invitation, command=command)

        await self._retry_until_reachable(enroll)
        return terms

    async def _retry_until_reachable[ResultT](self, step: Callable[[], Awaitable[ResultT]]) -> ResultT:
        """Run `step`, and retry for as long as the inviter or the chain is unreachable, or signatures are missing.

        The first retries are silent, because the inviter's port closes briefly once the inviter has joined.
        """
        backoff = Backoff(INITIAL_POLL_INTERVAL, MAX_POLL_INTERVAL, factor=1.1)
        silent_until = trio.current_time() + MAX_POLL_INTERVAL

        def explain(error: Exception) -> None:
            nonlocal silent_until
            if isinstance(error, _SignaturesMissing):
                notice: StatusMessageWithHints = error.args
                silent_until = trio.current_time() + 2 * MAX_POLL_INTERVAL  # That includes the next delay.
            elif isinstance(error, ChainOverloaded):
                notice = error.args[0], "The node seems to be overloaded. Leave this command running."
            elif trio.current_time() < silent_until:
                backoff.reset()
                return
            else:
                notice = _unreachable_message(error, self._ticket)
            if self._notices.show(notice):
                record_event(self._home.path, "joining", details=find_known_phrases(*notice))
                self._reviewer.say(format_status_message_with_hints(notice))
                backoff.reset()

        return await keep_trying(
            step, (PeerUnreachable, ChainUnreachable, ChainOverloaded, _SignaturesMissing), backoff, explain
        )

    async def _read_piece(self, name: str, offset: int) -> bytes:
        return await self._retry_until_reachable(lambda: self._inviter.ask(FILE_DOWNLOAD_ROUTE, file=name, at=offset))

    # Review and approval

    async def _get_approved_proposal(self) -> VerifiedMembershipProposal:
        """Return the swarm settings and training script that the inviter proposes, once this site's operator has
        approved them, now or in an earlier call.
        """
        reviewer, history = self._reviewer, ReviewDocumentHistory(self._folder, self._home.path, MEMBERSHIP_REVIEW_KIND)
        reviewer.say(f"Contacting the inviter at {self._ticket.endpoints_text} …")
        proposal = await self._reader.read(await self._retry_until_reachable(self._inviter.step))
        self._adopt_settings(proposal)
        self._notices.about |= {"name": proposal.terms.name, "purpose": proposal.terms.purpose}
        if self._is_approved(proposal) and reviewer.code in (None, history.approved_code):
            return proposal.install(self._folder, self._home.path)
        review, path = self._present_review(proposal, history)
        if (
            path == self._folder / COMPLIANCE_REVIEW_FILE
        ):  # The folder shows this review, so it gets the files that the review describes.
            proposal = proposal.install(self._folder, self._home.path)
        self._print_summary(proposal, review, path)
        self._present_changes_since_earlier_fit(proposal, review, path)
        terms, model = proposal.terms, proposal.files[INITIAL_MODEL_FILE]

        def check() -> None:
            if reviewer.ask_about_table is not None:
                reviewer.ask_about_table()
            require_runnable_script(self._runner, proposal.program, terms, model, reviewer.say)

        def ask() -> None:
            reviewer.ask(f"Approve review {review.code} and join the swarm {terms.name!r} as {proposal.offer.you}?")

        self._notices.end(
            (
                f"Before joining the swarm, you need to check your data, then read and approve {COMPLIANCE_REVIEW_FILE}.",
                "Answer the prompt of `swarmp2p accept` in the terminal.",
            )
        )
        for step in (check, ask) if can_check_before_approval(self._runner, proposal.program) else (ask, check):
            step()  # Blocking is fine: nothing else runs meanwhile, and Ctrl-C interrupts it.
        history.approve(review, COMPLIANCE_REVIEW_FILE)
        save_command_state(
            self._state_file, read_saved_command_state(self._state_file) | {"shown": self._approval_digest(proposal)}
        )
        reviewer.say(f"Approved review {review.code}.")
        return proposal.install(self._folder, self._home.path)

    def _adopt_settings(self, proposal: VerifiedMembershipProposal) -> None:
        """Store this site's settings for a proposal, which its review describes."""
        settings = self._network.settings.with_genesis(proposal.offer.genesis or "")
        settings.sharing(proposal.terms)
        settings.save(self._home.path)
        self._network = replace(self._network, settings=settings)

    def _pending_founders(self, proposal: VerifiedMembershipProposal) -> set[int]:
        """Return the indices of the swarm's founders whose keys were not known yet when the summary for this site's
        approval (the review) was written.
        """
        state = read_saved_command_state(self._state_file)
        # An approval from a release without review codes covered none of the other founders' keys.
        return {*state.get("pending_founders", proposal.other_founders() if "shown" in state else ())}

    def _approval_digest(self, proposal: VerifiedMembershipProposal) -> str:
        """Hash the proposed swarm settings, files and invitation limits that this site approves for signing.

        Unlike the summary shown to the operator (the review), the hash stays the same when the contract is deployed.
        """
        offer, terms = proposal.offer, proposal.terms
        names = [proposal.names.get(founder) for founder in terms.founders]
        other_facts = json.dumps([names, offer.days, offer.max_weight, offer.files, terms.rpc, terms.bootstrap])
        other_facts += offer.genesis or ""
        canonical_terms = proposal.terms_with_placeholders(self._pending_founders(proposal)).canonical()
        return hashlib.sha256(canonical_terms + other_facts.encode()).hexdigest()

    def _is_approved(self, proposal: VerifiedMembershipProposal) -> bool:
        return bool(read_saved_command_state(self._state_file).get("shown") == self._approval_digest(proposal))

    def _present_review(
        self, proposal: VerifiedMembershipProposal, history: ReviewDocumentHistory
    ) -> tuple[ReviewDocument, Path]:
        """Write the summary of the proposed swarm that the operator has to approve (the review), and return it with its
        path.

        Raises:
            ReviewChanged: If it differs from the review that this site saw before.
        """
        pending, offer = self._pending_founders(proposal) | proposal.pending_founders(), proposal.offer
        review = build_membership_review(self._runner, proposal.membership(pending), self._network)
        save_command_state(
            self._state_file, read_saved_command_state(self._state_file) | {"pending_founders": sorted(pending)}
        )

        def is_current(text: str) -> bool:
            # A release without review codes kept the reviewed files in the folder, and only these facts in its review.
            facts = (
                f"who would be a member for {offer.days:g} days, and count with at most {offer.max_weight:,} samples",
                "It is confined." if self._runner.sandboxed else "**It is not confined**",
                str(proposal.program.cid),
            )
            return text == review.text or (all(fact in text for fact in facts) and proposal.is_installed(self._folder))

        history.adopt_unrecorded(COMPLIANCE_REVIEW_FILE, is_current)
        return review, history.present(review, COMPLIANCE_REVIEW_FILE, self._reviewer)

    def _print_summary(self, proposal: VerifiedMembershipProposal, review: ReviewDocument, path: Path) -> None:
        lines = [
            "The inviter proposes the following swarm settings. The names and the purpose come from the inviter "
            "and are not verified.",
            *describe_terms(proposal.terms, proposal.names),
            *filter(
                None, [_VALIDATOR_NOTE if proposal.offer.genesis else proxied_chain_access_warning(proposal.terms.rpc)]
            ),
            describe_test_result_sharing(self._network.settings.sharing(proposal.terms)),
            f"\nVerify this key fingerprint with the inviter by phone: "
            f"{address_set_fingerprint(self._ticket.address, self._key.address)}",
            f"Read {os.path.relpath(path)} before you approve. It describes the data that leaves your "
            f"organization and contains the training script.",
            f"Review code: {review.code}\n",
        ]
        self._reviewer.say("\n".join(lines))

    def _present_changes_since_earlier_fit(
        self, proposal: VerifiedMembershipProposal, review: ReviewDocument, path: Path
    ) -> None:
        """Print the terms that differ from the previous fit's. Only a person or the review's code can approve them."""
        if not (changes := describe_changed_terms(self._folder, proposal.terms, proposal.names)):
            return
        self._reviewer.say(f"{changes}\n")
        if self._reviewer.unattended and self._reviewer.code is None:
            raise ReviewDocumentChangedError(
                "--yes alone approves only the same terms as in the earlier fit. Nothing was signed.",
                f"Read the changes above and {os.path.relpath(path)}. To approve them, run this command again with "
                f"`--yes {review.code}`, or without --yes to be prompted.",
            )

    # Signing

    async def _obtain_invitation(self, proposal: VerifiedMembershipProposal) -> tuple[Manifest, Invitation]:
        """Exchange signatures with the inviting member until this site's invitation to the approved swarm has enough
        signatures to join with.
        """
        request: dict[str, Any] = {"yes": True, "invitations": []}
        if answer := read_answer(self._folder, proposal.program, proposal.terms):
            request["table_answer"] = answer

        async def step() -> tuple[Manifest, Invitation]:
            nonlocal proposal
            sent = None
            while sent != request:  # A new signature goes out at once.
                sent = dict(request)
                proposal = await self._reader.read(await self._inviter.step(**request), proposal)
                self._require_still_approved(proposal)
                if proposal.terms.founded:
                    own_invitation, request["invitations"] = await self._sign_invitations(proposal)
                    if own_invitation is not None:
                        return proposal.terms, own_invitation
                elif not proposal.pending_founders():
                    request["agreement"] = [str(proposal.terms.cid), agree(proposal.terms, self._key).signature.hex()]
            raise _SignaturesMissing(*_missing_signatures_message(proposal))

        return await self._retry_until_reachable(step)

    def _require_still_approved(self, proposal: VerifiedMembershipProposal) -> None:
        if not self._is_approved(proposal):
            self._adopt_settings(proposal)
            _, path = self._present_review(
                proposal, ReviewDocumentHistory(self._folder, self._home.path, MEMBERSHIP_REVIEW_KIND)
            )
            raise ReviewDocumentChangedError(
                "The swarm settings or the training script have changed since you reviewed them.",
                f"Read the updated review in {os.path.relpath(path)}, then run this command again.",
            )

    async def _sign_invitations(self, proposal: VerifiedMembershipProposal) -> tuple[Invitation | None, list[str]]:
        """Verify the membership invitations that the inviter sent, and sign them if this site is one of the swarm's
        founders.

        Returns:
            This site's own invitation and the invitations that it has just signed, as JSON. The own invitation is None
            until the inviter has all of this site's signatures and enough members have signed it.
        """
        offer, terms = proposal.offer, proposal.terms
        key, invitations = self._key, [*map(Invitation.from_json, offer.invitations)]
        own_invitation = next(
            (invitation for invitation in invitations if invitation.invite.invitee == key.address), None
        )
        is_founder = key.address in terms.founders
        if own_invitation is None:
            raise ConfigError(
                f"The inviter sent no invitation for your account 0x{key.address.hex()}. Either you were not "
                f"invited, or your earlier membership has ended.",
                CONTACT_INVITER_HINT,
            )
        try:
            async with RpcClient.of(
                replace(terms, rpc=resolve_rpc_endpoints(terms.rpc)), key=key, invitation=own_invitation
            ) as rpc:
                contract = SwarmContract(rpc, terms.contract, key.secret)
                config = await verify_deployed_swarm_contracts(rpc, terms, contract)
                tally = ScriptChangeSignatureTally(
                    terms, config, await contract.domain(), await contract.state(), rpc.now()
                )
        except ChainUnreachable as error:
            if is_founder or MEMBERS_ONLY_ERROR_TEXT not in str(error):
                raise
            return None, []  # Only the inviter's port answers before enough members have signed.
        for invitation in invitations:
            _require_invitation_has_approved_terms(invitation, offer, terms, tally.now, (key.address, *terms.founders))
        unsigned = [
            invitation
            for invitation in invitations
            if is_founder and key.address not in invitation.signers(tally.domain)
        ]
        if unsigned:
            return None, [invitation.signed(key, tally.domain).to_json() for invitation in unsigned]
        try:
            require_enough_inviter_signatures(own_invitation, tally.domain, config, tally.view, tally.now)
        except InvitationRefused:
            return None, []
        await trio.to_thread.run_sync(self._finalize_project_dir, proposal, tally, own_invitation)
        return own_invitation, []

    def _finalize_project_dir(
        self, proposal: VerifiedMembershipProposal, tally: ScriptChangeSignatureTally, invitation: Invitation
    ) -> None:
        """Write the files that this site needs in its project directory to run as a member of the swarm.

        The signed invitation is saved last, so its presence means that everything else is there.
        """
        offer, terms = proposal.offer, tally.manifest
        if offer.change is not None:
            change = TrainingScriptChangeProposal.from_json(offer.change)
            if not tally.is_agreed(change):
                raise ConfigError(
                    "The inviter sent a modified training script that too few members have approved.",
                    CONTACT_INVITER_HINT,
                )
            with TrainingScriptStore(self._home.path).edit_state() as state:
                state.running = ballot_or_invitation_id(state.add(change.signed(self._key, tally.domain)))
        with_document = replace(terms, purpose_file=find_swarm_purpose_file(self._home.path))
        store_initial_model_and_terms_file(self._home, with_document, terms.digest, self._folder / INITIAL_MODEL_FILE)
        if offer.genesis:  # From now on, this site believes only its own node.
            bootstrap = (*dict.fromkeys([*self._ticket.multiaddrs, *terms.bootstrap]),)
            terms = replace(
                terms, rpc=(f"http://{self._network.settings.local_chain_address}",), bootstrap=bootstrap[:16]
            )
        write_file_readable_by_others(self._folder / MANIFEST_FILE, render(terms))
        (self._folder / DRAFT_MANIFEST_FILE).unlink(missing_ok=True)
        with_names(names_file(self._folder / MANIFEST_FILE), {f"0x{k.hex()}": v for k, v in proposal.names.items()})
        invitation.save(self._home.path / INVITATION_FILE)


def _require_invitation_has_approved_terms(
    invitation: Invitation, offer: MembershipOffer, terms: Manifest, now: float, invitees: tuple[Address, ...]
) -> None:
    """Raise `ConfigError` unless a membership invitation matches the swarm settings, aggregation weight limit and
    validity period that this site's operator approved.
    """
    invite = invitation.invite
    actual = invitation.chain_id, invitation.contract, invite.purpose, invite.term, invite.stake, invite.max_weight
    expected = terms.chain_id, terms.contract, terms.purpose_digest, 0, terms.min_stake, offer.max_weight
    if (
        actual != expected
        or invite.invitee not in invitees
        or invite.expires > now + (offer.days + 1) * SECONDS_PER_DAY
    ):
        raise ConfigError(
            f"The invitation for 0x{invite.invitee.hex()} does not match the swarm settings that you reviewed.",
            CONTACT_INVITER_HINT,
        )


_VALIDATOR_NOTE = "Every member, including this site, runs a node of the swarm's blockchain."
_KEEP_COMMAND_RUNNING_HINT = "Leave this command running. If it is interrupted, run it again to resume."


def _missing_signatures_message(proposal: VerifiedMembershipProposal) -> StatusMessageWithHints:
    if not proposal.terms.founded:
        names = [name for name in proposal.offer.waits_for if name != proposal.offer.you]
        awaited = f"{join_with_and(names)} to approve its settings" if names else "its smart contract to be deployed"
        return f"You have approved the new swarm. Waiting for {awaited}.", _KEEP_COMMAND_RUNNING_HINT
    if proposal.own_address in proposal.terms.founders:
        return (
            "The swarm has been created. Waiting for the other founders to sign the invitations.",
            _KEEP_COMMAND_RUNNING_HINT,
        )
    return (
        "You have approved the swarm settings. Waiting for existing members to sign your invitation.",
        f"Existing members can find the invitation for 0x{proposal.own_address.hex()} with `swarmp2p vote list`, and sign it "
        f"with `swarmp2p vote sign ID`.",
        _KEEP_COMMAND_RUNNING_HINT,
    )


def _unreachable_message(error: Exception, ticket: InvitationTicket) -> StatusMessageWithHints:
    inviter_hint = "Check that `swarmp2p open` or `swarmp2p run` is running on the inviter's machine."
    if isinstance(error, PeerUnreachable) and error.hint:
        return error.args[0], inviter_hint, error.hint
    where = ticket.endpoints_text
    network_hint = (
        f"Check that the relay is running, and that your firewall allows outgoing connections to {where}."
        if ticket.relays
        else f"Check that the inviter's firewall allows incoming connections to {where}, and that yours allows outgoing "
        "connections."
    )
    return (
        error.args[0],
        inviter_hint,
        network_hint,
        "If you are behind a proxy, set the HTTPS_PROXY environment variable.",
    )
