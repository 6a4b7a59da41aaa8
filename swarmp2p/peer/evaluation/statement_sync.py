"""Signed evaluation statements as a type of documents (docs/reference/protocol.md, section 14).

In a swarm in which no member discloses results, the module that parses statements is never imported.
"""

import logging
from collections.abc import Collection, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

import trio

from swarmp2p.common.caches import evict_oldest
from swarmp2p.common.home import shared_evaluations_folder
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.types import NO_ADDRESS, Address, Phase
from swarmp2p.dataplane.network.messages import MAX_SIGNED_EVALUATION_REPORT_BYTES
from swarmp2p.peer.extension import DocumentType, Swarm

if TYPE_CHECKING:
    from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore, Statement

_log = logging.getLogger(__name__)

DISCLOSES_RESULTS = "tells"
WITHHOLDS_RESULTS = "silent"
EVALUATION_SYNC_POLL_INTERVAL = 0.25
"""Seconds between checks whether an evaluation can go on. A check causes no traffic."""
DEDUPLICATION_CACHE_SIZE = 1 << 14
"""The number of received statements that are remembered, so that discarded ones are not requested again."""


class EvaluationResultsExchange(DocumentType):
    """The statements of one swarm: signed files with evaluation results, requests for predictions, or answers to them.

    Args:
        swarm: The peer's swarm.
        discloses: Whether this member shares results of its own.

    Attributes:
        statements: The statements that were stored at the last `refresh`.
        last_change_at: The trio time at which a new statement last appeared.
        probes_members: Whether to find out if the members disclose results, even with nothing to offer. A swarm may stop
            before their first tables arrive.
    """

    name = "statements"
    max_bytes = MAX_SIGNED_EVALUATION_REPORT_BYTES

    def __init__(self, swarm: Swarm, *, discloses: bool) -> None:
        self.label = DISCLOSES_RESULTS if discloses else WITHHOLDS_RESULTS
        self.statements: Sequence[Statement[Any]] = ()
        self.last_change_at = trio.current_time()
        self.probes_members = not swarm.models.trains
        self._swarm = swarm
        self._folder = shared_evaluations_folder(swarm.home, swarm.terms.contract)
        self._by_cid: dict[str, Statement[Any]] = {}
        self._seen: dict[str, bool] = {}
        """For each statement that has arrived, whether it is meant for all members."""
        self._refresh_lock = trio.Lock()
        swarm.documents.register(self)

    @cached_property
    def statement_store(self) -> "EvaluationStatementStore":
        """The home's directory of statements, which is opened on first use."""
        from swarmp2p.peer.evaluation.signed_results import EvaluationStatementStore

        return EvaluationStatementStore(self._swarm.home, self._swarm.terms)

    # What the members have

    def partners(self) -> frozenset[Address]:
        """Return the members with which statements are exchanged."""
        return self._swarm.documents.partners(self)

    def disclosing_members(self) -> set[Address]:
        """Return the partners that have not said that they withhold their results.

        A stored table does not settle this, because it may come from an earlier run of that member.
        """
        label_of = self._swarm.documents.label_of
        return {member for member in self.partners() if label_of(self, member) != WITHHOLDS_RESULTS}

    def has_all_tables(self) -> bool:
        """Return whether each partner has either sent its table of results, withholds them, or has failed to respond."""
        with_table = {statement.member for statement in self.statements if statement.says.kind == "table"}
        awaited = self.disclosing_members() - with_table
        return not self.probes_members or all(self._swarm.documents.is_unresponsive(self, each) for each in awaited)

    # Statements as documents

    def ids(self) -> Collection[str]:
        return self._by_cid.keys()

    def is_for(self, id_: str, member: Address) -> bool:
        return self._by_cid[id_].is_for(member)

    def wants(self, id_: str) -> bool:
        return not self._seen.get(id_)  # Declining a private one would reveal that this member has had it.

    def distant_recipients(self) -> Collection[Address]:
        """Encrypted predictions go straight to their readers, and the final results must be complete at every member."""
        if self._swarm.view.phase is Phase.STOPPED and (self.statements or self.probes_members):
            return self._swarm.online()
        addressed = [item for item in self.statements if not item.is_for(NO_ADDRESS)]
        online = self._swarm.online() if addressed else ()
        return [member for member in online if any(item.is_for(member) for item in addressed)]

    async def refresh(self) -> None:
        if not self._folder.exists():
            return
        async with self._refresh_lock:
            self.statements = await trio.to_thread.run_sync(self.statement_store.statements)
            known = self._by_cid
            self._by_cid = {statement.cid: statement for statement in self.statements}
        if self._by_cid.keys() - known.keys():
            self.last_change_at = trio.current_time()
            self._swarm.documents.wake()

    async def read(self, id_: str) -> bytes:
        try:
            return await trio.to_thread.run_sync(self.statement_store.path(id_).read_bytes)
        except FileNotFoundError:  # A newer statement has replaced this one.
            raise KeyError(id_) from None

    async def add(self, data: bytes, sender: Address) -> None:
        from swarmp2p.peer.evaluation.signed_results import parse_and_verify_signed_statement

        swarm = self._swarm
        statement = await trio.to_thread.run_sync(parse_and_verify_signed_statement, data, swarm.terms)
        is_wanted = statement.member != swarm.address and statement.is_for(swarm.address)
        if is_wanted and await self._was_ever_member(statement.member):
            try:
                await trio.to_thread.run_sync(self.statement_store.add, data, statement)
            except (SwarmError, OSError) as error:
                name = swarm.name_of(statement.member)
                _log.warning("Could not store a signed evaluation file from %s: %s", name, error)
                raise
            await self.refresh()
            if statement.cid not in self._seen:
                self._report_statement(statement)
        self._seen[statement.cid] = statement.is_for(NO_ADDRESS)
        evict_oldest(self._seen, DEDUPLICATION_CACHE_SIZE)

    def _report_statement(self, statement: "Statement[Any]") -> None:
        body, author = statement.says, f"0x{statement.member.hex()}"
        description = {
            "request": f"{author} requested per-sample predictions. Run `swarmp2p cases list` for details",
            "answer": f"{author} sent per-sample predictions. Run `swarmp2p cases read` to read them",
            "table": f"{author} published its final evaluation results. Run `swarmp2p sites` to see them"
            if getattr(body, "final", None)
            else "",
        }[body.kind]
        self._swarm.emit("statement", member=author, cid=statement.cid, words=description)
        if self._swarm.models.trains and body.kind != "table":
            _log.warning("%s", description)

    async def _was_ever_member(self, account: Address) -> bool:
        """Return whether an account is or was a member. A former member's results remain valid."""
        swarm = self._swarm
        return swarm.view.member(account) is not None or (await swarm.contract.member(account)).term > 0
