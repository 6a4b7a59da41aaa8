"""Reading and verifying a peer's local record of a swarm's history, without the chain.

The file may come from another site, so nothing in it is trusted. It holds only events and transactions. The contract's
state is derived by replaying them, as in an audit.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import islice
from pathlib import Path

from swarmp2p.common.home import RECORD_FOLDER
from swarmp2p.common.identity import keccak256
from swarmp2p.common.paged import PagedList
from swarmp2p.control.audit.chain_data import DecodedLogs, SwarmStateAndHistory
from swarmp2p.control.audit.record_file import (
    REPLACE_RECORD_HINT,
    RecordEntry,
    RecordInvalid,
    iter_entries,
    missing_record_error,
    read_salt,
    reject_malformed_record,
)
from swarmp2p.control.audit.replay import ContractEventReplay
from swarmp2p.control.audit.report import (
    AuditDiscrepancy,
    AuditReport,
    format_value_for_display,
    raise_discrepancy_if_unequal,
)
from swarmp2p.control.audit.transaction_checks import check_signed_calls
from swarmp2p.control.chain.history import decode_logs
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_events import EnrolCall, ExecuteCall, KeyNamed, Left, Opened, SwarmContractEvent
from swarmp2p.core.contract_model import Block, ContractModel
from swarmp2p.core.contract_state import OwnersByNodeKey
from swarmp2p.core.eip712 import Domain, domain_separator
from swarmp2p.core.round_rules import best_model
from swarmp2p.core.types import Digest, Phase

_KEY_SIGNATURE_BYTES = 65


class RecordFailsAudit(RecordInvalid):
    """The error raised when the history in a local record breaks the contract's rules or contradicts a signature.

    Attributes:
        audit: The audit report with the finding.
    """

    def __init__(self, path: Path, audit: AuditReport) -> None:
        super().__init__(f"The local record {path} fails the audit in {audit.finding}.", REPLACE_RECORD_HINT)
        self.audit = audit


@dataclass(frozen=True, slots=True)
class Record:
    """A swarm's verified history, read from a local record."""

    path: Path
    history: SwarmStateAndHistory
    """The events, and the contract's state after the last of them."""
    audit: AuditReport
    """The report of the audit, which has passed."""

    @property
    def is_complete(self) -> bool:
        """Whether the swarm had stopped at the end of the record."""
        return self.history.view.phase is Phase.STOPPED

    @property
    def last_round(self) -> int:
        """The round in which the record ends, which may not have been merged."""
        return self.history.view.round

    @property
    def lineage(self) -> tuple[Digest, ...]:
        """The initial model, followed by each merged model that leads to the latest one, as far as the record has it."""
        models, round_ = [], self.history.view.head_round
        while round_:
            result = self.history.results[round_]
            models.append(result.merged)
            round_ = result.parent_round
        return (self.audit.genesis, *reversed(models))

    @property
    def best(self) -> Digest:
        """The best model according to the members' reports, or the latest one if there were too few reports."""
        return best_model(self.history.view, self.history.config.contracts)

    def describe_start(self, earlier_merges: int = 0) -> str:
        """Say in which round of the training a record with a checkpoint begins, or return "" if it has all rounds."""
        if (checkpoint := self.history.checkpoint) is None:
            return ""
        round_ = earlier_merges + checkpoint.view.merged_rounds + (checkpoint.view.phase is not Phase.STOPPED)
        return f"The record begins at a checkpoint in round {round_}, and does not prove what happened before."

    def describe_end(self, training_round: int | None = None) -> str:
        """Say in one sentence at which round the record ends, and whether it is incomplete.

        `training_round` is that round as counted from the start of the training.
        """
        end = f"round {self.last_round}"
        if training_round not in (None, self.last_round):
            end = f"round {training_round} (the contract's {end})"
        if self.is_complete:
            return f"The record ends in {end}, in which the swarm stopped."
        return f"The record is incomplete: it ends in {end}, and does not show that the swarm has stopped."

    def unverified(self) -> Iterator[str]:
        """Describe the decisions of wallet contracts in the record, which only the chain can verify."""
        yield from self.audit.unseen
        for position, event in enumerate(self.history.records):
            call = getattr(event, "call", None)
            if isinstance(call, EnrolCall | ExecuteCall):
                if any(len(signature) != _KEY_SIGNATURE_BYTES for signature in call.signatures):
                    yield f"a wallet's signature on {'an invitation' if isinstance(call, EnrolCall) else 'a vote'}"
            elif isinstance(event, KeyNamed | Left) and position not in (self.history.signed_calls or {}):
                if isinstance(event, KeyNamed):
                    yield f"that {format_value_for_display(event.owner)} registered a node key"
                else:
                    yield f"that {format_value_for_display(event.address)} left the swarm"


def read_record_salt(home: Path, contract: bytes) -> bytes | None:
    """Return the salt by which the journal and the store know a swarm, if the home has a readable record of it."""
    try:
        with (home / RECORD_FOLDER / f"{contract.hex()}.jsonl").open("rb") as file:
            return bytes.fromhex(json.loads(file.readline())["salt"].removeprefix("0x"))
    except (FileNotFoundError, ValueError, LookupError, TypeError):
        return None


def record_path(home: Path, manifest: Manifest) -> Path:
    """Return the path of a swarm's local record in a peer's home directory."""
    return home / RECORD_FOLDER / f"{manifest.contract.hex()}.jsonl"


def load_record(path: Path, manifest: Manifest) -> Record:
    """Read a record from any source and verify it without the chain. This call blocks.

    A record with a checkpoint or with decisions of wallet contracts is rejected, because anyone could have invented
    those. Signatures do not cover block times, and cannot show that nothing happened after the record's end.

    Raises:
        RecordMissing: If there is no record, or it holds no history yet.
        RecordTooNew: If a later release wrote the record.
        RecordInvalid: If the record is damaged, was altered, belongs to another swarm, or cannot be fully verified.
    """
    record = load_own_record(path, manifest)
    if record.history.checkpoint is not None:
        raise RecordInvalid(
            f"The record {path} does not prove the rounds before round {record.audit.first_round}.",
            "Use the record of a member that has kept the whole history, such as the founder.",
        )
    if unverified := next(record.unverified(), None):
        raise RecordInvalid(
            f"The record {path} does not prove {unverified}.",
            "A swarm with wallet contracts can be fully verified only with `swarmp2p audit` on its blockchain.",
        )
    return record


def load_own_record(path: Path, manifest: Manifest) -> Record:
    """Read and verify a record as `load_record` does, but accept a checkpoint and what `Record.unverified` lists."""
    salt = read_salt(path, manifest)
    record, _ = audit_entries(path, manifest, salt, (entry for _, entry in iter_entries(path, manifest)))
    return record


def audit_entries(
    path: Path, manifest: Manifest, salt: Digest, entries: Iterable[RecordEntry]
) -> tuple[Record, ContractModel]:
    """Verify the first `entries` of the record at `path`, and return them with the contract's state after them."""
    chain_id, contract, config = manifest.chain_id, manifest.contract, manifest.config()
    audit = AuditReport(
        chain_id, contract, manifest.digest, manifest.genesis, manifest.genesis, manifest.size, config.update_size
    )
    with reject_malformed_record(path), audit.capture_finding():
        decoded, checkpoint, last_block = DecodedLogs(manifest), None, 0
        for entry in entries:
            decoded.add(entry.logs, entry.transactions, entry.block_times)
            checkpoint = checkpoint or entry.checkpoint
            last_block = entry.block
        if not decoded.events:
            raise missing_record_error(path)
        if checkpoint is not None:
            audit.has_checkpoint, audit.first_round = True, checkpoint.first_round
            raise_discrepancy_if_unequal(0, "contract deployment of the checkpoint", salt, checkpoint.view.salt)
        # The replay takes only the salt and the last block from this view.
        view = ContractModel.deploy(
            config, salt, keccak256, Block(last_block, decoded.events[-1].block_timestamp)
        ).state()
        domain = domain_separator(Domain(chain_id, contract, salt), keccak256)
        history = SwarmStateAndHistory(
            chain_id, contract, domain, config, view, {}, decoded.events, decoded.calls, checkpoint
        )
        model = ContractEventReplay(history, audit).derive_state()
        audit.head = model.head
        check_signed_calls(decoded.events, decoded.calls, audit)
        return Record(path, replace(history, view=model.state(), results=model.results), audit), model
    raise RecordFailsAudit(path, audit)


@dataclass(frozen=True, slots=True)
class ConfirmedHistory:
    """The confirmed events of a local record, for comparison with the chain. They have not been audited."""

    salt: Digest
    events: Sequence[SwarmContractEvent]
    blocks: Sequence[int]
    """The block number of each event."""
    first_round: int = 1
    """The round from whose opening on the record has all events."""

    @classmethod
    def read(cls, path: Path, manifest: Manifest) -> "ConfirmedHistory":
        """Read the events up to a record's last confirmed entry. The errors are those of `read_salt`."""
        salt, owners, first_round = read_salt(path, manifest), OwnersByNodeKey(), 1
        events: PagedList[SwarmContractEvent] = PagedList(is_frozen=True)
        blocks: PagedList[int] = PagedList(is_frozen=True)
        pending: list[RecordEntry] = []
        with reject_malformed_record(path):
            for _, last in iter_entries(path, manifest):
                first_round = first_round if last.checkpoint is None else last.checkpoint.view.round
                pending.append(last)
                while pending and last.confirmed:
                    entry = pending.pop(0)
                    events.extend(
                        decode_logs(manifest.contract, entry.logs, entry.transactions, entry.block_times, owners)
                    )
                    blocks.extend(int(log["blockNumber"], 16) for log in entry.logs)
        return cls(salt, events, blocks, first_round)

    def is_ahead_of(self, view: View) -> bool:
        """Return whether the record has blocks that come after the contract state `view`."""
        return bool(self.blocks) and self.blocks[-1] > view.block_number

    def _count_earlier_events(self, events: Sequence[SwarmContractEvent]) -> int:
        """Count the events before the round in which a checkpoint falls, of which the record has only some."""
        if self.first_round == 1:
            return 0
        openings = (
            position
            for position, event in enumerate(events)
            if isinstance(event, Opened) and event.round == self.first_round
        )
        return next(openings, len(events))

    def find_contradiction(self, view: View, events: Sequence[SwarmContractEvent]) -> AuditDiscrepancy | None:
        """Return the first difference from the `events` that the chain shows up to the state `view`, if there is one."""
        if view.salt != self.salt:
            return AuditDiscrepancy(0, "contract deployment", "the one in the local record", "another one")
        round_ = 0
        on_chain = islice(events, self._count_earlier_events(events), None)
        in_record = islice(zip(self.events, self.blocks, strict=True), self._count_earlier_events(self.events), None)
        for recorded, block in in_record:
            found = next(on_chain, None)
            if found is None and block > view.block_number:  # The node has not reached this block yet.
                break
            round_ = recorded.round if isinstance(recorded, Opened) else round_
            if found is not None and not found.block_timestamp:  # Readers skip some times of a long history.
                found = replace(found, block_timestamp=recorded.block_timestamp)
            if found != recorded:
                what = f"contract event {type(recorded).__name__} in block {block}"
                return AuditDiscrepancy(
                    round_, what, "the one in the local record", f"{'another' if found else 'none'} on the blockchain"
                )
        return None
