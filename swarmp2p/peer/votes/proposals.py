"""Pending proposals (invitations and ballots) and their exchange between peers.

Each signature is a document that all members get, and a ballot with enough signatures is executed.
"""

import logging
import sqlite3
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from functools import lru_cache

import trio

from swarmp2p import timeouts
from swarmp2p.common.caches import evict_oldest
from swarmp2p.common.connection_limits import RateLimiter
from swarmp2p.common.identity import ECDSA_SIGNATURE_BYTES, keccak256, recover_vote_or_invite_signer
from swarmp2p.control.terms.ballot import MAX_PROPOSAL_LIFETIME_SECONDS, Ballot, validate_ballot_for_execution
from swarmp2p.control.terms.document_store import (
    BallotAndInvitationStore,
    BallotOrInvitation,
    ballot_or_invitation_id,
    describe_ballot_or_invitation,
    is_ballot_or_invitation_used,
)
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.core.chain_view import View
from swarmp2p.core.config import Config
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import BallotRefused, MessageRefused, SwarmError
from swarmp2p.core.messages import Invite, Vote
from swarmp2p.core.types import Address, Status, VoteKind
from swarmp2p.dataplane.network.messages import decode_invitation_or_vote, encode_invitation_or_vote
from swarmp2p.peer.context import Context
from swarmp2p.peer.documents import DocumentType, content_id

MAX_PROPOSALS_PER_MEMBER = 4
"""The maximum number of pending proposals from one member.

A further proposal replaces the member's oldest one. Members with more to decide exchange files instead.
"""
MAX_PENDING_PROPOSALS = 256
"""The maximum number of pending proposals from all other members together.

Proposals that this home's key has signed count toward neither this limit nor the limit per member.
"""
OBSOLETE_PROPOSAL_RETENTION = 60.0
"""Seconds for which a proposal is kept after the chain has made it obsolete, since a reorg may revive it."""
_MAX_EVICTED_PROPOSAL_IDS = 1024
_SIGNER_CACHE_SIZE = 1 << 14


@dataclass
class TrackedProposal:
    """A proposal (an invitation or a governance vote) that is collecting signatures, and the record of what this peer
    has done about it.
    """

    document: BallotOrInvitation
    obsolete_since: float | None = None
    event_emitted: bool = False
    ready_at: float | None = None
    """The time at which the proposal became executable, or at which the latest attempt to execute it failed."""
    checked_signatures: int = 0
    """The number of signatures when this founder's peer last considered signing the proposal automatically."""
    left_to_others: bool = False
    """Whether the proposal rolls back to a model that this peer lacks, so that another member must execute it.

    If no member had that model, the swarm could never resume training.
    """


class ProposalPool:
    """The pending proposals (invitations and governance votes that are collecting signatures) of one swarm, in order of
    arrival.

    Proposals are signed by the members' owner accounts, not by their node keys, so `me` and each `author` are owner
    addresses. `swarm_id` is the chain ID and the contract address.
    """

    def __init__(self, me: Address, swarm_id: tuple[int, Address], config: Config, domain: bytes) -> None:
        self.me, self._swarm_id, self._config = me, swarm_id, config
        self.tracked: dict[str, TrackedProposal] = {}
        self._evicted: dict[str, Address] = {}
        """The author of each proposal that was evicted for another one, so that proposals do not cycle forever."""
        self._recover_signer = lru_cache(_SIGNER_CACHE_SIZE)(
            lambda body, signature: recover_vote_or_invite_signer(signing_digest(body, domain, keccak256), signature)
        )

    def refresh(self, stored: Mapping[str, BallotOrInvitation]) -> None:
        """Replace the pool's contents with the `stored` proposals from disk, ignoring those of other swarms."""
        relevant = {
            id_: proposal
            for id_, proposal in stored.items()
            if (proposal.chain_id, proposal.contract) == self._swarm_id
        }
        self.tracked = {id_: entry for id_, entry in self.tracked.items() if id_ in relevant}
        for id_, proposal in relevant.items():
            self.tracked.setdefault(id_, TrackedProposal(proposal)).document = proposal

    def put(self, id_: str, proposal: BallotOrInvitation) -> None:
        """Add a proposal, or replace it with a version that has different signatures."""
        self.tracked.setdefault(id_, TrackedProposal(proposal)).document = proposal
        self._evicted.pop(id_, None)

    def remove(self, id_: str) -> None:
        """Remove a proposal if it is in the pool."""
        self.tracked.pop(id_, None)

    # Signers

    def signers(self, proposal: BallotOrInvitation) -> list[Address | None]:
        """Return the signer of each of a proposal's signatures, in order. Recovered signers are cached."""
        return [self._recover_signer(proposal.body, signature) for signature in proposal.signatures]

    def accepts_signature(self, author: Address, proposal: BallotOrInvitation) -> bool:
        """Return whether the single signature on `proposal` is by `author`, who has not sent a different one before.

        Repeating a known signature is allowed. The check is needed because a key holder can create any number of
        signatures for the same text.
        """
        entry, (signature,) = self.tracked.get(ballot_or_invitation_id(proposal)), proposal.signatures
        if entry is not None and signature not in entry.document.signatures and author in self.signers(entry.document):
            return False
        return self.signers(proposal) == [author]

    def founders_to_cosign(self, invitation: Invitation, view: View, now: float) -> set[Address]:
        """Return the other founders (the parties that created the swarm) who signed an invitation, if it still needs
        this founder's signature.

        The result is empty once this founder has signed `MAX_PROPOSALS_PER_MEMBER` open proposals. Proposals that it
        has signed count toward no other limit, so they need this one.
        """
        founders, signed = set(self._config.founders), set(self.signers(invitation))
        by_founders = {founder for founder in founders if founder in signed}
        if self.me not in founders - signed or len(by_founders) >= self._config.k_invite:
            return set()
        signed_by_me = [
            proposal for proposal in self.open_proposals(view, now).values() if self.me in self.signers(proposal)
        ]
        return by_founders if len(signed_by_me) < MAX_PROPOSALS_PER_MEMBER else set()

    # Open proposals

    def is_open(self, body: Invite | Vote, view: View, now: float) -> bool:
        """Return whether a proposed invitation or vote could be executed in the contract state `view` if it had enough
        signatures.
        """
        if body.deadline < now:
            return False
        if isinstance(body, Vote):
            return body.ballot == view.ballot
        member = view.owned_by(body.invitee)
        return body.purpose == self._config.purpose and (member is None or member.term == body.term)

    def may_propose(self, author: Address, body: Invite | Vote, view: View, now: float) -> bool:
        """Return whether the owner account `author` may propose the invitation or vote `body`, given the contract state
        `view`.
        """
        if not self.is_open(body, view, now) or body.deadline > now + MAX_PROPOSAL_LIFETIME_SECONDS:
            return False
        member = view.owned_by(author)
        is_voter = member is not None and bool(view.voters >> member.index & 1)
        return is_voter or (isinstance(body, Invite) and author in self._config.founders)

    def open_proposals(self, view: View, now: float) -> dict[str, BallotOrInvitation]:
        """Return the proposals that await signatures or execution, by ID."""
        return {
            id_: entry.document for id_, entry in self.tracked.items() if self.is_open(entry.document.body, view, now)
        }

    def expired_ids(self, view: View, now: float) -> list[str]:
        """Return the IDs of the proposals that are past their deadline or have been obsolete for a while.

        A ballot (a proposed vote) whose sequence number is ahead of the contract state `view` is kept, because the
        chain node may be lagging.
        """
        expired: list[str] = []
        for id_, entry in self.tracked.items():
            if not self._is_obsolete(entry.document, view):
                entry.obsolete_since = None
            elif entry.obsolete_since is None:
                entry.obsolete_since = now
            obsolete = entry.obsolete_since is not None and now >= entry.obsolete_since + OBSOLETE_PROPOSAL_RETENTION
            if obsolete or entry.document.body.deadline < now:
                expired.append(id_)
        return expired

    def _is_obsolete(self, proposal: BallotOrInvitation, view: View) -> bool:
        """Return whether the contract state `view` has made a proposal outdated, or none of its signers is a member any
        more.
        """
        member = None if isinstance(proposal, Ballot) else view.owned_by(proposal.invite.invitee)
        if is_ballot_or_invitation_used(proposal, view, 0 if member is None else member.term):
            return True
        signers = {signer for signer in self.signers(proposal) if signer is not None}
        if not signers or self.me in signers:
            return False
        owners = {member.owner for member in view.members if member.status.enrolled}
        return not signers & (owners if isinstance(proposal, Ballot) else owners.union(self._config.founders))

    # Capacity

    def evictions_for(self, id_: str, author: Address) -> list[str] | None:
        """Return the IDs of the proposals to evict for a new one from `author`, or None if it must be rejected.

        No author can crowd out the others. An author at its limit loses its own oldest proposal. If the pool is full,
        the author with the most proposals loses its oldest.
        """
        by_author = self._ids_by_author()
        author_ids = by_author.get(author, [])
        if len(author_ids) >= MAX_PROPOSALS_PER_MEMBER:
            return (
                None
                if self._evicted.get(id_) == author
                else author_ids[: len(author_ids) - MAX_PROPOSALS_PER_MEMBER + 1]
            )
        if sum(map(len, by_author.values())) < MAX_PENDING_PROPOSALS:
            return []
        largest = max(by_author.values(), key=len)
        return largest[:1] if len(largest) > len(author_ids) + 1 else None

    def evict(self, id_: str) -> None:
        """Remove a proposal to make space for another one, and remember its author."""
        self._evicted[id_] = next(filter(None, self.signers(self.tracked.pop(id_).document)), self.me)
        evict_oldest(self._evicted, _MAX_EVICTED_PROPOSAL_IDS)

    def _ids_by_author(self) -> dict[Address, list[str]]:
        """Return the IDs of the proposals that this member has not signed, grouped by first signer, oldest first."""
        by_author: dict[Address, list[str]] = {}
        for id_, entry in self.tracked.items():
            signers = [signer for signer in self.signers(entry.document) if signer is not None]
            if signers and self.me not in signers:
                by_author.setdefault(signers[0], []).append(id_)
        return by_author


PROPOSAL_DIRECTORY_POLL_INTERVAL = 1.0
"""Seconds between scans of the proposals directory, to which another process may add a proposal."""
SIGNATURE_RATE = 50.0
"""The signatures per second that are taken from one member, after a first `SIGNATURE_BURST`."""
SIGNATURE_BURST = 512

_RECOVERABLE_ERRORS = (SwarmError, OSError, sqlite3.Error)
"""Errors that stop neither training nor voting, such as a full disk, an unresponsive chain or unreadable files."""
_log = logging.getLogger(__name__)


class ProposalService(DocumentType):
    """A background task that exchanges members' signatures on invitations and ballots (proposed governance decisions),
    and executes the ballots that pass.
    """

    name = "proposals"
    max_bytes = 512

    def __init__(self, context: Context) -> None:
        self._ctx = context
        swarm_id = context.manifest.chain_id, context.manifest.contract
        self._document_store = BallotAndInvitationStore(context.site.home.papers)
        self._pool = ProposalPool(self._owner(context.store.me), swarm_id, context.config, context.domain)
        self._lock = trio.Lock()
        """A lock that is held while the directory and the in-memory pool may differ."""
        self._wakeup = trio.Event()
        self._last_warning = ""
        self._signatures: dict[str, bytes] = {}
        """The signatures that this member passes on, as documents by ID."""
        self._rate = RateLimiter(SIGNATURE_RATE, SIGNATURE_BURST)

    def _owner(self, account: Address) -> Address:
        member = self._ctx.view.member(account)
        return account if member is None else member.owner

    @property
    def pending(self) -> dict[str, BallotOrInvitation]:
        """The invitations and ballots (proposed governance decisions) that await signatures or execution, by ID."""
        return self._pool.open_proposals(self._ctx.view, self._ctx.clock())

    async def submit(self, proposal: BallotOrInvitation) -> BallotOrInvitation:
        """Store a proposal, pass it on, and return it with all known signatures."""
        async with self._lock:
            return await self._add(proposal)

    async def _add(self, proposal: BallotOrInvitation) -> BallotOrInvitation:
        combined = await trio.to_thread.run_sync(self._document_store.add, proposal)
        self._pool.put(ballot_or_invitation_id(combined), combined)
        self._list_signatures()
        self._wakeup.set()
        return combined

    # Signatures as documents

    def _list_signatures(self) -> None:
        """List the ECDSA signatures that other members would accept. Those of contract wallets are exchanged as files."""
        view, now = self._ctx.view, self._ctx.clock()
        documents = [
            encode_invitation_or_vote(proposal.body, signature)
            for proposal in self.pending.values()
            for signature, signer in zip(proposal.signatures, self._pool.signers(proposal), strict=True)
            if signer is not None
            and len(signature) == ECDSA_SIGNATURE_BYTES
            and self._pool.may_propose(signer, proposal.body, view, now)
        ]
        if documents != [*self._signatures.values()]:
            self._signatures = {content_id(data): data for data in documents}
            self._ctx.documents.wake()

    def ids(self) -> Collection[str]:
        return self._signatures.keys()

    async def read(self, id_: str) -> bytes:
        return self._signatures[id_]

    async def add(self, data: bytes, sender: Address) -> None:
        await self._rate.wait(sender)
        proposal = self._build_proposal(*decode_invitation_or_vote(data))
        (author,) = self._pool.signers(proposal)
        if author is None:
            raise MessageRefused("The signature on a proposal is invalid.")
        if not self._pool.may_propose(author, proposal.body, self._ctx.view, self._ctx.clock()):
            # The sender tries again for as long as its own view of the chain permits the proposal.
            raise SwarmError("The proposal is not open to its signer in this peer's view of the chain.")
        try:
            async with self._lock:
                await self._store_received(author, proposal)
        except _RECOVERABLE_ERRORS as error:
            self._warn_once(f"Could not store a proposal from {self._ctx.name_of(sender)}: {error}")
            raise

    async def _store_received(self, author: Address, proposal: BallotOrInvitation) -> None:
        id_ = ballot_or_invitation_id(proposal)
        if not self._pool.accepts_signature(author, proposal):
            return
        entry = self._pool.tracked.get(id_)
        if entry is not None and proposal.signatures[0] in entry.document.signatures:
            return
        evictions = self._pool.evictions_for(id_, author) if entry is None else []
        if evictions is None:
            _log.info("Ignored a proposal from member 0x%s because too many proposals are pending", author.hex())
            return
        for evicted_id in evictions:
            await trio.to_thread.run_sync(self._document_store.remove, evicted_id)
            self._pool.evict(evicted_id)
        await self._add(proposal)

    def _build_proposal(self, body: Invite | Vote, signature: bytes) -> BallotOrInvitation:
        chain_id, contract = self._ctx.manifest.chain_id, self._ctx.manifest.contract
        if isinstance(body, Vote):
            return Ballot(chain_id, contract, body, (signature,))
        return Invitation(chain_id, contract, body, (signature,))

    # Acting on proposals

    async def run(self) -> None:
        """Exchange and execute proposals until cancelled."""
        self._ctx.documents.register(self)
        while True:
            self._wakeup = trio.Event()
            try:
                async with self._lock:
                    await self._refresh()
            except _RECOVERABLE_ERRORS as error:
                self._warn_once(f"Could not read the pending proposals: {error}")
            for id_ in self.pending:
                try:
                    await self._advance_proposal(id_)
                except _RECOVERABLE_ERRORS as error:
                    self._warn_once(f"Could not process proposal {id_}: {error}")
            with trio.move_on_after(timeouts.scale_for_load(PROPOSAL_DIRECTORY_POLL_INTERVAL)):
                await self._wakeup.wait()

    def _warn_once(self, message: str) -> None:
        """Log a warning unless it equals the previous one, so that it does not repeat every second."""
        if message != self._last_warning:
            _log.warning("%s", message)
        self._last_warning = message

    async def _refresh(self) -> None:
        pool = self._pool
        store = self._document_store
        pool.refresh({} if store.is_unused() else await trio.to_thread.run_sync(store.documents))
        for id_ in pool.expired_ids(self._ctx.view, self._ctx.clock()):
            await trio.to_thread.run_sync(self._document_store.remove, id_)
            pool.remove(id_)
        self._list_signatures()

    async def _advance_proposal(self, id_: str) -> None:
        entry = self._pool.tracked.get(id_)
        if entry is None:  # The proposal was removed while another one was being executed.
            return
        if not entry.event_emitted:
            entry.event_emitted = True
            self._ctx.activity.wake()
            description = describe_ballot_or_invitation(entry.document, self._ctx.manifest.min_stake)
            self._ctx.emit("proposal", self._ctx.view.round, id=id_, proposal=description)
        if isinstance(entry.document, Ballot):
            await self._execute_ballot(id_, entry, entry.document)
        else:
            await self._auto_sign_invitation(id_, entry, entry.document)

    async def _auto_sign_invitation(self, id_: str, entry: TrackedProposal, invitation: Invitation) -> None:
        """Co-sign another founder's invitation if the local setting `sign_invitations` allows it."""
        ctx, invite = self._ctx, invitation.invite
        # An observer has no weight but still receives all models, so a setting of 0 admits no one.
        if ctx.site.key.address != self._pool.me or max(1, invite.max_weight) > ctx.settings.sign_invitations:
            return
        founders = self._pool.founders_to_cosign(invitation, ctx.view, ctx.clock())
        if (
            not founders
            or invite.stake < ctx.manifest.min_stake
            or entry.checked_signatures == len(invitation.signatures)
        ):
            return
        statuses = [(await ctx.contract.member(founder)).status for founder in founders]
        entry.checked_signatures = len(invitation.signatures)
        if all(status is Status.BARRED for status in statuses):  # An expelled founder cannot invite anyone.
            return
        await self.submit(invitation.signed(ctx.site.key, ctx.domain))
        _log.warning(
            "Automatically signed invitation %s from another founder, as allowed by the `sign_invitations` "
            "setting in swarm.toml: %s",
            id_,
            describe_ballot_or_invitation(invitation),
        )

    async def _execute_ballot(self, id_: str, entry: TrackedProposal, ballot: Ballot) -> None:
        """Execute on the chain a ballot (a proposed governance decision) that has enough signatures.

        The signer with the lowest address sends the transaction. The others follow at staggered times in case it does
        not.
        """
        ctx = self._ctx
        signature_signers = self._pool.signers(ballot)
        try:
            signatures = validate_ballot_for_execution(
                ballot, chain_id=ctx.manifest.chain_id, contract=ctx.manifest.contract, domain=ctx.domain,
                view=ctx.view, now=ctx.clock(), signers=signature_signers, min_votes=ctx.config.min_decision_signatures,
            )  # fmt: skip
        except BallotRefused:
            return
        if entry.ready_at is None:
            entry.ready_at = trio.current_time()
        signers = sorted({signer for signer in signature_signers if signer is not None})
        me = self._pool.me
        rank = signers.index(me) if me in signers else len(signers)
        if trio.current_time() < entry.ready_at + rank * (ctx.settings.slack + ctx.settings.stagger):
            return
        if ballot.vote.kind is VoteKind.ROLLBACK and not await self._can_roll_back(id_, entry, ballot.vote.arg):
            return
        ctx.report_step("execute", ctx.view.round)
        try:
            receipt = await ctx.contract.execute(ballot.vote, signatures)
        except _RECOVERABLE_ERRORS as error:
            _log.info("Could not execute the approved proposal %s: %s", id_, error)
            entry.ready_at = trio.current_time()
            return
        ctx.emit("executed", ctx.view.round, id=id_, gas=receipt.gas_used)
        ctx.contract.look()
        await ctx.wait_for_block(receipt.block_number)

    async def _can_roll_back(self, id_: str, entry: TrackedProposal, round_: int) -> bool:
        """Return whether this peer stores the models needed to roll training back to `round_`, as a vote proposes.
        Models that are missing now will not become available later.
        """
        stored = self._ctx.stored_models
        if not entry.left_to_others and (missing := await self._ctx.models.describe_missing_model(round_, stored)):
            entry.left_to_others = True
            _log.warning(
                "Proposal %s to roll back to round %d was approved, but this peer does not have %s. A member "
                "that still stores that model will execute the rollback. If no member has the model, propose a "
                "rollback to another round. The `keep_rounds` setting controls how long models are stored",
                id_,
                round_,
                missing,
            )
        return not entry.left_to_others
