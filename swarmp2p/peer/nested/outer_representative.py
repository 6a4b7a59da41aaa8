"""The speaker, which is the one inner member that runs a peer in the outer swarm (docs/reference/protocol.md, section 13).

It uses a separate key for each period in which it is the speaker.
"""

import contextlib
import logging
from collections.abc import AsyncIterator, Mapping, Sequence
from contextvars import ContextVar
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.home import KEY_FILE, key_of
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.faucet import ETHER_TRANSFER_GAS, fund, transfer_native_currency
from swarmp2p.control.chain.fees import FeeOracle
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.founder_agreement import Consent
from swarmp2p.control.terms.invitation import verify_invitation
from swarmp2p.core.errors import ContentUnavailable, SwarmError, TransactionFailed
from swarmp2p.core.types import Address, Digest, Phase
from swarmp2p.ml.merge.genesis import initial_model_file
from swarmp2p.ml.merge.tensors import copy_tensors
from swarmp2p.peer.extension import Swarm, Work
from swarmp2p.peer.hosting.hosted_member import MemberSetup, open_member
from swarmp2p.peer.nested.inner_member import NestedSwarmCoordinator
from swarmp2p.peer.nested.outer_swarm import Outer
from swarmp2p.peer.nested.speaker_state import awaits_outer_model, total_aggregation_weight
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.swarm_peer import SwarmPeer

OUTER_PEER_DATA_SUBDIR = "outer"
"""The directory in a member's home that is the home of its peer in the outer swarm."""
GAS_RESERVE_PER_OUTER_ROUND = 4_000_000
"""The gas that the speaker's key must be able to pay for before each outer round.

This is enough for the merge of the largest swarm.
"""

_log = logging.getLogger(__name__)
_is_outer_swarm_task = ContextVar("is_outer", default=False)
"""Whether the current task belongs to a peer in an outer swarm."""


def _prefix_outer_swarm_log_record(record: logging.LogRecord) -> bool:
    """Add a prefix to log records that concern the higher-level (outer) swarm. A member that represents its own swarm
    there runs a peer in each, and both write to the same log.
    """
    if _is_outer_swarm_task.get():
        record.msg = f"Outer swarm: {record.msg}"
    return True


def _mark_logs_as_outer_swarm() -> None:
    """Mark the log records of this task, and of the tasks that it starts, as coming from the outer swarm."""
    _is_outer_swarm_task.set(True)
    for name in [*logging.root.manager.loggerDict]:
        if name.startswith(("swarmp2p.peer.", "swarmp2p.dataplane.network.")) and ".nested." not in name:
            logging.getLogger(name).addFilter(_prefix_outer_swarm_log_record)


class InnerSwarmAsLearnerAdapter:
    """A `Learner` that presents a whole (inner) swarm as a single participant to the higher-level (outer) swarm. The
    inner swarm has already done the training when it is called.
    """

    shares_statistics = True
    """Its weights are a mean of updates that the inner members have already trained and checked."""

    def __init__(self, inner_member: NestedSwarmCoordinator) -> None:
        self._inner_member = inner_member
        self.weights = Path()
        self.weight = 1
        self.finished = False

    def train(self, interval: int) -> None:
        """Do nothing, because the members of the swarm that this learner stands for have already trained in their own
        rounds.
        """

    def evaluate(self) -> float | None:
        """Return the validation metric on the data of the member that represents this (inner) swarm in the higher-level
        (outer) swarm, or None if the inner swarm hides metrics and the outer does not.
        """
        inner, outer = self._inner_member.swarm.terms, self._inner_member.outer
        return None if inner.only_votes and not outer.only_votes else self._inner_member.metrics.get(outer.metric.name)

    def get_weights(self) -> Path:
        """Return the file with the weights that the inner swarm has trained."""
        return self.weights

    def set_weights(self, weights: Path) -> None:
        """Do nothing, because the members of the swarm that this learner stands for each load the merged model from
        their own file store.
        """

    def privacy_spent(self) -> Mapping[str, Any] | None:
        """Return how much differential privacy budget the member that represents this swarm has spent on its own data,
        or None if it has no budget. If it has spent none, return the limit that the inner members each enforce.
        """
        inner = self._inner_member.swarm
        report = inner.models.privacy_spent()
        if inner.terms.epsilon is None or (report and report.get("epsilon")):
            return report
        return {**(report or {}), "epsilon": inner.terms.epsilon}


class OuterSwarmRepresentative:
    """A background task of each member of an inner swarm. Whenever that member is chosen to represent its swarm (as the
    speaker), the task runs a second peer in the higher-level (outer) swarm.
    """

    _outer: Swarm
    """The outer swarm, while this member has a peer in it."""

    def __init__(self, inner_member: NestedSwarmCoordinator, outer: Outer) -> None:
        self._inner_member, self._outer_settings = inner_member, outer
        self._inner, self._rpc = inner_member.swarm, inner_member.delegate.rpc
        self._home = inner_member.swarm.home / OUTER_PEER_DATA_SUBDIR
        self._learner = InnerSwarmAsLearnerAdapter(inner_member)

    async def run(self) -> None:
        """Represent this member's swarm in the higher-level (outer) swarm whenever this member is chosen to, until
        cancelled.

        A representative that cannot do its job stops sending heartbeats, so that the next one is chosen.
        """
        inner_member = self._inner_member
        while True:
            await inner_member.wait_until(lambda: inner_member.is_speaker)
            try:
                with unwrapped():
                    async with trio.open_nursery() as nursery:
                        nursery.start_soon(self._send_heartbeats)
                        nursery.start_soon(self._run_outer_peer)
                        await inner_member.wait_until(lambda: not inner_member.is_speaker)
                        nursery.cancel_scope.cancel()
            except SwarmError as error:
                failure = error
            else:
                continue
            finally:
                inner_member.is_serving = False
                inner_member.pin_models()
                inner_member.notify_change()
            with contextlib.suppress(SwarmError):
                await inner_member.refresh()
            if inner_member.is_speaker:  # Otherwise, the error only means that its key was replaced, as expected.
                _log.warning("This member could not represent its swarm in the outer swarm: %s", failure)
                with trio.move_on_after(2 * inner_member.speaker_timeout):
                    await inner_member.wait_until(lambda: not inner_member.is_speaker)

    async def _send_heartbeats(self) -> None:
        while True:
            self._inner_member.announce_state()
            await trio.sleep(self._inner_member.heartbeat_interval)

    async def _run_outer_peer(self) -> None:
        inner_member, settings = self._inner_member, self._outer_settings
        inner_member.is_serving = True
        await self._enroll_delegate()
        key = await self._get_outer_key()
        await fund_representative_account(self._rpc, self._inner.key, key.address)
        if inner_member.seat.key != key.address:
            outer, domain = inner_member.outer, await inner_member.contract.domain()
            consent = Consent.by(key, inner_member.delegate.address, outer.chain_id, outer.contract, domain)
            self._report_step("speak")
            await inner_member.delegate.set_outer_key(key.address, consent.signature)
        options = PeerOptions(
            learner=self._learner, weight=lambda: self._learner.weight, home=self._home, listen=settings.listen,
            announce=settings.announce, sync_interval=1, on_step=settings.on_step,
            settings=replace(inner_member.outer.settings, speculative=False, overlap=False), extensions=[self],
        )  # fmt: skip
        _mark_logs_as_outer_swarm()
        async with (
            open_member(MemberSetup.of(options, settings.manifest)) as member,
            SwarmPeer._run_member(member) as peer,
        ):
            while True:
                async for _ in peer.rounds():
                    pass
                inner_member.is_serving = False
                inner_member.notify_change()
                await inner_member.wait_until(lambda: self._outer.view.phase is not Phase.STOPPED)
                inner_member.is_serving = True
                await inner_member.wait_until(lambda: self._outer.view.phase is Phase.STOPPED)

    def start(self, swarm: Swarm) -> None:
        """Connect a new peer in the outer swarm to the inner swarm, as its `Extension`."""
        self._outer = swarm
        swarm.models.take_over(as_files=True)
        swarm.guard_work(partial(self._guard_work, swarm))
        swarm.start_soon(self._inner_member.forward_changes, swarm)
        swarm.start_soon(self._announce_outer_stop, swarm)

    def _report_step(self, name: str) -> None:
        if self._outer_settings.on_step is not None:
            self._outer_settings.on_step(name, self._inner_member.seat.round, None)

    async def _enroll_delegate(self) -> None:
        """Enroll the contract that stands for this swarm (its delegate) as a member of the higher-level (outer) swarm,
        or renew that membership, if the invitation has not been used yet.
        """
        inner_member = self._inner_member
        await inner_member.refresh()
        if inner_member.seat.enrolments == inner_member.invitation.invite.term:
            await inner_member.delegate.enrol(
                inner_member.invitation.invite, await verified_invitation_signatures(inner_member)
            )

    async def _get_outer_key(self) -> Key:
        """Return the key with which to sign for this swarm in the higher-level (outer) swarm: this member's previous
        one if no one else has represented the swarm since, or else a new one.

        Each key is thus used by one process with one record of what it has signed, and never signs two contradictory
        messages.
        """
        inner_member, key_file = self._inner_member, self._home / KEY_FILE
        if key_file.exists():
            key = key_of(self._home)
            if key.address == inner_member.seat.key or await inner_member.contract.owner_of(key.address) == key.address:
                return key
            await sweep_representative_account(self._rpc, key, self._inner.key.address)
            # The key file is deleted last.
            for stale_file in (*self._home.glob("journal.sqlite*"), *self._home.glob("residual*"), key_file):
                stale_file.unlink()
        key = Key.generate()
        await trio.to_thread.run_sync(save_key, key, key_file)
        return key

    async def _announce_outer_stop(self, outer: Swarm) -> None:
        """Notify this swarm's members as soon as the higher-level (outer) swarm stops or resumes training, even if
        there is no new model.
        """
        inner_member = self._inner_member
        while True:
            await inner_member.wait_until(
                lambda: (outer.view.phase is Phase.STOPPED) != (inner_member.final_state is not None)
            )
            with contextlib.suppress(SwarmError):
                await inner_member.refresh()
            inner_member.announce_state()
            await trio.sleep(inner_member.heartbeat_interval)

    # Actions of the outer peer

    @contextlib.asynccontextmanager
    async def _guard_work(self, outer: Swarm, work: Work) -> AsyncIterator[None]:
        if work.kind == "fetch":
            await trio.to_thread.run_sync(self._copy_from_inner_store, outer, work.model)
        elif work.kind == "apply":
            await self._pass_to_inner_swarm(outer, work.model)
        elif work.kind == "train":
            await self._wait_for_inner_result(outer, work.model)
        yield

    def _copy_from_inner_store(self, outer: Swarm, model: Digest) -> None:
        """Copy a model from this member's file store for its own (inner) swarm to its store for the higher-level
        (outer) swarm, to avoid downloading it. This call blocks.

        This matters for the initial model, which no other outer member may have.
        """
        inner_store, inner_genesis = self._inner.models, self._inner.config.genesis
        if inner_store.has(model):
            outer.models.add(inner_store.path(model))
        elif model == outer.config.genesis and inner_store.has(inner_genesis) and self._inner_member.rule.HEADS:
            with initial_model_file(
                self._inner_member.rule, inner_store.path(inner_genesis)
            ) as genesis:  # This adds the outer rule's own tensors.
                outer.models.add(genesis)

    async def _pass_to_inner_swarm(self, outer: Swarm, model: Digest) -> None:
        """Make this member's own (inner) swarm load the latest merged model of the higher-level (outer) swarm, once it
        has finished training from the previous one.
        """
        inner_member, inner_store, best = self._inner_member, self._inner.models, outer.view.best
        self._report_step("bring")
        inner_member.pin_models(model, best)
        with contextlib.suppress(ContentUnavailable):
            if not await self._inner.models.is_intact(best):
                await outer.models.fetch(best)
        for digest in {model, best}:
            if not inner_store.has(digest) and outer.models.has(digest):
                await trio.to_thread.run_sync(inner_store.add, outer.models.path(digest))
        await fund_representative_account(self._rpc, self._inner.key, outer.address)

        def needs_no_begin() -> bool:
            return inner_member.final_state is not None or inner_member.seat.model == model

        await inner_member.wait_until(
            lambda: (
                needs_no_begin() or awaits_outer_model(self._inner.view, inner_member.seat) or inner_member.is_stuck()
            )
        )
        if not needs_no_begin() and outer.view.phase is not Phase.STOPPED:
            self._report_step("begin")
            try:
                await inner_member.delegate.begin_from_outer_head(model)
            finally:
                inner_member.request_refresh()
            await inner_member.refresh()
            inner_member.announce_state()
        await inner_member.wait_until(
            lambda: (
                inner_member.has_applied_newest()
                and inner_member.applied_model is not None
                and inner_member.applied_model[0] == model
            )
        )
        if inner_member.final_state is not None:
            # This speaker's report lets the other speakers exit, but a successor in this swarm would need the model
            # from them.
            with trio.move_on_after(self._inner.settings.linger):
                await inner_member.wait_until(
                    lambda: inner_member.final_state is None or inner_member.others_have_final_model()
                )

    async def _wait_for_inner_result(self, outer: Swarm, model: Digest) -> None:
        """Wait until the inner swarm has finished training from `model`. A stopped swarm returns the model unchanged."""
        inner_member, inner, learner = self._inner_member, self._inner, self._learner
        if inner_member.seat.model != model:  # The outer swarm was reopened on its final model.
            await self._pass_to_inner_swarm(outer, model)
        await inner_member.wait_until(
            lambda: (
                inner_member.seat.model == model
                and awaits_outer_model(inner.view, inner_member.seat)
                and inner.models.holds_head
            )
        )
        learner.weight, learner.finished = (
            total_aggregation_weight(inner.view),
            inner.view.merged_rounds == inner_member.seat.begun_at,
        )
        if learner.finished:
            schema, unchanged_weights = await outer.models.weights_schema(), self._home / "weights.safetensors"
            await trio.to_thread.run_sync(copy_tensors, outer.models.path(model), unchanged_weights, schema)
            learner.weights = unchanged_weights
        else:
            learner.weights = inner.models.path(inner.view.head)


async def verified_invitation_signatures(inner_member: NestedSwarmCoordinator) -> Sequence[bytes]:
    """Verify the invitation for this member's swarm to join a higher-level (outer) swarm, and return the signatures
    that are needed to enroll there.

    Raises:
        InvitationRefused: If the invitation is not valid.
    """
    contract, outer = inner_member.contract, inner_member.outer
    return verify_invitation(
        inner_member.invitation, chain_id=outer.chain_id, contract=outer.contract, domain=await contract.domain(),
        config=outer.config(), view=await contract.state(), me=await contract.member(inner_member.delegate.address),
        now=inner_member.swarm.now,
    )  # fmt: skip


async def _gas_price(rpc: RpcClient, payer: Address) -> int:
    """Return the price in wei per unit of gas that a transaction offers."""
    fees = await FeeOracle(rpc, payer).fees()
    return fees.cap if fees.price is None else fees.price


async def fund_representative_account(rpc: RpcClient, member: Key, key: Address) -> None:
    """Ensure that `key`, with which a member represents its swarm in a higher-level (outer) swarm, can pay the gas for
    one round there.

    The chain's faucet is tried first. Otherwise, `member` tops the key up to twice the required amount.

    Raises:
        TransactionFailed: If the member does not have enough funds.
    """
    needed = GAS_RESERVE_PER_OUTER_ROUND * await _gas_price(rpc, member.address)
    balance = await rpc.number("eth_getBalance", f"0x{key.hex()}", "latest")
    if balance >= needed:
        return
    with contextlib.suppress(TransactionFailed):
        if await fund(rpc, key):
            return
    await transfer_native_currency(rpc, member, key, 2 * needed - balance)


async def sweep_representative_account(rpc: RpcClient, key: Key, member: Address) -> None:
    """Send the remaining balance of `key`, which was used to represent a swarm in a higher-level (outer) swarm, back to
    the member that funded it.
    """
    remaining = await rpc.number("eth_getBalance", f"0x{key.address.hex()}", "latest")
    # Reserve twice the fee, because the price may rise in the meantime.
    remaining -= 2 * ETHER_TRANSFER_GAS * await _gas_price(rpc, key.address)
    if remaining > 0:
        try:
            await transfer_native_currency(rpc, key, member, remaining)
        except TransactionFailed as error:  # A lost refund is no reason to leave the swarm without a speaker.
            _log.warning(
                "Could not recover the funds left in 0x%s, a temporary account for transaction fees: %s",
                key.address.hex(),
                error,
            )
