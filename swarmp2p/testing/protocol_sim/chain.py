"""The simulator's event loop and blockchain.

The chain runs the contract model on a pool of transactions, and mines a block only when the pool is not empty.
"""

import heapq
from collections.abc import Callable, Generator
from dataclasses import dataclass
from random import Random
from typing import Any, TypeAlias

from swarmp2p.core.actions import SendAdvance, SendFinalize, SendReady, SendReport, SendStop, SendUpdate
from swarmp2p.core.chain_view import View
from swarmp2p.core.contract_model import ContractModel, Reverted
from swarmp2p.core.messages import Attestation, Invite, Signed
from swarmp2p.core.types import Address

ScheduledEventCallback: TypeAlias = Callable[..., None]


class DiscreteEventLoop:
    """A discrete-event scheduler with a simulated clock. Times are in seconds from an arbitrary origin."""

    def __init__(self, start: float) -> None:
        self.now = start
        self.events = 0
        self._heap: list[tuple[float, int, ScheduledEventCallback, tuple[Any, ...]]] = []
        self._sequence = 0

    def call_at(self, time: float, call: ScheduledEventCallback, *args: Any) -> None:
        """Schedule `call(*args)` for the given time, or for now if that time has passed."""
        self._sequence += 1
        heapq.heappush(self._heap, (max(time, self.now), self._sequence, call, args))

    def call_later(self, delay: float, call: ScheduledEventCallback, *args: Any) -> None:
        """Schedule `call(*args)` for `delay` seconds from now."""
        self.call_at(self.now + delay, call, *args)

    def run(self, until: float, stopped: Callable[[], bool]) -> None:
        """Run scheduled calls until the time `until` is reached, none are left, or `stopped()` returns True."""
        heap = self._heap
        while heap and heap[0][0] <= until and not stopped():
            self.now, _, call, args = heapq.heappop(heap)
            self.events += 1
            call(*args)


@dataclass(frozen=True, slots=True)
class SimulatedSleep:
    """An awaitable that lets simulated time pass for a peer's coroutine. The peer may crash in the meantime."""

    seconds: float
    shielded: bool = False
    """Whether the pause runs to its end even if the action is canceled."""

    def __await__(self) -> Generator["SimulatedSleep"]:
        yield self


INVALID_SIGNER_ADDRESS = bytes(20)


@dataclass(frozen=True, slots=True)
class RegisterNodeKeyCall:
    """A simulated call of the contract's `nameKey`, which registers a new node key (the key with which the sender's
    peer signs) with that key's consent.
    """

    key: Address


ContractCall = SendReady | SendUpdate | SendAdvance | SendStop | SendFinalize | SendReport


@dataclass(frozen=True, slots=True)
class Transaction:
    """A simulated transaction: a contract call and its sender."""

    sender: Address
    call: ContractCall | Invite | RegisterNodeKeyCall


class SimChain:
    """A simulated blockchain that mines at multiples of `block_time`.

    No block is mined while the transaction pool is empty, so chain time stands still then.
    """

    def __init__(
        self,
        loop: DiscreteEventLoop,
        rng: Random,
        model: ContractModel,
        block_time: float,
        on_mined: Callable[[Transaction, str], None],
        on_changed: Callable[[], None],
    ) -> None:
        self._loop, self._rng, self.model, self._block_time = loop, rng, model, block_time
        self._on_mined, self._on_changed = on_mined, on_changed
        self._pool: list[Transaction] = []
        self._scheduled = False
        self._state: View | None = None

    def state(self) -> View:
        """Return the contract's state at the latest block."""
        if self._state is None:
            self._state = self.model.state()
        return self._state

    def submit(self, transaction: Transaction) -> None:
        """Add a transaction to the pool, and schedule a block if none is scheduled."""
        self._pool.append(transaction)
        if not self._scheduled:
            self._scheduled = True
            self._loop.call_at((self._loop.now // self._block_time + 1) * self._block_time, self._mine)

    def _mine(self) -> None:
        self._scheduled = False
        block = self.model.block
        block.number += 1
        block.timestamp = max(block.timestamp, int(self._loop.now))
        pool, self._pool = self._pool, []
        self._rng.shuffle(pool)
        for transaction in pool:
            try:
                execute_transaction(self.model, transaction)
            except Reverted as error:
                self._on_mined(transaction, error.name)
            else:
                self._on_mined(transaction, "")
        self._state = None
        self._on_changed()


def execute_transaction(model: ContractModel, transaction: Transaction) -> None:
    """Run a transaction on the Python model of the swarm's contract. A member's signature on a merged model (an
    attestation) counts only if its content matches the call.

    Raises:
        Reverted: If the contract rejects the transaction.
    """
    sender, call = transaction.sender, transaction.call
    if isinstance(call, SendUpdate):
        model.submit_update(sender, call.round, call.digest, call.weight, call.metric, call.flags)
    elif isinstance(call, SendFinalize):
        signers = [_recover_signer(model, call, signed) for signed in call.signatures]
        model.finalize(sender, call.round, call.excluded, call.merged, call.slices, signers)
    elif isinstance(call, SendAdvance):
        model.advance(sender, call.idle)
    elif isinstance(call, SendStop):
        model.stop_abandoned(sender)
    elif isinstance(call, SendReady):
        model.ready(sender)
    elif isinstance(call, SendReport):
        model.report(sender, call.metric, call.flags)
    elif isinstance(call, RegisterNodeKeyCall):
        model.name_key(sender, call.key, call.key)
    else:
        model.enrol(sender, call, model.config.founders[: model.config.k_invite], b"")


def _recover_signer(model: ContractModel, call: SendFinalize, signed: Signed) -> tuple[int, Address]:
    body = signed.body
    if not isinstance(body, Attestation):
        return 0, INVALID_SIGNER_ADDRESS
    expected = Attestation(call.round, model.inputs, call.excluded, call.merged, call.slices, body.mask)
    return body.mask, signed.signer if body == expected else INVALID_SIGNER_ADDRESS
