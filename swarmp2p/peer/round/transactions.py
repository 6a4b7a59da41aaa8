"""The transactions of a round: those for this member's participation, and those that any member may send."""

from collections.abc import Awaitable, Callable

import trio

from swarmp2p import timeouts
from swarmp2p.control.chain.interface import Receipt
from swarmp2p.core.actions import SendAdvance, SendFinalize, SendReady, SendReport, SendStop, SendUpdate
from swarmp2p.core.errors import TransactionFailed
from swarmp2p.core.types import Digest, Phase
from swarmp2p.peer.context import Context

COMPETING_TRANSACTION_TIMEOUT = 1.0
"""Seconds to wait after a failed transaction for the chain view to show that another member was first."""


class TransactionSender:
    """The action handlers that send this peer's transactions to the contract.

    Args:
        context: The peer's shared state.
        announce: A function that notifies the other members of an update that is about to be submitted.
        changed: A function that notifies all members that the chain has changed.
    """

    def __init__(
        self, context: Context, announce: Callable[[int, Digest], None], changed: Callable[[int], None]
    ) -> None:
        self._ctx = context
        self._announce = announce
        self._changed = changed

    async def ready(self, action: SendReady) -> None:
        """Change this member's status in the contract from IDLE to ACTIVE, so that rounds wait for its updates."""
        await self._send_own(self._ctx.contract.ready())

    async def report(self, action: SendReport) -> None:
        """Submit to the contract this member's validation result for the swarm's final merged model."""
        try:
            await self._send_own(self._ctx.contract.report(action.metric, action.flags))
        except TransactionFailed:  # The other reports may have sufficed, and the swarm may have been reopened since.
            if not await self._sees(lambda: self._ctx.view.phase is not Phase.STOPPED):
                raise

    async def _send_own(self, sending: Awaitable[Receipt]) -> None:
        receipt = await sending
        self._ctx.contract.look()
        await self._ctx.wait_for_block(receipt.block_number)

    async def submit(self, action: SendUpdate) -> None:
        """Submit this member's model update to the contract, together with its validation result for the current global
        model.
        """
        ctx = self._ctx
        ctx.report_step("submit", action.round)
        # This is usually a repeat. However, an update that was trained before its round, or in an aborted round, is new
        # to the others.
        self._announce(action.round, action.digest)
        try:
            receipt = await ctx.contract.submit_update(
                action.round, action.digest, action.weight, action.metric, action.flags
            )
        except TransactionFailed as failure:
            is_late = failure.error in ("WrongPhase", "WrongRound")
            if is_late and await self._sees(
                lambda: (ctx.view.round, ctx.view.phase) != (action.round, Phase.COLLECTING)
            ):
                return  # The round's log says why it lacks this update.
            raise
        except trio.Cancelled:  # On validators, the view usually shows the submission before the receipt is requested.
            if (me := ctx.view.member(ctx.store.me)) is not None and me.last_round == action.round:
                ctx.emit("submitted", action.round, gas=0)
            raise
        ctx.emit("submitted", action.round, gas=receipt.gas_used)
        if receipt.sealed:
            self._changed(action.round)
        elif ctx.is_sparse_swarm:
            # In a sparse swarm, a single submission is worth a poll only if it is this member's own.
            ctx.contract.look()
        await ctx.wait_for_block(receipt.block_number)

    async def advance(self, action: SendAdvance) -> None:
        """Send the transaction that makes the contract act on an expired timeout of the current round."""
        await self._send_shared(self._ctx.contract.advance(action.idle))

    async def stop(self, action: SendStop) -> None:
        """Stop a swarm that has been abandoned."""
        await self._send_shared(self._ctx.contract.stop_abandoned())

    async def finalize(self, action: SendFinalize) -> None:
        """Record the round's merged model in the contract, or record that there is none."""
        self._ctx.report_step("finalize", action.round)
        await self._send_shared(
            self._ctx.contract.finalize(action.round, action.excluded, action.merged, action.slices, action.signatures)
        )

    async def _send_shared(self, sending: Awaitable[Receipt]) -> None:
        """Send a transaction that any member may send. It also counts as a success if another member was first."""
        ctx, before = self._ctx, self._round_state()
        try:
            receipt = await sending
        except TransactionFailed:
            if await self._sees(lambda: self._round_state() != before):
                return
            raise
        ctx.emit("sent", before[0], gas=receipt.gas_used)
        self._changed(before[0])
        await ctx.wait_for_block(receipt.block_number)

    async def _sees(self, condition: Callable[[], bool]) -> bool:
        """Return whether the contract's state soon shows that another member's transaction came first."""
        self._ctx.contract.look()
        return await self._ctx.wait_for_view(condition, timeouts.adapt(COMPETING_TRANSACTION_TIMEOUT))

    def _round_state(self) -> tuple[int, ...]:
        """Return the fields of the contract's state that change when any member advances or finalizes a round, or stops
        the swarm.
        """
        view = self._ctx.view
        return view.round, view.phase, view.threshold, view.active
