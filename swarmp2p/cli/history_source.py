"""The choice between the blockchain and the local record, for the commands that read a swarm's state or history."""

import os
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, TypeAlias

import click
import trio

from swarmp2p.cli.console import echo
from swarmp2p.cli.home_chain import probe_members, stores_chain, use_chain
from swarmp2p.core.errors import ChainUnreachable, SwarmError, WrongChain
from swarmp2p.peer.hosting.chain_hint import add_home_hint

if TYPE_CHECKING:
    from swarmp2p.cli.recorded_contract import RecordedContract
    from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
    from swarmp2p.control.audit.record import ConfirmedHistory, Record
    from swarmp2p.control.audit.report import AuditReport
    from swarmp2p.control.chain.contract import SwarmContract
    from swarmp2p.core.chain_view import View
    from swarmp2p.core.contract_events import SwarmContractEvent

ContractReader: TypeAlias = "SwarmContract | RecordedContract"

EXIT_AUDIT_MISMATCH = 3
"""The exit code of an audit that found an inconsistency. Code 1 means that the audit could not be run."""

offline_option = click.option(
    "--offline",
    is_flag=True,
    help="Read the swarm's history from the copy in your home directory instead of from the blockchain.",
)


class HistoryMismatch(click.ClickException):
    """The error that ends a command because the local record was altered or the blockchain contradicts it."""

    exit_code = EXIT_AUDIT_MISMATCH


class HistorySource:
    """One command's access to a swarm on the blockchain and in the local record of `home`.

    A running blockchain always comes first. One that is stored in the home is started for the command, unless the record
    has everything.

    Args:
        manifest: The path of the manifest.
        home: The member's home directory, which need not exist.
        offline: Whether to read the history from the record without trying the blockchain.
        is_patient: Whether a slow member gets its full time to answer, even though there is a record.

    Attributes:
        manifest: The loaded manifest.
        outage: The reason why the blockchain did not answer at first, if so.
        uses_record: Whether the command has read the record instead of the blockchain.
    """

    def __init__(self, manifest: Path, home: Path, *, offline: bool = False, is_patient: bool = False) -> None:
        from swarmp2p.control.audit.record import record_path
        from swarmp2p.control.terms.manifest_file import load_manifest

        self.manifest = load_manifest(manifest)
        self.outage: ChainUnreachable | None = None
        self.uses_record = False
        self._manifest_path = manifest
        self._home = home
        self._offline = offline
        self._is_patient = is_patient
        self._path = record_path(home, self.manifest)
        self._record: Record | None = None
        self._confirmed: ConfirmedHistory | None = None
        self._reason = ""
        """The reason why the record is used instead of the blockchain."""

    def read_history[ResultT](
        self, read: Callable[[], Awaitable[ResultT]], *, prefers_chain: bool = False
    ) -> ResultT | None:
        """Call `read_chain`, after preparing the comparison of the blockchain with the record."""
        from swarmp2p.control.audit.record import ConfirmedHistory
        from swarmp2p.control.audit.record_file import RecordInvalid, RecordMissing, RecordTooNew

        if self._offline:
            return None
        try:  # The record is read first, so that a running peer cannot move it ahead of the chain data.
            self._confirmed = ConfirmedHistory.read(self._path, self.manifest)
        except (RecordMissing, PermissionError):
            pass
        except (RecordInvalid, RecordTooNew) as error:
            echo(f"Warning: {error}", err=True)
        try:
            return self.read_chain(read, prefers_chain=prefers_chain)
        except WrongChain as error:
            if self._confirmed is not None:
                error.hint = f"{error.hint} `swarmp2p audit --offline` reads the local record instead.".lstrip()
            raise

    def read_chain[ResultT](
        self, read: Callable[[], Awaitable[ResultT]], *, prefers_chain: bool = False
    ) -> ResultT | None:
        """Return the result of `read`, which may be called twice, or None if the command should use the record instead.

        With `prefers_chain`, a blockchain in the home is started even if the record is complete.

        Raises:
            ChainUnreachable: If the blockchain does not answer, and there is no record.
        """
        if not self.manifest.rpc and os.path.exists(self._path):
            self._reason = "swarm.toml names no blockchain node"
            return None
        try:
            if os.path.exists(self._path) and not self._is_patient:
                trio.run(probe_members, self.manifest)
            return trio.run(read)
        except ChainUnreachable as error:
            self.outage = add_home_hint(error, self._home, self._manifest_path)
        self._reason = "the blockchain does not answer"
        if stores_chain(self._home, self._manifest_path):
            self._reason = "the blockchain is not running"
            if prefers_chain or self.find_final_record() is None:
                with ExitStack() as stack:
                    if self._start_chain(stack):
                        return trio.run(read)
        if not self._has_record():
            raise self.outage
        return None

    def _start_chain(self, stack: ExitStack) -> bool:
        try:
            stack.enter_context(use_chain(self._home, self._manifest_path))
        except SwarmError as error:
            if not self._has_record():
                raise
            echo(f"Warning: {error}", err=True)
            return False
        return True

    def use_contract[ResultT](
        self, use: Callable[[ContractReader], Awaitable[ResultT]], *, prefers_chain: bool = False
    ) -> ResultT:
        """Call `use` with the swarm's contract, or else with its recorded state. It must send no transaction."""
        from swarmp2p.cli.recorded_contract import RecordedContract
        from swarmp2p.common.identity import Key
        from swarmp2p.control.chain.idempotency import open_verified_contract_client

        async def use_on_chain() -> tuple[ResultT]:
            async with open_verified_contract_client(self.manifest, Key.generate()) as (contract, _):
                return (await use(contract),)

        result = self.read_chain(use_on_chain, prefers_chain=prefers_chain)
        return trio.run(use, RecordedContract(self.read_record())) if result is None else result[0]

    def is_chain_running(self) -> bool:
        """Return whether a node of the blockchain answers, even if it has the wrong one."""
        try:
            trio.run(partial(probe_members, self.manifest, probes_nodes=True))
        except ChainUnreachable:
            return False
        except SwarmError:
            pass
        return True

    def find_final_record(self) -> "Record | None":
        """Return the record if it is valid and ends with the stop, unless the home's own blockchain may know more."""
        try:
            record = self._load_record()
            return record if record.is_complete and not self._may_have_executed_vote(record.history.view) else None
        except (SwarmError, OSError):
            return None

    def _may_have_executed_vote(self, view: "View") -> bool:
        """Return whether `swarmp2p vote send` may have changed the home's blockchain while no peer kept the record."""
        from swarmp2p.control.terms.document_store import has_ballot_to_continue

        return stores_chain(self._home, self._manifest_path) and has_ballot_to_continue(self._home, view)

    def _has_record(self) -> bool:
        """Return whether the home has a record with some history, which may be damaged."""
        from swarmp2p.control.audit.record_file import RecordMissing

        try:
            self._load_record()
        except (RecordMissing, PermissionError):
            return False
        except SwarmError:
            pass
        return True

    def _load_record(self) -> "Record":
        from swarmp2p.control.audit.record import load_own_record

        if self._record is None:
            self._record = load_own_record(self._path, self.manifest)
        return self._record

    def require_agreement(self, view: "View", events: Sequence["SwarmContractEvent"]) -> None:
        """Raise `HistoryMismatch` if the blockchain contradicts the confirmed entries of the record."""
        if self._confirmed is not None and (finding := self._confirmed.find_contradiction(view, events)):
            raise HistoryMismatch(
                f"The blockchain contradicts the local record {self._path} in {finding}. To find out whether "
                f"the blockchain or the record was altered, run `swarmp2p audit` with and without --offline."
            )

    def is_chain_behind(self, view: "View") -> bool:
        """Return whether the record continues after the state `view`, so that the command should use the record."""
        self._reason = "the blockchain node lacks the latest blocks"
        return self._confirmed is not None and self._confirmed.is_ahead_of(view)

    def read_record(self) -> "Record":
        """Verify the record, and tell the user on standard error that it is used and where it ends.

        Raises:
            HistoryMismatch: If the record is damaged or was altered.
        """
        with _exit_if_record_invalid():
            return self._read_record()

    def _read_record(self) -> "Record":
        from swarmp2p.peer.files.home_summary import read_training_summary

        record = self._load_record()
        self.uses_record = True
        echo(f"Read the local record {self._path}{f', because {self._reason}' if self._reason else ''}.", err=True)
        summary = read_training_summary(self._home, self.manifest, record.history.view)
        if start := record.describe_start(summary.rounds - summary.view.merged_rounds):
            echo(start, err=True)
        echo(record.describe_end(summary.current_round), err=True)
        for item in dict.fromkeys(record.unverified()):
            echo(
                f"Warning: Without the blockchain, the local record of the swarm's history does not prove {item}.",
                err=True,
            )
        return record

    def audit(self) -> "tuple[AuditReport, SwarmStateAndHistory | None, Record | None]":
        """Audit the history on the blockchain, or else in the record.

        Returns:
            The report, the audited history unless it is a record that failed, and the record if it was used and passed.
        """
        from swarmp2p.control.audit.chain_data import read_chain_data
        from swarmp2p.control.audit.history_checks import audit_on_chain_history
        from swarmp2p.control.audit.record import RecordFailsAudit

        history = self.read_history(lambda: read_chain_data(self.manifest), prefers_chain=True)
        if history is not None:
            report = audit_on_chain_history(history, self.manifest)
            if report.passed and self._confirmed is not None:
                report.finding = self._confirmed.find_contradiction(history.view, history.records)
            if not report.passed or not self.is_chain_behind(history.view):
                return report, history, None
        with _exit_if_record_invalid():
            try:
                record = self._read_record()
            except RecordFailsAudit as error:
                echo(f"The local record {self._path} was altered. {error.hint}", err=True)
                return error.audit, None, None
        return record.audit, record.history, record


@contextmanager
def _exit_if_record_invalid() -> Iterator[None]:
    from swarmp2p.control.audit.record_file import RecordInvalid

    try:
        yield
    except RecordInvalid as error:
        raise HistoryMismatch(str(error)) from error
