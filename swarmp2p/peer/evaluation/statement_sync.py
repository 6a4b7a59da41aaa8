"""Peer-to-peer synchronization of signed evaluation statements (docs/reference/protocol.md, section 14).

A peer offers its statements to the connected members. In a swarm in which no member discloses results, the module that
parses statements is never imported.
"""

import logging
import math
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import trio

from swarmp2p import timeouts
from swarmp2p.common.caches import evict_oldest
from swarmp2p.common.home import shared_evaluations_folder
from swarmp2p.core.errors import MessageRefused, SwarmError
from swarmp2p.core.types import NO_ADDRESS, Address, Phase
from swarmp2p.dataplane.network.interface import PREFIX, Stream
from swarmp2p.dataplane.network.messages import MAX_SIGNED_EVALUATION_REPORT_BYTES
from swarmp2p.dataplane.network.streams import receive_until_eof, send_request_and_read_response, send_with_eof
from swarmp2p.peer.context import Context

if TYPE_CHECKING:
    from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore, Statement

_log = logging.getLogger(__name__)

EVALUATION_EXCHANGE_PROTOCOL_ID = f"{PREFIX}/statements"
"""The protocol ID for exchanging statements, with one stream per request.

A request is either `CID_ANNOUNCEMENT_MESSAGE_PREFIX` followed by CIDs, or `SIGNED_FILE_MESSAGE_PREFIX` followed by a
statement. An offer is answered with `REPLY_DISCLOSES_RESULTS` or `REPLY_WITHHOLDS_RESULTS` and the wanted CIDs. A push
is answered with `SIGNED_FILE_MESSAGE_PREFIX`.
"""
CID_ANNOUNCEMENT_MESSAGE_PREFIX, SIGNED_FILE_MESSAGE_PREFIX, REPLY_DISCLOSES_RESULTS, REPLY_WITHHOLDS_RESULTS = (
    b"?",
    b"!",
    b"tells",
    b"silent",
)
MAX_CID_LIST_BYTES = 1 << 20
"""The maximum size in bytes of the list of CIDs in an offer or its reply."""
EVALUATION_SYNC_POLL_INTERVAL, EVALUATION_SYNC_IDLE_POLL_INTERVAL = 0.25, 1.0
"""Seconds between checks for new statements and connections, when the peer has statements and when it has none."""
EVALUATION_FILE_SCAN_INTERVAL = 2.0
"""Seconds between scans for statements that a command has added. Writers in this process call `refresh` themselves."""
INITIAL_RETRY_DELAY, MAX_RETRY_DELAY = 1.0, 60.0
"""The initial and maximum seconds before an unresponsive member is asked again. A minimal client never responds."""
DEDUPLICATION_CACHE_SIZE = 1 << 14
"""The number of received statements that are remembered, so that discarded ones are not requested again."""


@dataclass
class _MemberSyncState:
    """The progress of exchanging signed evaluation files with one other member, kept while that member is connected."""

    offered: set[str] = field(default_factory=set)
    """The CIDs of the statements that have been offered to the member."""
    discloses: bool | None = None
    is_busy: bool = False
    retry_delay: float = 0.0
    """Seconds to wait after the last offer if it failed, or 0 if it succeeded."""
    retry_at: float = -math.inf


class EvaluationResultsExchange:
    """A background task that exchanges statements (signed files with evaluation results, requests for predictions, or
    answers to them) with the connected members.
    """

    def __init__(self, context: Context) -> None:
        self._ctx = context
        self._folder = shared_evaluations_folder(context.site.home.path, context.manifest.contract)
        self.statements: Sequence[Statement[Any]] = ()
        """The statements that were stored at the last `refresh`."""
        self.last_change_at = trio.current_time()
        """The trio time at which a new statement last appeared."""
        self.probes_members = not context.site.trains
        """Whether to ask members if they disclose results, even with nothing to offer.

        A swarm may stop before their first tables arrive.
        """
        self._member_states: dict[Address, _MemberSyncState] = {}
        self._serving: set[Address] = set()
        self._wakeup = trio.Event()
        self._seen: dict[str, None] = {}
        self._refresh_lock = trio.Lock()
        context.host.handle(EVALUATION_EXCHANGE_PROTOCOL_ID, self._serve)

    @cached_property
    def statement_store(self) -> "EvaluationStatementStore":
        """The store of signed evaluation files (statements) in the peer's data directory, which is opened on first use."""
        from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore

        return EvaluationStatementStore(self._ctx.site.home.path, self._ctx.manifest)

    async def run(self) -> None:
        """Announce new signed evaluation files (statements) to the connected members and send those that they lack,
        until cancelled.
        """
        next_scan = -math.inf
        async with trio.open_nursery() as nursery:
            while True:
                self._wakeup = trio.Event()
                if trio.current_time() >= next_scan and self._folder.exists():
                    next_scan = trio.current_time() + EVALUATION_FILE_SCAN_INTERVAL
                    await self.refresh()
                if self.statements or self.probes_members:
                    self._offer_all(nursery)
                with trio.move_on_after(
                    timeouts.scale_for_load(
                        EVALUATION_SYNC_POLL_INTERVAL if self.statements else EVALUATION_SYNC_IDLE_POLL_INTERVAL
                    )
                ):
                    await self._wakeup.wait()

    def wake(self) -> None:
        """Check for new signed evaluation files (statements) and new connections now instead of at the next poll."""
        self._wakeup.set()

    def retry_failed_offers(self) -> None:
        """Repeat each failed offer now, and count its member as unresponsive only if it fails again."""
        for state in self._member_states.values():
            state.retry_delay, state.retry_at = 0.0, -math.inf
        self.wake()

    def partners(self) -> frozenset[Address]:
        """Return the members with which statements are exchanged.

        In a sparse swarm, they spread from neighbor to neighbor during training. Encrypted predictions go straight to their
        readers, and the final results involve every member, because they must be complete.
        """
        ctx = self._ctx
        online = ctx.reachable_members()
        if ctx.view.phase is Phase.STOPPED:
            return online
        addressed = [item for item in self.statements if not item.is_for(NO_ADDRESS)]
        return ctx.host.connected() | {member for member in online if any(item.is_for(member) for item in addressed)}

    def _offer_all(self, nursery: trio.Nursery) -> None:
        connected, now = self.partners(), trio.current_time()
        self._member_states = {member: self._member_states.get(member) or _MemberSyncState() for member in connected}
        for member, state in self._member_states.items():
            if not state.is_busy and now >= state.retry_at and self._needs_offer(member):
                state.is_busy = True
                nursery.start_soon(self._offer, member, state)

    async def refresh(self) -> None:
        """Reload `statements`, the signed evaluation files that this peer holds, from disk."""
        async with self._refresh_lock:
            stored, known_cids = (
                await trio.to_thread.run_sync(self.statement_store.statements),
                {statement.cid for statement in self.statements},
            )
            new = [statement for statement in stored if statement.cid not in known_cids]
            self.statements = stored
        if new:
            self.last_change_at = trio.current_time()
            self.wake()

    def is_synced(self) -> bool:
        """Return whether all signed evaluation files (statements) have been announced to all connected members that
        accept such files.
        """
        failed = {member for member, state in self._member_states.items() if state.retry_delay}
        return not any(map(self._needs_offer, self.partners() - failed))

    def disclosing_members(self) -> set[Address]:
        """Return the connected members that may share their evaluation results, because they have not said that they
        withhold them.

        A stored table of a member's results does not settle this, because it may come from an earlier run of that
        member.
        """
        return {
            member
            for member in self.partners()
            if (self._member_states.get(member) or _MemberSyncState()).discloses is not False
        }

    def members_offered(self, cid: str) -> set[Address]:
        """Return the connected members that have received from this peer, or declined, the signed evaluation file
        (statement) with the content ID `cid`.
        """
        return {member for member, state in self._member_states.items() if cid in state.offered}

    def has_all_tables(self) -> bool:
        """Return whether each connected member has either sent its table of evaluation results, declined to disclose
        them, or failed to respond.
        """
        with_table = {statement.member for statement in self.statements if statement.says.kind == "table"}
        others = {
            member: self._member_states.get(member) or _MemberSyncState() for member in self.partners() - with_table
        }
        return not self.probes_members or all(
            state.retry_delay or state.discloses is False for state in others.values()
        )

    def _needs_offer(self, member: Address) -> bool:
        state = self._member_states.get(member) or _MemberSyncState()
        return bool(self._unoffered_cids(member, state)) or (self.probes_members and state.discloses is None)

    def _unoffered_cids(self, member: Address, state: _MemberSyncState) -> list[str]:
        new = (statement for statement in self.statements if statement.cid not in state.offered)
        return [statement.cid for statement in new if statement.member != member and statement.is_for(member)]

    async def _offer(self, member: Address, state: _MemberSyncState) -> None:
        ask, offered = (
            partial(send_request_and_read_response, self._ctx.host, member, EVALUATION_EXCHANGE_PROTOCOL_ID),
            self._unoffered_cids(member, state),
        )
        try:
            await self._ctx.request_session(member)
            reply, *wanted = (
                await ask(CID_ANNOUNCEMENT_MESSAGE_PREFIX + " ".join(offered).encode(), MAX_CID_LIST_BYTES)
            ).split()
            state.discloses = reply == REPLY_DISCLOSES_RESULTS
            for cid in offered:
                if cid.encode() in wanted:
                    with suppress(FileNotFoundError):  # A newer statement has replaced this one.
                        data = await trio.to_thread.run_sync(self.statement_store.path(cid).read_bytes)
                        if (
                            await ask(SIGNED_FILE_MESSAGE_PREFIX + data, len(SIGNED_FILE_MESSAGE_PREFIX))
                            != SIGNED_FILE_MESSAGE_PREFIX
                        ):
                            raise MessageRefused("The remote member did not accept a signed evaluation file.")
                state.offered.add(cid)
            state.offered &= {statement.cid for statement in self.statements}
            state.retry_delay = 0.0
        except Exception as error:  # Nothing that another member sends or does may stop this peer.
            _log.info("Could not send signed evaluation files to member 0x%s: %r", member.hex(), error)
            state.retry_delay = min(MAX_RETRY_DELAY, 2 * state.retry_delay or INITIAL_RETRY_DELAY)
            state.retry_at = trio.current_time() + timeouts.scale_for_latency(state.retry_delay)
        finally:
            state.is_busy = False

    async def _serve(self, stream: Stream, member: Address) -> None:
        if member in self._serving:
            raise MessageRefused("An exchange of evaluation files with this member is already in progress.")
        self._serving.add(member)
        try:
            request = await receive_until_eof(
                stream, len(SIGNED_FILE_MESSAGE_PREFIX) + MAX_SIGNED_EVALUATION_REPORT_BYTES
            )
            answer = (
                await self._receive_statement(request[1:])
                if request.startswith(SIGNED_FILE_MESSAGE_PREFIX)
                else self._answer_offer(request[1:MAX_CID_LIST_BYTES])
            )
        finally:
            self._serving.discard(member)
        await send_with_eof(stream, answer)

    def _answer_offer(self, offered: bytes) -> bytes:
        known_cids = {statement.cid for statement in self.statements} | self._seen.keys()
        wanted = (cid for cid in offered.split() if cid.decode("latin-1") not in known_cids)
        return b" ".join(
            [REPLY_DISCLOSES_RESULTS if self._ctx.site.disclosure.level else REPLY_WITHHOLDS_RESULTS, *wanted]
        )

    async def _receive_statement(self, data: bytes) -> bytes:
        from swarmp2p.peer.evaluation.signed_results import parse_and_verify_signed_statement

        ctx = self._ctx
        try:
            statement = await trio.to_thread.run_sync(parse_and_verify_signed_statement, data, ctx.manifest)
        except MessageRefused as refusal:
            # The statement may come from a newer release. The member's other statements are still wanted.
            _log.info("Rejected a signed evaluation file: %s", refusal)
            return SIGNED_FILE_MESSAGE_PREFIX
        if statement.is_for(ctx.store.me) and await self._was_ever_member(statement.member):
            try:
                await trio.to_thread.run_sync(self.statement_store.add, data, statement)
            except (SwarmError, OSError) as error:
                _log.warning(
                    "Could not store a signed evaluation file from %s: %s", ctx.name_of(statement.member), error
                )
                return b""
            await self.refresh()
            if statement.cid not in self._seen:
                self._report_statement(statement)
        self._seen[statement.cid] = None
        evict_oldest(self._seen, DEDUPLICATION_CACHE_SIZE)
        return SIGNED_FILE_MESSAGE_PREFIX

    def _report_statement(self, statement: "Statement[Any]") -> None:
        ctx, body, author = self._ctx, statement.says, f"0x{statement.member.hex()}"
        description = {
            "request": f"{author} requested per-sample predictions. Run `swarmp2p cases list` for details",
            "answer": f"{author} sent per-sample predictions. Run `swarmp2p cases read` to read them",
            "table": f"{author} published its final evaluation results. Run `swarmp2p sites` to see them"
            if getattr(body, "final", None)
            else "",
        }[body.kind]
        ctx.emit("statement", ctx.view.round, member=author, cid=statement.cid, words=description)
        if ctx.site.trains and body.kind != "table":
            _log.warning("%s", description)

    async def _was_ever_member(self, account: Address) -> bool:
        """Return whether an account is or was a member. A former member's results remain valid."""
        ctx = self._ctx
        return ctx.view.member(account) is not None or (await ctx.contract.member(account)).term > 0
