"""The behavior of a member of an inner swarm (docs/reference/protocol.md, section 13).

The member trains from the outer swarm's models, waits for the next one, and votes to replace an absent speaker.
"""

import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from functools import partial
from typing import TypeAlias

import trio

from swarmp2p import timeouts
from swarmp2p.common.durations import format_duration
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.chain_view import View
from swarmp2p.core.errors import ContentUnavailable, MessageRefused, NotAMember, QuotaExceeded, SwarmError
from swarmp2p.core.finishing import EXIT_GRACE_PERIOD
from swarmp2p.core.messages import Hint
from swarmp2p.core.types import Address, Digest, Phase, Status
from swarmp2p.dataplane.network.messages import decode_change_notification, encode_change_notification
from swarmp2p.ml.merge.registry import rule_from_id
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.extension import Swarm, Work
from swarmp2p.peer.nested.delegate_contract import OuterMembershipContractClient, OuterMembershipContractState
from swarmp2p.peer.nested.outer_swarm import schema_mismatch_error
from swarmp2p.peer.nested.speaker_state import (
    OuterSwarmModelInfo,
    may_inner_members_train,
    newest_outer_model,
    owes_update_to_outer_swarm,
)
from swarmp2p.peer.notices.message_delivery import MessageDelivery
from swarmp2p.peer.status.status_text import LogReminderSchedule

OUTER_MEMBERSHIP_STATE_TOPIC, FINAL_MODEL_TOPIC = "seat", "last"
"""The message topics of an inner swarm.

On `OUTER_MEMBERSHIP_STATE_TOPIC`, a member sends the delegate's state so that members with a different state reread it. From
the speaker, this is also the heartbeat. On `FINAL_MODEL_TOPIC`, a member announces that it has the final model.
"""
HEARTBEATS_PER_FAILOVER_TIMEOUT = 6
"""The number of heartbeats that the speaker sends within one speaker timeout."""
MAX_FAILOVER_TIMEOUT_DOUBLINGS = 4
"""The limit on how often the speaker timeout doubles, once for each speaker that delivered no new model.

Without doubling, each speaker on overloaded machines would be replaced before it had started.
"""
MIN_CONTRACT_STATE_READ_INTERVAL = 0.05
"""The minimum seconds between two reads of the delegate's state, regardless of messages from other members."""
MODEL_FETCH_RETRY_DELAY = 0.25
"""Seconds before an unavailable model is requested again. The delay doubles up to the heartbeat interval."""

OuterModelAppliedCallback: TypeAlias = Callable[[OuterSwarmModelInfo, Mapping[str, float]], None]
"""A callback that receives each outer model that this member has applied, and its metrics for that model."""

_log = logging.getLogger(__name__)


class NestedSwarmCoordinator:
    """The coordinator that runs alongside a peer of an inner swarm, and keeps it in step with the outer swarm in which
    that whole swarm is one member.

    The inner peer's work passes through `guard_work`.

    Args:
        swarm: The inner swarm.
        delegate: The client for the delegate, the contract that holds the inner swarm's membership in the outer swarm.
        seat: The delegate's current state.
        outer: The outer swarm's manifest.
        contract: The outer swarm's contract, which is only read.
        invitation: The delegate's invitation to the outer swarm.
        speaker_timeout: Seconds of silence after which this member votes to replace the speaker, the member that
            represents the inner swarm in the outer swarm.
    """

    def __init__(
        self,
        swarm: Swarm,
        delegate: OuterMembershipContractClient,
        seat: OuterMembershipContractState,
        outer: Manifest,
        contract: SwarmContract,
        invitation: Invitation,
        speaker_timeout: float,
    ) -> None:
        self.swarm, self.delegate, self.seat = swarm, delegate, seat
        self.outer, self.contract, self.invitation, self.speaker_timeout = outer, contract, invitation, speaker_timeout
        self.rule = rule_from_id(outer.rule)
        self.final_state: View | None = None
        """The outer swarm's state once it has stopped, or else None."""
        self.applied_model: tuple[Digest, bool] | None = None
        """The digest of the outer model that this member last applied, and whether it was the final one."""
        self.metrics: Mapping[str, float] = {}
        """This member's metrics for the outer model that it last applied."""
        self.is_serving = False
        """Whether this member is still needed as the speaker in the outer swarm."""
        self.finished = False
        """Whether this member has the final model and is no longer needed."""
        self._unavailable_model: Digest | None = None
        """An outer model that this member could not fetch within the speaker timeout."""
        self._pinned_as_speaker: frozenset[Digest] = frozenset()
        self._untrained_model: Digest | None = None
        """The outer model that is loaded in the learner and has not been trained since."""
        self._loaded_outer_round = 0
        self._final_model_holders: dict[Address, Digest] = {}
        """The final model that each member has announced that it has."""
        self._last_heartbeat_at = trio.current_time()
        self._last_voted_term = -1
        self._failed_speakers = 0
        """The number of speakers that have been replaced since the last outer model arrived."""
        self._delivery: MessageDelivery | None = None
        self._end_line: Callable[[], Awaitable[None]] = trio.lowlevel.checkpoint
        self._load_lock, self._read_lock = trio.Lock(), trio.Lock()
        self._changed, self._refresh_requested = trio.Event(), trio.Event()
        self._update_pins()

    async def run(
        self, delivery: MessageDelivery, end_line: Callable[[], Awaitable[None]], on_applied: OuterModelAppliedCallback
    ) -> None:
        """Follow the outer swarm, in which this member's swarm is one member, until cancelled, and call `on_applied`
        for each of its merged models that this member loads. `end_line` makes the peer forget what it has derived from
        earlier models, after a rollback.

        Raises:
            NotAMember: If the inner swarm is no longer a member of the outer one.
            LearnerFailed: If the learner raises an exception.
            ConfigError: If the two swarms' models have different schemas.
        """
        self._delivery = delivery
        self._end_line = end_line
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self.forward_changes, self.swarm)
            nursery.start_soon(delivery.subscribe, OUTER_MEMBERSHIP_STATE_TOPIC, self._is_valid, self._on_seat_message)
            nursery.start_soon(delivery.subscribe, FINAL_MODEL_TOPIC, self._is_valid, self._on_final_model_message)
            nursery.start_soon(self._watch_seat)
            nursery.start_soon(self._watch_speaker)
            nursery.start_soon(self._follow_outer_models, on_applied)
            nursery.start_soon(self._serve_final_model, delivery)

    # Current state

    @property
    def model(self) -> OuterSwarmModelInfo | None:
        """The newest model of the outer swarm (the higher-level swarm that this member's swarm belongs to), or None if
        there is none yet.
        """
        return newest_outer_model(self.seat, self.final_state)

    @property
    def is_speaker(self) -> bool:
        """Whether this member currently represents the inner swarm in the outer one."""
        return self.seat.speaker == self.swarm.address

    @property
    def heartbeat_interval(self) -> float:
        """Seconds between two heartbeat messages of the speaker, the member that represents this swarm in the
        higher-level (outer) swarm.
        """
        return self.speaker_timeout / HEARTBEATS_PER_FAILOVER_TIMEOUT

    def has_applied_newest(self) -> bool:
        """Return whether this member has loaded the newest model of the higher-level (outer) swarm that its own swarm
        belongs to.
        """
        model = self.model
        return model is not None and self.applied_model == (model.digest, model.is_final)

    def is_stuck(self) -> bool:
        """Return whether this swarm cannot train because the model that it should start from, which comes from the
        higher-level (outer) swarm, was lost with the member that fetched it before any round was merged from it.
        """
        return (
            self._unavailable_model == self.seat.model
            and self._is_first_inner_round()
            and not self.swarm.models.has(self.seat.model)
        )

    def members_without_final_model(self) -> set[Address]:
        """Return the other members that may want the final model and have not announced that they have it."""
        view, me, head = self.swarm.view, self.swarm.address, self.final_state and self.final_state.head
        candidates = {m.address for m in view.members if view.voters >> m.index & 1} | self.swarm.online()
        return {address for address in candidates - {me} if self._final_model_holders.get(address) != head}

    def others_have_final_model(self) -> bool:
        """Return whether all other members, or enough to include an honest one, have announced the final model."""
        holders = [
            address
            for address, model in self._final_model_holders.items()
            if self.final_state is not None and model == self.final_state.head
        ]
        return len(holders) >= self.swarm.config.q or not self.members_without_final_model()

    def notify_change(self) -> None:
        """Wake the tasks in `wait_until`, so that they check their conditions again."""
        self._changed.set()
        self._changed = trio.Event()

    def next_change_event(self) -> trio.Event:
        """Return the event that the next call of `notify_change` will set."""
        return self._changed

    async def forward_changes(self, swarm: Swarm) -> None:
        """Wake the tasks in `wait_until` whenever the peer of `swarm` changes, until cancelled."""
        while True:
            await swarm.wait_for_change()
            self.notify_change()

    async def wait_until(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` returns a true value. It is checked after each call of `notify_change`."""
        while not condition():
            await self._changed.wait()

    def pin_models(self, *models: Digest) -> None:
        """Protect `models` from deletion while this member represents its swarm in the higher-level (outer) swarm,
        before the on-chain state refers to them.
        """
        self._pinned_as_speaker = frozenset(models)
        self._update_pins()

    def _update_pins(self) -> None:
        final_models = () if self.final_state is None else (self.final_state.head, self.final_state.best)
        self.swarm.models.pin({*self._pinned_as_speaker, self.seat.model, self.seat.best, *final_models})

    # The delegate's state

    async def refresh(self) -> None:
        """Read from the chain the state of this swarm's membership in the higher-level (outer) swarm, and that swarm's
        final state if it has stopped.
        """
        async with self._read_lock:
            seat = await self.delegate.seat()
            final_state = await self.contract.state() if seat.phase is Phase.STOPPED else None
            # The swarm was reopened between the two reads, or a node is lagging.
            if final_state is not None and final_state.phase is not Phase.STOPPED:
                return
            if (seat.term, seat.speaker) != (self.seat.term, self.seat.speaker):
                self._last_heartbeat_at, self._failed_speakers = trio.current_time(), self._failed_speakers + 1
                _log.info("Member 0x%s now represents this swarm in the outer swarm", seat.speaker.hex())
                self.swarm.emit("speaker", address=f"0x{seat.speaker.hex()}", term=seat.term)
            if seat.model != self.seat.model:
                self._failed_speakers = 0
            self.seat, self.final_state = seat, final_state
        self._update_pins()
        self.notify_change()

    def request_refresh(self) -> None:
        """Request that the on-chain state of this swarm's membership in the higher-level (outer) swarm be read again
        soon.
        """
        self._refresh_requested.set()

    def announce_state(self) -> None:
        """Send the other members the state of this swarm's membership in the higher-level (outer) swarm. From the
        member that represents the swarm there (the speaker), this message is also the heartbeat.
        """
        if self._delivery is not None:
            self._delivery.send_transient(
                OUTER_MEMBERSHIP_STATE_TOPIC, encode_change_notification(self._state_message())
            )

    def _state_message(self) -> Hint:
        return Hint(self.seat.term, self.seat.model if self.final_state is None else self.final_state.salt)

    def _is_valid(self, author: Address, data: bytes) -> bool:
        try:
            return not decode_change_notification(data).leaves and self.swarm.view.member(author) is not None
        except MessageRefused:
            return False

    def _on_seat_message(self, author: Address, data: bytes) -> None:
        if author == self.seat.speaker:
            self._last_heartbeat_at = trio.current_time()
        if decode_change_notification(data) != self._state_message():
            self._refresh_requested.set()

    def _on_final_model_message(self, author: Address, data: bytes) -> None:
        self._final_model_holders[author] = decode_change_notification(data).digest
        if self.final_state is None:
            self._refresh_requested.set()
        self.notify_change()

    async def _watch_seat(self) -> None:
        last_warning = ""
        while True:
            self._refresh_requested = trio.Event()
            try:
                await self.refresh()
                last_warning = ""
            except SwarmError as error:
                if str(error) != last_warning:
                    last_warning = str(error)
                    _log.warning("%s (retrying)", last_warning)
            self.require_member()
            await trio.sleep(MIN_CONTRACT_STATE_READ_INTERVAL)
            # A live speaker announces changes, so polling can be slower.
            speaker_alive = (
                self.is_speaker or trio.current_time() - self._last_heartbeat_at < 2 * self.heartbeat_interval
            )
            with trio.move_on_after(
                self.speaker_timeout / 2 if speaker_alive and not last_warning else self.heartbeat_interval
            ):
                await self._refresh_requested.wait()

    def require_member(self) -> None:
        """Raise `NotAMember` if this swarm was expelled from the higher-level (outer) swarm, or if its membership there
        has expired and the invitation cannot renew it.
        """
        seat, delegate = self.seat, f"0x{self.delegate.address.hex()}"
        if seat.status is Status.BARRED:
            raise NotAMember(
                f"This swarm, represented by the contract {delegate}, was expelled from the outer swarm {self.outer.name!r}.",
                "Ask the outer swarm's members to reverse the expulsion with `swarmp2p vote acquit`.",
            )
        is_member = seat.status.enrolled and seat.expires >= self.swarm.now
        if not is_member and seat.enrolments > self.invitation.invite.term:
            raise NotAMember(
                f"This swarm is no longer a member of the outer swarm {self.outer.name!r}.",
                f"Ask the outer swarm's members for a new invitation for {delegate}, the contract that "
                f"represents this swarm. Then restart the peer with that invitation.",
            )

    # The speaker

    async def _watch_speaker(self) -> None:
        """Vote to replace the member that represents this swarm in the higher-level (outer) swarm if it is silent, or
        is alive but does not pass models between the two swarms.
        """
        last_duty: object = None
        since, schedule = math.inf, LogReminderSchedule()
        while True:
            await trio.sleep(self.heartbeat_interval / 2)
            now, seat = trio.current_time(), self.seat
            duty = self._outstanding_duty()
            if (seat.term, seat.model, duty) != last_duty:
                last_duty, since = (seat.term, seat.model, duty), now
            is_waiting = not may_inner_members_train(self.swarm.view, seat) and not self._has_final_model()
            if elapsed := schedule.check((seat.round, seat.model) if is_waiting else None, now):
                _log.warning(
                    "Still waiting for round %d of the outer swarm %r after %s. Member 0x%s represents this "
                    "swarm in the outer swarm",
                    seat.round,
                    self.outer.name,
                    format_duration(elapsed),
                    seat.speaker.hex(),
                )
            if (
                now - self._last_heartbeat_at
                >= self.speaker_timeout * 2 ** min(self._failed_speakers, MAX_FAILOVER_TIMEOUT_DOUBLINGS)
                and not self.is_speaker
            ):
                await self._vote_to_replace_speaker(
                    seat, f"has been silent for {format_duration(now - self._last_heartbeat_at)}"
                )
            elif duty and now - since >= max(self.speaker_timeout, self.outer.merge_timeout):
                # Transferring a model takes time.
                await self._vote_to_replace_speaker(seat, duty)

    def _outstanding_duty(self) -> str:
        """Describe what this swarm's representative in the higher-level (outer) swarm has yet to do, either deliver the
        outer model or submit this swarm's model, or return "" if nothing is outstanding.
        """
        model = self.model
        if model is not None and not self.swarm.models.has(model.digest):
            return "has not delivered the outer swarm's model"
        return "has not submitted this swarm's model" if owes_update_to_outer_swarm(self.swarm.view, self.seat) else ""

    async def _vote_to_replace_speaker(self, seat: OuterMembershipContractState, reason: str) -> None:
        me = self.swarm.view.member(self.swarm.address)
        if me is None or me.is_observer or self._last_voted_term >= seat.term or self._has_final_model():
            return
        _log.warning(
            "Voting to replace 0x%s as this swarm's representative in the outer swarm, because that member %s",
            seat.speaker.hex(),
            reason,
        )
        try:
            if not await self.delegate.has_doubted(me.owner, seat.term):
                await self.delegate.doubt(seat.term)
            self._last_voted_term = seat.term
            await self.refresh()
            self.announce_state()
        except SwarmError as error:  # Usually, enough other members have voted first.
            _log.info("Could not vote to replace this swarm's representative in the outer swarm: %s", error)
            self._refresh_requested.set()

    # The learner

    @asynccontextmanager
    async def guard_work(self, work: Work) -> AsyncIterator[None]:
        """Delay the inner peer's training and submission until the next model of the outer swarm is loaded."""
        if work.kind == "apply":
            await self.wait_until(lambda: self.final_state is None)  # The final outer model stays in the learner.
            async with self._load_lock:
                self._untrained_model = None
                yield
            return
        if work.kind in ("train", "submit"):
            await self.wait_until(
                lambda: (
                    may_inner_members_train(self.swarm.view, self.seat)
                    and (self.has_applied_newest() or not self._is_first_inner_round())
                )
            )
        if work.kind == "train":
            async with self._load_lock:
                model, untrained, self._untrained_model = self.seat.model, self._untrained_model, None
                if (
                    self._is_first_inner_round()
                    and untrained != model
                    and not await self.swarm.models.has_trained_from(work.model)
                ):
                    await self._load(model, validate=False)
        yield

    def _is_first_inner_round(self) -> bool:
        """Return whether this member's own (inner) swarm has not merged a round since the latest model of the
        higher-level (outer) swarm arrived.
        """
        return self.swarm.view.merged_rounds == self.seat.begun_at

    async def _follow_outer_models(self, on_applied: OuterModelAppliedCallback) -> None:
        while True:
            await self.wait_until(lambda: self.model is not None and not self.has_applied_newest())
            model = self.model
            assert model is not None
            async with trio.open_nursery() as nursery:
                nursery.start_soon(self._cancel_when_replaced, model, nursery.cancel_scope)
                await self._apply_outer_model(model, on_applied)
                nursery.cancel_scope.cancel()

    async def _cancel_when_replaced(self, model: OuterSwarmModelInfo, scope: trio.CancelScope) -> None:
        await self.wait_until(
            lambda: (
                (current := self.model) is None or (current.digest, current.is_final) != (model.digest, model.is_final)
            )
        )
        scope.cancel()

    async def _apply_outer_model(self, model: OuterSwarmModelInfo, on_applied: OuterModelAppliedCallback) -> None:
        """Fetch a model of the higher-level (outer) swarm. Then load and validate it, unless this member's own swarm
        has already merged a round that was trained from it.
        """
        swarm, metrics, delay, started_at = self.swarm, {}, MODEL_FETCH_RETRY_DELAY, trio.current_time()
        while True:
            try:
                await self.fetch(model.digest)
                break
            except (ContentUnavailable, QuotaExceeded) as error:
                (_log.info if isinstance(error, ContentUnavailable) else _log.warning)("%s (retrying)", error)
            if trio.current_time() - started_at >= self.speaker_timeout:
                self._unavailable_model = model.digest
                self.notify_change()
            delay = min(delay, self.heartbeat_interval)
            await trio.sleep(delay)
            delay *= 2
        if not model.is_final:  # Wait until the inner head is loaded, because the outer model must replace it.
            await self.wait_until(
                lambda: swarm.view.merged_rounds >= self.seat.begun_at and swarm.models.has_loaded_head
            )
        async with self._load_lock:
            in_time = model.is_final or self._is_first_inner_round()
            if in_time and swarm.models.trains:
                if model.round < self._loaded_outer_round:
                    await self._end_line()
                self._loaded_outer_round = model.round
                metrics = await self._load(model.digest, validate=model.round > 0)
                self._untrained_model = model.digest
            self.applied_model, self.metrics = (model.digest, model.is_final), metrics
            if in_time:
                on_applied(model, metrics)
        self.notify_change()

    async def load_final_model(self, model: Digest) -> None:
        """Replace the last outer model in the learner by the best one. After a reopening, training reloads its own."""
        async with self._load_lock:
            if self.final_state is not None:
                self._untrained_model = None
                await self._load(model, validate=False)

    async def fetch(self, model: Digest) -> None:
        """Fetch a model of the outer swarm from the members of the inner swarm.

        Raises:
            ContentUnavailable: If no inner member has the model.
        """
        await self.swarm.models.fetch(model, size=self.outer.size, prefer=self.model_sources)

    @property
    def model_sources(self) -> list[Address]:
        """The members to ask first for a model of the outer swarm."""
        return [] if self.is_speaker else [self.seat.speaker]

    async def _load(self, model: Digest, *, validate: bool) -> dict[str, float]:
        path = self.swarm.models.path(model)
        schema = await trio.to_thread.run_sync(lambda: self.rule.weights_schema(read_schema(path)))
        if schema.digest != self.swarm.config.schema:
            raise schema_mismatch_error(self.swarm.terms, self.outer)
        return await self.swarm.models.load(path, schema, validate=validate)

    # Shutdown

    def _has_final_model(self) -> bool:
        return self.final_state is not None and self.has_applied_newest()

    async def _serve_final_model(self, delivery: MessageDelivery) -> None:
        """Serve the final model of the higher-level (outer) swarm until all members of this swarm have it, or for the
        `linger` timeout.

        The member that represents this swarm there (the speaker) announces the model last, once the outer swarm's
        validation results are in, so that all members agree on the best model.
        """
        while True:
            await self.wait_until(lambda: self._has_final_model() and not self.is_serving)
            assert self.final_state is not None
            announce = partial(
                delivery.send, FINAL_MODEL_TOPIC, encode_change_notification(Hint(0, self.final_state.head))
            )
            with trio.move_on_after(self.swarm.settings.linger):
                while self.final_state is not None and self.members_without_final_model():
                    announce()
                    with trio.move_on_after(self.heartbeat_interval):
                        await self.wait_until(lambda: not self.members_without_final_model())
            announce()
            await trio.sleep(timeouts.scale_for_latency(EXIT_GRACE_PERIOD))
            with contextlib.suppress(SwarmError):
                await self.refresh()
                if self.final_state is not None:
                    await self.fetch(self.final_state.best)
            await self.wait_until(lambda: not self.is_serving)
            self.finished = self.final_state is not None
            self.notify_change()
            await self.wait_until(lambda: self.final_state is None)  # This returns if the outer swarm is reopened.
            self.finished = False
