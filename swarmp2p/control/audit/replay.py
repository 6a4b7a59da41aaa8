"""Replay of a swarm's calls on the Python model of the contract (docs/reference/protocol.md, sections 3 to 5).

Each event must result from a call that the model accepts, and must equal the event that the model emits. The model must
end in the contract's state. A history that begins at a checkpoint is replayed from the state in it, which is trusted.
"""

from collections.abc import Iterable, Iterator
from dataclasses import fields
from itertools import chain
from typing import Any

from swarmp2p.common.identity import keccak256, recover_address, recover_vote_or_invite_signer
from swarmp2p.common.paged import PagedDict
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.audit.report import (
    AuditedTrainingRound,
    AuditedVote,
    AuditReport,
    DiscrepancyError,
    MemberUpdateInRound,
    format_value_for_display,
    raise_discrepancy,
    raise_discrepancy_if_unequal,
)
from swarmp2p.control.chain.history import convert_simulated_event_to_record, vote_implied_by_event
from swarmp2p.core.chain_view import RoundResult
from swarmp2p.core.checkpoint import add_restored_model
from swarmp2p.core.contract_events import (
    Acquitted,
    Activated,
    Enrolled,
    Expelled,
    Idled,
    Joined,
    KeyNamed,
    Left,
    Merged,
    Opened,
    Reopened,
    Reported,
    RolledBack,
    Sealed,
    Stopped,
    SwarmContractEvent,
    UnseenCall,
    Updated,
    VoteOutcomeEvent,
)
from swarmp2p.core.contract_model import Block, ContractModel, Reverted
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.mask_groups import (
    SecureAggregationGroup,
    groups_with_all_members_present,
    partition_into_masking_groups,
)
from swarmp2p.core.messages import Attestation, Invite, Vote
from swarmp2p.core.model_slices import round_seed
from swarmp2p.core.types import NO_ADDRESS, Address, Phase, StopReason, bitmap_of, iter_bits
from swarmp2p.dataplane.content.unixfs import cid_text

_MODEL_DIGEST_FIELDS = frozenset({"merged", "head", "best"})
_MEMBER_BITMAP_FIELDS = frozenset(
    {"wait_for", "roster", "included", "excluded", "attesters", "active", "voters", "submitted"}
)


class ContractEventReplay:
    """An audit step that replays a swarm's on-chain events on a Python simulation of its contract.

    Verified rounds and votes are added to the report. Any discrepancy raises `DiscrepancyError`.
    """

    def __init__(self, evidence: SwarmStateAndHistory, report: AuditReport) -> None:
        self._evidence, self._config, self._report = evidence, evidence.config, report
        self._records = evidence.records
        self._position = 0
        """The index of the next record to replay."""
        self._updates: list[Updated] = []
        """The current round's updates, in the order in which they enter the hash of its inputs."""
        self._has_stored_results = True
        if not self._records:
            raise_discrepancy(0, "contract event Opened", "one", "none")
        if (checkpoint := evidence.checkpoint) is None:
            opened = Block(0, self._records[0].block_timestamp)
            self._model = ContractModel.deploy(evidence.config, evidence.view.salt, keccak256, opened)
        else:
            own_events = self._records[: checkpoint.event_count]
            self._model = checkpoint.restore(evidence.config, own_events, keccak256)
            self._position = checkpoint.event_count
            self._updates = [event for event in own_events if isinstance(event, Updated)]
        results: PagedDict[RoundResult] = PagedDict(is_frozen=True)
        results.update(self._model.results)
        self._model.results = results

    def run(self) -> None:
        """Replay all on-chain events, and compare the simulated contract's final state with that of the real contract."""
        self._replay_events()
        self._compare(
            self._model.round,
            "contract state field {} after replaying all events",
            self._model.state(),
            self._evidence.view,
        )

    def derive_state(self) -> ContractModel:
        """Replay events for which no state of the real contract is available, and return the state that follows."""
        self._has_stored_results = False
        self._replay_events()
        return self._model

    def _replay_events(self) -> None:
        for _ in self._match_emitted_events(0):
            pass
        while self._position < len(self._records):
            record = self._records[self._position]
            expulsion = self._expulsion_after(record)
            if expulsion is None:
                self._replay_call(record)
            else:
                self._replay_either(expulsion, record)
        view = self._evidence.view
        self._model.block = Block(view.block_number, view.block_timestamp)

    def _expulsion_after(self, record: SwarmContractEvent) -> Expelled | None:
        """Return a later event that expels a member and may have caused the event `record`. The contract emits an
        expulsion's event after those of its effects.
        """
        if isinstance(record, Sealed | Joined | Stopped):
            for candidate in self._records[self._position : self._position + 3]:
                if isinstance(candidate, Expelled) and candidate.block_timestamp == record.block_timestamp:
                    return candidate
        return None

    def _replay_either(self, expulsion: Expelled, record: SwarmContractEvent) -> None:
        """Replay a member's expulsion on the simulated contract as the cause of the event `record`. If that fails,
        replay `record` as a separate contract call.
        """
        results, self._model.results = self._model.results, {}  # Neither call adds a result, so they need no copy.
        clone = self._model.clone()
        clone.results = self._model.results = results
        snapshot = clone, self._position, self._updates
        try:
            self._replay_call(expulsion)
        except DiscrepancyError as error:
            self._model, self._position, self._updates = snapshot
            try:
                self._replay_call(record)
            except DiscrepancyError:
                raise error from None

    def _replay_call(self, record: SwarmContractEvent) -> None:
        """Execute on the simulated contract the call that must have emitted the event `record`, and advance past all
        events of that call.
        """
        model = self._model
        round_, head_round, subject = model.round, model.head_round, self._describe_record(record)
        model.block.timestamp = record.block_timestamp
        if isinstance(record, RolledBack) and self._evidence.checkpoint is not None:
            add_restored_model(model, record, self._evidence.checkpoint)
        try:
            outcome = self._dispatch_call(record)
        except Reverted as error:
            revert_reason = f"{error.name}({', '.join(map(format_value_for_display, error.details))})"
            raise_discrepancy(
                round_ + isinstance(record, Opened), subject, "a call that the contract's rules allow", revert_reason
            )
        if isinstance(outcome, AuditedTrainingRound) and self._has_stored_results:
            self._check_result(round_)
        for matched in self._match_emitted_events(round_):
            if matched is not record:
                continue
            if isinstance(getattr(record, "call", None), UnseenCall):
                action = (
                    f"invited {format_value_for_display(record.address)}"
                    if isinstance(record, Enrolled)
                    else f"signed {subject}"
                )
                self._report.unseen.append(f"which accounts {action} in round {round_}")
            if isinstance(outcome, AuditedTrainingRound):
                self._report.rounds.append(outcome)
            if isinstance(outcome, AuditedVote):
                self._report.votes.append(outcome)
                self._mark_orphaned_rounds(head_round, outcome.vote.ballot)

    def _mark_orphaned_rounds(self, head_round: int, ballot: int) -> None:
        """Mark the rounds that vote number `ballot` discarded: those that led to the model of round `head_round`, but
        do not lead to the model that is current after the vote.
        """
        if head_round != self._model.head_round:
            for round_report in reversed(self._report.rounds):  # The current model is an ancestor of the former one.
                if round_report.round <= self._model.head_round:
                    break
                if round_report.left_by is None:
                    round_report.left_by = ballot

    def _describe_record(self, record: SwarmContractEvent) -> str:
        if isinstance(record, Expelled | Acquitted | RolledBack | Reopened) or _is_stopped_by_vote_event(record):
            return f"vote {self._model.ballot}"
        return _describe_event(record)

    def _match_emitted_events(self, round_: int) -> Iterator[SwarmContractEvent]:
        """Compare the events that the simulated contract has emitted with the next on-chain events, and yield each
        on-chain event that matches.
        """
        events, self._model.events = self._model.events, []
        for event in events:
            expected = convert_simulated_event_to_record(event, self._model.block)
            if expected is None:
                continue
            actual = self._records[self._position] if self._position < len(self._records) else None
            finding_round = round_ + isinstance(actual, Opened)
            if type(actual) is not type(expected) or actual is None:
                raise_discrepancy(
                    finding_round,
                    _describe_event(expected),
                    "one",
                    "none" if actual is None else _describe_event(actual),
                )
            self._compare(finding_round, f"field {{}} of the {_describe_event(expected)}", expected, actual)
            if isinstance(actual, Opened):
                self._updates = []
            elif isinstance(actual, Updated):
                self._updates.append(actual)
            self._position += 1
            yield actual

    def _compare(self, round_: int, subject_template: str, expected_obj: Any, actual_obj: Any) -> None:
        """Check that two dataclass instances are equal apart from `call`, and report the first field that differs."""
        for name in (field.name for field in fields(expected_obj) if field.name != "call"):
            expected, found = getattr(expected_obj, name), getattr(actual_obj, name)
            if expected != found:
                raise_discrepancy(
                    round_,
                    subject_template.format(name),
                    self._format_field(name, expected),
                    self._format_field(name, found),
                )

    def _format_field(self, name: str, value: Any) -> str:
        if name in _MODEL_DIGEST_FIELDS:
            return cid_text(value, self._config.size)
        if name == "digest":
            return cid_text(value, self._config.update_size)
        return str(list(iter_bits(value))) if name in _MEMBER_BITMAP_FIELDS else format_value_for_display(value)

    # Calls

    def _dispatch_call(self, record: SwarmContractEvent) -> AuditedTrainingRound | AuditedVote | None:
        model = self._model
        match record:
            case Enrolled():
                self._enroll(record)
            case KeyNamed():
                model.name_key(record.owner, record.key, record.key)
            case Activated():
                model.ready(record.address)
            case Left():
                model.leave(model.owner_of(record.address))
            case Updated():
                model.submit_update(
                    record.address, record.round, record.digest, record.weight, record.metric, record.flags
                )
            case Reported():
                model.report(record.address, record.metric, record.flags)
            case Merged():
                return self._finalize(record)
            case Expelled() | Acquitted() | RolledBack() | Reopened() | Stopped(reason=StopReason.VOTE):
                return self._execute(record)
            case Stopped(reason=StopReason.ABANDONED):
                model.stop_abandoned(NO_ADDRESS)
            case Opened() if model.phase == Phase.MERGING:
                # A member that corrupted a secure aggregation is no longer waited for. No event names that member.
                model.abort(model.active & ~record.wait_for)
            case _:
                model.advance(
                    NO_ADDRESS,
                    [model.members[address].index for address in self._idled_members() if address in model.members],
                )
        return None

    def _idled_members(self) -> Iterable[Address]:
        """Yield the members that the contract call being replayed marked as `IDLE`, so that rounds no longer wait for
        them.
        """
        position, records = self._position, self._records
        while position < len(records) and isinstance(record := records[position], Idled):
            if record.block_timestamp != records[self._position].block_timestamp:
                return
            yield record.address
            position += 1

    def _enroll(self, record: Enrolled) -> None:
        model, call = self._model, record.call
        if call is None:
            raise_discrepancy(
                model.round,
                f"enrollment transaction of {format_value_for_display(record.address)}",
                "a call to the contract's enrol function",
                "a different call",
            )
        if isinstance(call, UnseenCall):
            sender, signers = model.owner_of(record.address), [*self._config.founders, *self._voter_owners()]
            invite_fields = record.term, record.max_weight, record.expires, 0, self._config.purpose, record.expires
            invite = Invite(sender, *invite_fields)
        else:
            sender, invite, signers = call.sender, call.invite, self._recover_signers(call.invite, call.signatures)
        # The treasury decides on stakes, so assume that the stake is sufficient.
        model.stakes[sender] = max(invite.stake, self._config.min_stake)
        model.enrol(sender, invite, signers, b"")

    def _recover_signers(self, body: Invite | Vote, signatures: Iterable[bytes]) -> list[Address]:
        digest = signing_digest(body, self._evidence.domain, keccak256)
        return [recover_vote_or_invite_signer(digest, signature) or NO_ADDRESS for signature in signatures]

    def _voter_owners(self) -> list[Address]:
        return [self._model.owner_of(self._model.at[index]) for index in iter_bits(self._model.voters)]

    def _execute(self, record: VoteOutcomeEvent) -> AuditedVote:
        model, call = self._model, record.call
        round_, time, voters = model.round, record.block_timestamp, model.voters.bit_count()
        if call is None:
            raise_discrepancy(
                round_,
                f"transaction that executed vote {model.ballot}",
                "a call to the contract's execute function",
                "a different call",
            )
        if isinstance(call, UnseenCall):
            vote = Vote(*vote_implied_by_event(record), model.ballot, time)
            model.execute(NO_ADDRESS, vote, self._voter_owners())
            return AuditedVote(round_, vote, (), voters, time)
        signers = self._recover_signers(call.vote, call.signatures)
        counted = tuple(
            model.owner_of(model.at[index]) for index in iter_bits(model.voters_among(signers, call.vote.target))
        )
        model.execute(NO_ADDRESS, call.vote, signers)
        return AuditedVote(round_, call.vote, counted, voters, time)

    def _finalize(self, record: Merged) -> AuditedTrainingRound:
        model, call = self._model, record.call
        round_, parent_round, parent, k, banned = model.round, model.head_round, model.head, model.k, model.banned
        if call is None:
            raise_discrepancy(
                round_,
                "transaction that finalized the round",
                "a call to the contract's finalize function with the members' signatures",
                "a different call",
            )
        signed = []
        for mask, signature in call.signatures:
            body = Attestation(round_, model.inputs, call.excluded, call.merged, call.slices, mask)
            signed.append(
                (mask, recover_address(signing_digest(body, self._evidence.domain, keccak256), signature) or NO_ADDRESS)
            )
        groups = self._check_mask_groups(record)
        model.block.number = record.block_number
        model.finalize(NO_ADDRESS, call.round, call.excluded, call.merged, call.slices, signed)
        inputs = tuple(
            MemberUpdateInRound(
                update.address, update.index, update.digest, update.weight, bool(record.included >> update.index & 1),
                bool(banned >> update.index & 1),
            )
            for update in self._updates
        )  # fmt: skip
        return AuditedTrainingRound(
            round_, parent_round, parent, record.merged, inputs, k, call.slices, tuple(signer for _, signer in signed),
            record.block_number, groups,
        )  # fmt: skip

    def _check_mask_groups(self, merged: Merged) -> tuple[SecureAggregationGroup, ...]:
        """Check that the updates of each secure aggregation group (members whose masks cancel out in their sum) were
        merged either all or not at all, and return the groups that were merged.
        """
        if not self._config.mask_group:
            return ()
        model = self._model
        seed = round_seed(model.salt, model.round, model.head, keccak256)
        groups = tuple(
            groups_with_all_members_present(
                partition_into_masking_groups(model.wait_for, seed, self._config.mask_group), merged.included
            )
        )
        complete_group_members = list(iter_bits(bitmap_of(chain(*groups))))
        raise_discrepancy_if_unequal(
            model.round,
            "members whose secure aggregation masks cancel out",
            list(iter_bits(merged.included)),
            complete_group_members,
        )
        return groups

    def _check_result(self, round_: int) -> None:
        """Check that the real contract stores the same result for a round as the simulated one, because rewards are
        paid according to it.
        """
        stored = self._evidence.results.get(round_)
        if stored is None:
            raise_discrepancy(round_, "round result stored in the contract", "one", "none")
        self._compare(
            round_, "field {} of the round result stored in the contract", self._model.results[round_], stored
        )


def _describe_event(record: SwarmContractEvent) -> str:
    address = getattr(record, "address", None)
    return f"contract event {type(record).__name__}{f' for {format_value_for_display(address)}' if address else ''}"


def _is_stopped_by_vote_event(record: SwarmContractEvent) -> bool:
    return isinstance(record, Stopped) and record.reason == StopReason.VOTE
