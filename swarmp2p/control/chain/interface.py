"""The `Control` protocol, which defines the swarm contract operations that a peer needs from any ledger."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from swarmp2p.common.journal import PendingTransaction
from swarmp2p.core.chain_view import Member, RoundResult, View
from swarmp2p.core.config import Config
from swarmp2p.core.messages import Invite, Signed, Vote
from swarmp2p.core.types import Address, Bitmap, Digest, ValidationReportFlag

__all__ = ["Control", "PendingTransaction", "Receipt", "RoundResult", "TransactionJournal"]


@dataclass(frozen=True, slots=True)
class Receipt:
    """The receipt of a transaction that succeeded."""

    hash: bytes
    block_number: int
    gas_used: int
    contract: Address | None = None
    """The address of the created contract, if the transaction was a deployment."""
    topics: tuple[bytes, ...] = ()
    """The first topic of each log, which identifies the events that the transaction emitted."""
    sealed: bool = False
    """Whether the transaction was the update submission that sealed a round."""


class TransactionJournal(Protocol):
    """Durable storage for signed transactions, which are written to it before they are sent.

    See docs/reference/protocol.md, section 10. The methods may block.
    """

    def save(self, intent: str, nonce: int, raw: bytes) -> None:
        """Store a transaction, and return only once it is on disk.

        Earlier transactions with the same `intent` label are kept if they have the same nonce.

        Args:
            intent: A label that identifies the purpose of the transaction.
            nonce: The transaction's nonce.
            raw: The signed transaction.
        """

    def done(self, intent: str) -> None:
        """Remove the transactions saved under the label `intent`, because one of them was mined or none can be mined
        any more.

        Args:
            intent: The label that was passed to `save`.
        """

    def pending(self) -> Sequence[PendingTransaction]:
        """Return the saved transactions that `done` has not removed yet, in the order of saving."""


class Control(Protocol):
    """The interface through which a peer reads and calls the swarm contract.

    Every method that uses the chain raises `ChainUnreachable` if no endpoint responds. Methods that send a transaction
    raise `TransactionFailed` if the contract rejects it, and do so before any gas is spent if the rejection can be
    predicted.
    """

    @property
    def address(self) -> Address:
        """The address of the contract."""

    @property
    def account(self) -> Address:
        """The address of the account that signs transactions."""

    @property
    def notices_at_once(self) -> bool:
        """Whether `wait_for_change` notices new blocks immediately, so that other members need not notify this peer of
        changes.
        """

    async def config(self) -> Config:
        """Return the swarm's immutable configuration (protocol section 2)."""
        ...

    async def domain(self) -> bytes:
        """Return the contract's 32-byte EIP-712 domain separator."""
        ...

    async def state(self) -> View:
        """Return the contract's state at the latest block, which the protocol calls `view()`."""
        ...

    async def wait_for_change(self, seen: View | None, timeout: float) -> View:
        """Wait until the contract's state differs from `seen`.

        Args:
            seen: The last known state, or `None` to return the current state immediately.
            timeout: The maximum time to wait, in seconds.

        Returns:
            The changed state, or the unchanged state after the timeout.
        """
        ...

    def look(self) -> None:
        """Make a running `wait_for_change` poll the chain immediately."""

    async def result(self, round_: int) -> RoundResult:
        """Return the outcome that the contract has recorded for a training round, including the hash of its merged
        model.

        Args:
            round_: The round number.

        Returns:
            The round's result, whose `merged` is `NO_DIGEST` if the round had no merge.
        """
        ...

    async def addresses(self) -> dict[Address, tuple[str, ...]]:
        """Return the multiaddrs of every member that has a slot in the contract's member list, by the member's account
        address.
        """
        ...

    async def enrol(self, invite: Invite, signatures: Sequence[bytes], addresses: Sequence[str]) -> Receipt:
        """Join the swarm with an invitation.

        Args:
            invite: The content that the inviters signed: the invitee and the conditions of its membership.
            signatures: The inviters' signatures.
            addresses: The multiaddrs at which this member can be reached.

        Returns:
            The transaction's receipt.
        """
        ...

    async def set_addresses(self, addresses: Sequence[str]) -> Receipt:
        """Publish the network addresses at which this member can be reached.

        Args:
            addresses: The member's multiaddrs, which replace the previous ones.

        Returns:
            The transaction's receipt.
        """
        ...

    async def ready(self) -> Receipt:
        """Change this member's status from `IDLE` to `ACTIVE`, so that training rounds wait for its updates, and return
        the transaction's receipt.
        """
        ...

    async def submit_update(
        self, round_: int, digest: Digest, weight: int, metric: int, flags: ValidationReportFlag
    ) -> Receipt:
        """Record the hash of this member's model update for a round, together with its validation result for the latest
        merged model (the head).

        Args:
            round_: The round number.
            digest: The digest of the update file.
            weight: The weight of the update in the merge.
            metric: The head model's validation metric, as a fixed-point number with six decimals.
            flags: The `ValidationReportFlag` bits, such as whether the model improved or reached the target.

        Returns:
            The transaction's receipt.
        """
        ...

    async def advance(self, idle: Sequence[int] = ()) -> Receipt:
        """Move the training round to its next phase if that is due, and mark unresponsive members as `IDLE`, so that
        rounds no longer wait for them.

        Args:
            idle: The indices of the members that have missed too many rounds.

        Returns:
            The transaction's receipt.
        """
        ...

    async def finalize(
        self, round_: int, excluded: Bitmap, merged: Digest, slices: Sequence[Digest], signatures: Sequence[Signed]
    ) -> Receipt:
        """Record the hash of a round's merged model, together with members' signatures (attestations) that confirm
        every slice of the model.

        Args:
            round_: The round number.
            excluded: The bitmap of members whose updates were left out of the merge.
            merged: The digest of the merged model.
            slices: The digest of each slice (range of chunks) of the merged model.
            signatures: The signed attestations. The implementation sorts them by signer.

        Returns:
            The transaction's receipt.
        """
        ...

    async def member(self, account: Address) -> Member:
        """Look up a member, including one that has left or was expelled.

        Args:
            account: The member's address.

        Returns:
            The member. An account that never enrolled has status `NONE` and membership term number 0.
        """
        ...

    async def leave(self) -> Receipt:
        """End this account's membership, and return the transaction's receipt. Its slot in the contract's member list
        is free from the next round on.
        """
        ...

    async def execute(self, vote: Vote, signatures: Sequence[bytes]) -> Receipt:
        """Execute a vote that more than half of the voters have signed. Any account may send it.

        Args:
            vote: The decision to execute.
            signatures: The voters' signatures.

        Returns:
            The transaction's receipt.
        """
        ...

    async def stop_abandoned(self) -> Receipt:
        """Stop a swarm that has produced no merged model for `abandon_after` seconds, and return the transaction's
        receipt. Any account may do this.
        """
        ...

    async def report(self, metric: int, flags: ValidationReportFlag) -> Receipt:
        """Record this member's validation result for the final merged model after the swarm has stopped.

        Args:
            metric: The validation metric, as a fixed-point number with six decimals.
            flags: The `ValidationReportFlag` bits, such as whether the model improved or reached the target.

        Returns:
            The transaction's receipt.
        """
        ...

    async def resend_pending(self) -> None:
        """Resend the journaled transactions that may not have been mined before a restart."""
        ...
