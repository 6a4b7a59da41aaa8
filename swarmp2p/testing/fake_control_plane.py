"""An in-memory control layer for single-process tests, which runs the contract model instantly in place of a chain."""

from collections.abc import Callable, Sequence

import trio

from swarmp2p.common.identity import keccak256, recover_address, recover_vote_or_invite_signer
from swarmp2p.control.audit.chain_data import SwarmStateAndHistory
from swarmp2p.control.chain.history import convert_simulated_event_to_record
from swarmp2p.control.chain.interface import Receipt, RoundResult
from swarmp2p.core.chain_view import Member, View
from swarmp2p.core.config import Config
from swarmp2p.core.contract_events import (
    DecodedContractCall,
    EnrolCall,
    Enrolled,
    ExecuteCall,
    FinalizeCall,
    KeyNamed,
    Reported,
    SwarmContractEvent,
    Updated,
)
from swarmp2p.core.contract_model import Block, ContractModel, Reverted
from swarmp2p.core.eip712 import Domain, domain_separator, signing_digest
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.messages import Attestation, Invite, Signed, Vote
from swarmp2p.core.types import NO_DIGEST, Address, Bitmap, Digest, ValidationReportFlag

MEMORY_CHAIN_ID = 1337
MEMORY_CONTRACT_ADDRESS: Address = b"\xc0" * 20

EMPTY_ROUND_RESULT = RoundResult(NO_DIGEST, 0, 0, 0, 0, NO_DIGEST, 0)
"""The result that the contract returns for a round without a merge."""
INVALID_SIGNER_ADDRESS: Address = bytes(20)
"""The placeholder address for the signer of an invalid signature."""


class MemoryChain:
    """An in-memory chain on which the peers of one process share a Python model of the swarm's smart contract.

    Each call is mined immediately, unless `latency` is set. Block times come from the `now` function.
    """

    def __init__(self, config: Config, now: Callable[[], float], address: Address = MEMORY_CONTRACT_ADDRESS) -> None:
        self._now = now
        self.latency = 0.0
        """The seconds that a transaction takes if the round awaits its sender."""
        self.address = address
        """The address of the swarm's contract."""
        prefix = b"memory chain" if address == MEMORY_CONTRACT_ADDRESS else address
        salt = keccak256(prefix + config.genesis + config.manifest)
        self.model = ContractModel.deploy(config, salt, keccak256, Block(1, int(now())))
        domain = Domain(MEMORY_CHAIN_ID, self.address, salt)
        self.domain = domain_separator(domain, keccak256)
        self._mined = trio.Event()
        self.records: list[SwarmContractEvent] = []
        """The records of all events so far."""
        self._recorded_count = 0
        self._record_events(None)

    def transact(self, call: Callable[[ContractModel], None], sent: DecodedContractCall | None = None) -> Receipt:
        """Run one contract call in a block of its own.

        Args:
            call: A function that performs the call on the contract model.
            sent: The transaction's arguments, as an audit will see them.

        Raises:
            TransactionFailed: If the model reverts, in which case the contract's state is unchanged.
        """
        block = self.model.block
        block.number += 1
        block.timestamp = max(block.timestamp, int(self._now()))
        try:
            call(self.model)
        except Reverted as error:
            raise TransactionFailed(
                f"The swarm contract rejected the transaction: {error.name}.", error=error.name
            ) from None
        sealed = "Sealed" in self._record_events(sent)
        self._mined.set()
        self._mined = trio.Event()
        return Receipt(hash=bytes(32), block_number=block.number, gas_used=0, sealed=sealed)

    def _record_events(self, sent: DecodedContractCall | None) -> set[str]:
        """Append the last call's events to `records`, and return their names."""
        new_events = self.model.events[self._recorded_count :]
        for event in new_events:
            # A stop is attributed to the transaction only if that transaction executed a vote.
            call = None if event.name == "Stopped" and not isinstance(sent, ExecuteCall) else sent
            if record := convert_simulated_event_to_record(event, self.model.block, call):
                self.records.append(record)
        self._recorded_count = len(self.model.events)
        return {event.name for event in new_events}

    def evidence(self) -> SwarmStateAndHistory:
        """Return the chain data that an audit of this swarm needs."""
        model = self.model
        return SwarmStateAndHistory(
            MEMORY_CHAIN_ID, self.address, self.domain, model.config, model.state(), dict(model.results),
            tuple(self.records),
        )  # fmt: skip

    async def wait_for_block(self) -> None:
        """Wait for the next block."""
        await self._mined.wait()

    def control(self, account: Address) -> "InMemorySwarmContractClient":
        """Return a client (a `Control`) that calls the swarm's contract as `account`."""
        return InMemorySwarmContractClient(self, account)


class InMemorySwarmContractClient:
    """An implementation of `Control`, a peer's interface to the swarm's contract, that is backed by a `MemoryChain`."""

    address = MEMORY_CONTRACT_ADDRESS
    notices_at_once = True

    def __init__(self, chain: MemoryChain, account: Address) -> None:
        self._chain = chain
        self.address = chain.address
        self.account = account

    async def config(self) -> Config:
        return await _return_after_trio_checkpoint(self._chain.model.config)

    async def domain(self) -> bytes:
        return await _return_after_trio_checkpoint(self._chain.domain)

    async def state(self) -> View:
        return await _return_after_trio_checkpoint(self._chain.model.state())

    async def wait_for_change(self, seen: View | None, timeout: float) -> View:
        with trio.move_on_after(timeout):
            while seen is not None and self._chain.model.state() == seen:
                await self._chain.wait_for_block()
        return await self.state()

    def look(self) -> None:
        """Ignore a request to poll the chain immediately, because this implementation notices changes without polling."""

    async def result(self, round_: int) -> RoundResult:
        return await _return_after_trio_checkpoint(self._chain.model.results.get(round_, EMPTY_ROUND_RESULT))

    async def addresses(self) -> dict[Address, tuple[str, ...]]:
        texts = self._chain.model.addresses
        return await _return_after_trio_checkpoint(
            {account: tuple(text.decode().split("\n")) for account, text in texts.items()}
        )

    async def member(self, account: Address) -> Member:
        return await _return_after_trio_checkpoint(self._chain.model.member_of(account))

    async def enrolments(self, transaction: bytes = b"") -> tuple[SwarmContractEvent, ...]:
        return await _return_after_trio_checkpoint(
            tuple(record for record in self._chain.records if isinstance(record, Enrolled | KeyNamed))
        )

    async def reports(self, first: int, last: int) -> tuple[Updated | Reported, ...]:
        return await _return_after_trio_checkpoint(
            tuple(record for record in self._chain.records if isinstance(record, Updated | Reported))
        )

    async def history(self) -> tuple[View, Sequence[SwarmContractEvent]]:
        """Return the contract's state and all events that lead to it."""
        return await _return_after_trio_checkpoint((self._chain.model.state(), tuple(self._chain.records)))

    def _recover_signers(self, body: Invite | Vote, signatures: Sequence[bytes]) -> list[Address]:
        """Recover the signer of each signature, as the contract does."""
        digest = signing_digest(body, self._chain.domain, keccak256)
        return [recover_vote_or_invite_signer(digest, signature) or INVALID_SIGNER_ADDRESS for signature in signatures]

    async def _send(self, call: Callable[[ContractModel], None], sent: DecodedContractCall | None = None) -> Receipt:
        model = self._chain.model
        is_delayed = self._chain.latency and model.wait_for >> model.member_of(self.account).index & 1
        await trio.sleep(self._chain.latency if is_delayed else 0)
        return self._chain.transact(call, sent)

    async def enrol(self, invite: Invite, signatures: Sequence[bytes], addresses: Sequence[str]) -> Receipt:
        signers = self._recover_signers(invite, signatures)
        text = "\n".join(addresses).encode()
        return await self._send(
            lambda model: model.enrol(self.account, invite, signers, text),
            EnrolCall(self.account, invite, tuple(signatures)),
        )

    async def set_addresses(self, addresses: Sequence[str]) -> Receipt:
        text = "\n".join(addresses).encode()
        return await self._send(lambda model: model.set_addresses(self.account, text))

    async def ready(self) -> Receipt:
        return await self._send(lambda model: model.ready(self.account))

    async def submit_update(
        self, round_: int, digest: Digest, weight: int, metric: int, flags: ValidationReportFlag
    ) -> Receipt:
        return await self._send(lambda model: model.submit_update(self.account, round_, digest, weight, metric, flags))

    async def advance(self, idle: Sequence[int] = ()) -> Receipt:
        return await self._send(lambda model: model.advance(self.account, tuple(idle)))

    async def finalize(
        self, round_: int, excluded: Bitmap, merged: Digest, slices: Sequence[Digest], signatures: Sequence[Signed]
    ) -> Receipt:
        inputs = self._chain.model.inputs

        def signer(mask: int, signature: bytes) -> Address:
            body = Attestation(round_, inputs, excluded, merged, tuple(slices), mask)
            return (
                recover_address(signing_digest(body, self._chain.domain, keccak256), signature)
                or INVALID_SIGNER_ADDRESS
            )

        masks = [(s.body.mask if isinstance(s.body, Attestation) else 0, s.signature) for s in signatures]
        signed = [(mask, signer(mask, signature)) for mask, signature in masks]
        return await self._send(
            lambda model: model.finalize(self.account, round_, excluded, merged, tuple(slices), signed),
            FinalizeCall(round_, excluded, merged, tuple(slices), tuple(masks)),
        )

    async def leave(self) -> Receipt:
        return await self._send(lambda model: model.leave(self.account))

    async def execute(self, vote: Vote, signatures: Sequence[bytes]) -> Receipt:
        signers = self._recover_signers(vote, signatures)
        return await self._send(
            lambda model: model.execute(self.account, vote, signers), ExecuteCall(vote, tuple(signatures))
        )

    async def stop_abandoned(self) -> Receipt:
        return await self._send(lambda model: model.stop_abandoned(self.account))

    async def report(self, metric: int, flags: ValidationReportFlag) -> Receipt:
        return await self._send(lambda model: model.report(self.account, metric, flags))

    async def resend_pending(self) -> None:
        """Do nothing, because transactions are mined immediately and are never pending."""
        await trio.lowlevel.checkpoint()


async def _return_after_trio_checkpoint[ValueT](value: ValueT) -> ValueT:
    """Return `value` after letting other tasks run, as a read from a real chain would."""
    await trio.lowlevel.checkpoint()
    return value
