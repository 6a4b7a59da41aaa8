"""`NestedPeer`, the class that an application embeds if its swarm is a member of another swarm."""

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NoReturn, Self, Unpack, cast

import trio

from swarmp2p.common.files import expand_user
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.outages import retry_until_chain_reachable
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ConfigError, InvitationRefused, SwarmError
from swarmp2p.core.model_judgment import is_best_judged
from swarmp2p.core.types import Address, Phase
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.ml.merge.nesting import reject_speculative_training_options
from swarmp2p.peer.blocking import BlockingSwarmPeer
from swarmp2p.peer.events import Result, Round
from swarmp2p.peer.extension import Swarm
from swarmp2p.peer.files.saved_models import ModelKind
from swarmp2p.peer.hosting.hosted_member import MemberSetup, open_member
from swarmp2p.peer.nested.delegate_contract import OuterMembershipContractClient
from swarmp2p.peer.nested.inner_member import NestedSwarmCoordinator
from swarmp2p.peer.nested.outer_representative import OuterSwarmRepresentative, verified_invitation_signatures
from swarmp2p.peer.nested.outer_swarm import Outer, require_nestable_swarms
from swarmp2p.peer.nested.speaker_state import OuterSwarmModelInfo
from swarmp2p.peer.options import LearnerAndOpenKeywords, PeerOptions
from swarmp2p.peer.record.merged_models import MergedModels, ModelVersion, fetch_final_model
from swarmp2p.peer.runtime.asyncio_bridge import bridge_for_running_loop, runs_in_peer_thread
from swarmp2p.peer.runtime.round_stream import CompletedRoundIterator, CompletedRoundStream
from swarmp2p.peer.swarm_peer import SwarmPeer


class NestedPeer(SwarmPeer):
    """A member of an inner swarm that takes part in an outer swarm as a single member.

    Rounds, models and the result refer to the outer swarm. Status, events, votes and invitations refer to the inner
    swarm. Create one with `open`.

    Args:
        context: The inner peer's opened layers and shared state, which `open` creates.

    Example:
        ```python
        outer = Outer("outer/swarm.toml", "outer/invitation.json")
        async with NestedPeer.open("swarm.toml", outer=outer, learner=learner, weight=1000) as peer:
            async for round_ in peer.rounds():
                print(round_)
        ```
    """

    _inner_member: NestedSwarmCoordinator

    def _follow(self, inner_member: NestedSwarmCoordinator) -> None:
        """Report the outer swarm's rounds and models in place of the inner swarm's."""
        self._inner_member = inner_member
        self._participation.models = _OuterModels(self, inner_member)
        self._outer_rounds = CompletedRoundStream()
        self._last_outer_round = 0
        self._outer_applied_at, self._trained_before_outer = trio.current_time(), 0.0

    @classmethod
    @asynccontextmanager
    async def open(  # type: ignore[override]
        cls, manifest: str | Path, *, outer: Outer, **options: Unpack[LearnerAndOpenKeywords]
    ) -> AsyncIterator["NestedPeer"]:
        """Take part in an inner swarm, and through it in an outer swarm, for the duration of an `async with` block.

        This can raise all errors of `SwarmPeer.open`, in addition to those below.

        Args:
            manifest: The path of the inner swarm's `swarm.toml`.
            outer: The outer swarm and the settings for taking part in it.
            **options: Keyword arguments of `SwarmPeer.open` for the inner swarm. Per-site evaluation (`share_results`,
                `share_local_model` and `local_model`) is not supported.

        Yields:
            The running peer.

        Raises:
            ConfigError: If the two swarms are incompatible.
            WrongChain: If the outer invitation is not for this swarm's delegate.
            InvitationRefused: If the outer invitation is invalid, for another swarm, or only for an observer.
        """
        bridge = bridge_for_running_loop("NestedPeer")
        if not isinstance(outer, Outer):
            raise ConfigError(
                f"Invalid value for `outer`: {outer!r:.60}.",
                'Pass an `Outer` object, for example: Outer("outer/swarm.toml", "invitation.json").',
            )
        arguments: dict[str, Any] = {**options}
        report = arguments.pop("on_message", None)
        peer_options = PeerOptions(**arguments)
        if (
            peer_options.share_results in ("numbers", "table", "exact")
            or peer_options.share_local_model
            or peer_options.local_model
        ):
            raise ConfigError(
                "Nested swarms do not support per-site evaluation results.",
                "Omit the options `share_results`, `share_local_model` and `local_model`.",
            )
        peer_options = replace(peer_options, on_step=bridge.wrap_step_hook(peer_options.on_step))
        outer = replace(outer, on_step=bridge.wrap_step_hook(outer.on_step))
        opening = cls._open_nested_in_trio(MemberSetup.of(peer_options, manifest, report), outer)
        with simplify_user_facing_errors():
            async with bridge.run(opening) as peer:
                yield peer

    @classmethod
    @asynccontextmanager
    async def _open_nested_in_trio(cls, setup: MemberSetup, outer: Outer) -> AsyncIterator["NestedPeer"]:
        inner = load_manifest(setup.manifest)
        outer_manifest = load_manifest(expand_user(outer.manifest))
        require_nestable_swarms(inner, outer_manifest, 1)  # Check compatibility before this member joins anything.
        reject_speculative_training_options(setup.options.settings or inner.settings)
        invitation = _load_outer_invitation(outer_manifest, expand_user(outer.invitation))

        extension = _InnerSwarmAccess()
        options = replace(setup.options, extensions=[*setup.options.extensions, extension])
        async with open_member(replace(setup, options=options)) as member:
            inner_member = await retry_until_chain_reachable(
                lambda: _create_nested_swarm_coordinator(extension.swarm, outer_manifest, invitation, outer.patience)
            )
            extension.swarm.guard_work(inner_member.guard_work)
            async with cls._run_member(member) as running, trio.open_nursery() as nursery:
                peer = cast("NestedPeer", running)
                peer._follow(inner_member)
                nursery.start_soon(peer._models.keep_saving)
                main_loop = peer._participation.main_loop
                nursery.start_soon(
                    inner_member.run, main_loop.delivery, main_loop.line.end, peer._on_outer_model_applied
                )
                nursery.start_soon(OuterSwarmRepresentative(inner_member, outer).run)
                nursery.start_soon(peer._end_rounds)
                try:
                    yield peer
                finally:
                    nursery.cancel_scope.cancel()

    @classmethod
    def _host(cls, *_: Any, **__: Any) -> NoReturn:
        raise ConfigError("A nested swarm cannot be created or joined with one call.", "Use NestedPeer.open().")

    def _on_outer_model_applied(self, model: OuterSwarmModelInfo, metrics: Mapping[str, float]) -> None:
        if model.round <= self._last_outer_round:
            return
        ctx, now = self._ctx, trio.current_time()
        seconds, training = now - self._outer_applied_at, ctx.site.learner.training_seconds - self._trained_before_outer
        self._last_outer_round, self._outer_applied_at, self._trained_before_outer = (
            model.round,
            now,
            ctx.site.learner.training_seconds,
        )
        self._outer_rounds.add(
            Round(
                number=model.round,
                phase=Phase.STOPPED if model.is_final else Phase.COLLECTING,
                leaders=(),
                merged=cid(model.digest, self._inner_member.outer.size),
                included=model.included,
                metric=metrics.get(ctx.manifest.metric.name),
                metrics=metrics,
                seconds=seconds,
                training=training,
                merged_rounds=model.merged_rounds,
                max_rounds=model.max_rounds,
            )
        )

    async def _end_rounds(self) -> None:
        inner_member = self._inner_member
        while True:
            await inner_member.wait_until(lambda: inner_member.finished)
            if (best := await fetch_final_model(self._ctx, self._models)) is not None:
                await inner_member.load_final_model(best.digest)
            self._outer_rounds.end()
            self._rounds.end()
            await inner_member.wait_until(lambda: not inner_member.finished)

    def rounds(self) -> AsyncIterator[Round]:
        """Iterate over the rounds of the outer swarm, in which this member's whole swarm is one member, as this member
        loads their merged models.

        The iteration ends when the outer swarm has stopped and no member needs this one any more.

        Returns:
            An async iterator that yields each round once. `included` counts outer members, and `leaders` and `reports`
            are empty.
        """
        return CompletedRoundIterator(self._outer_rounds, self._wait_for_event)

    def inner_rounds(self) -> AsyncIterator[Round]:
        """Iterate over the inner swarm's merged rounds until either swarm has stopped.

        Returns:
            An async iterator that yields each inner round once.
        """
        return super().rounds()

    @runs_in_peer_thread
    async def wait_for_round(self, after: int) -> None:
        """Wait until this member has loaded the merged model of a later round of the higher-level (outer) swarm, or
        that swarm has stopped.

        Args:
            after: The outer round number that the loaded model's round must exceed.
        """
        await self._inner_member.wait_until(lambda: self._last_outer_round > after or self._inner_member.finished)

    @property
    def speaker(self) -> str:
        """The address of the member that represents the inner swarm in the outer swarm."""
        return f"0x{self._inner_member.seat.speaker.hex()}"

    @property
    def result(self) -> Result:
        """The outcome of training in the higher-level (outer) swarm: why it stopped, its final and best models, and its
        number of rounds.

        Raises:
            SwarmError: If the outer swarm has not stopped yet.
        """
        final_state = self._inner_member.final_state
        if final_state is None:
            raise SwarmError(
                "The outer swarm has not stopped yet.", "Read `result` only after the loop over rounds() has finished."
            )
        is_judged = is_best_judged(final_state, self._inner_member.outer.contracts)
        reason = final_state.stop_reason.name.lower()
        rounds = final_state.merged_rounds
        return Result(reason, self.head, self.best, rounds, is_best_judged=is_judged, total_rounds=rounds)


class _InnerSwarmAccess:
    """The extension of an inner member's peer. Its coordinator follows once the chain has confirmed the delegate."""

    swarm: Swarm

    def start(self, swarm: Swarm) -> None:
        self.swarm = swarm
        swarm.models.take_over()


class _OuterModels(MergedModels):
    """The models of the outer swarm, as the members of the inner swarm receive them."""

    def __init__(self, peer: NestedPeer, member: NestedSwarmCoordinator) -> None:
        super().__init__(peer._ctx, lambda: member.finished)
        self._member = member
        self._manifest = member.outer
        self._rule = member.rule

    def current(self, kind: ModelKind) -> ModelVersion:
        if (model := self._member.model) is None:
            return ModelVersion(self._manifest.genesis, 0)
        return ModelVersion(model.best, model.best_round) if kind == "best" else ModelVersion(model.digest, model.round)

    def has_arrived(self, model: ModelVersion) -> bool:
        return self._member.has_applied_newest()

    def next_change_event(self) -> trio.Event:
        return self._member.next_change_event()

    def preferred_sources(self) -> list[Address]:
        return self._member.model_sources


def _load_outer_invitation(outer: Manifest, path: Path) -> Invitation:
    invitation = Invitation.load(path)
    if (invitation.chain_id, invitation.contract) != (outer.chain_id, outer.contract):
        raise InvitationRefused(
            f"The invitation {path} is for the swarm 0x{invitation.contract.hex()}, not for the outer swarm {outer.name!r}.",
            "Pass an invitation issued by the outer swarm. The invitation must be for the contract that links "
            "the two swarms (`swarmp2p delegate new` prints the contract's address).",
        )
    if not invitation.invite.max_weight:
        raise InvitationRefused(
            f"The invitation {path} is for an observer (a member that does not train), but an inner swarm must "
            f"take part in training.",
            "Ask for a new invitation, with --max-weight set to the total aggregation weight of the inner swarm's members.",
        )
    return invitation


async def _create_nested_swarm_coordinator(
    swarm: Swarm, outer: Manifest, invitation: Invitation, speaker_timeout: float
) -> NestedSwarmCoordinator:
    """Verify the outer swarm's contract and the contract through which the inner swarm is a member of it, using the
    inner peer's RPC nodes and key. Return the coordinator that keeps the peer in step with the outer swarm.
    """
    inner_contract = cast(SwarmContract, swarm.contract)
    contract = SwarmContract(inner_contract.rpc, outer.contract, swarm.key)
    await verify_deployed_swarm_contracts(inner_contract.rpc, outer, contract)
    delegate = OuterMembershipContractClient(inner_contract.rpc, invitation.invite.invitee, inner_contract.sender)
    seat = await delegate.check(swarm.terms, outer)
    inner_member = NestedSwarmCoordinator(swarm, delegate, seat, outer, contract, invitation, speaker_timeout)
    await inner_member.refresh()
    inner_member.require_member()
    if not inner_member.seat.enrolments:
        try:
            await verified_invitation_signatures(inner_member)
        except InvitationRefused:
            await inner_member.refresh()
            if not inner_member.seat.enrolments:  # Otherwise, the speaker has used the invitation in the meantime.
                raise
    return inner_member


class BlockingNestedPeer(BlockingSwarmPeer):
    """A `NestedPeer` with the blocking methods of `BlockingSwarmPeer`. Its `open` also takes `outer`.

    Example:
        ```python
        outer = Outer("outer/swarm.toml", "outer/invitation.json")
        with BlockingNestedPeer.open("swarm.toml", outer=outer, learner=learner, weight=1000) as peer:
            peer.run()
        ```
    """

    _PEER_CLASS = NestedPeer

    if TYPE_CHECKING:

        @classmethod
        def open(  # type: ignore[override]
            cls,
            manifest: str | Path,
            *,
            outer: Outer,
            timeout: float | None = None,
            **options: Unpack[LearnerAndOpenKeywords],
        ) -> Self: ...

    @property
    def speaker(self) -> str:
        """The address of the member that represents the inner swarm in the outer swarm."""
        return cast(NestedPeer, self._peer).speaker
