"""How a ticket's holder learns that its founder has gone on to another swarm, and follows it there."""

import logging
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import TypeAlias

import trio

from swarmp2p import timeouts
from swarmp2p.common.experiment_names import current_experiment
from swarmp2p.common.home import Home
from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.control.chain.interface import Control
from swarmp2p.control.chain.outages import retry_until_chain_reachable
from swarmp2p.control.terms.invitation import Invitation
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.roster import Standing
from swarmp2p.core.errors import ConfigError, InvitationRefused, PeerUnreachable, SchemaMismatch, WrongChain
from swarmp2p.core.types import Address
from swarmp2p.peer.context import Context
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.files.saved_models import read_latest_merge
from swarmp2p.peer.hosting.experiments import Restart
from swarmp2p.peer.hosting.founder_contact import (
    DOUBT_CHECK_INTERVAL,
    FIRST_INQUIRY_DELAY,
    OTHER_EXPERIMENT_INQUIRY_DELAY,
    FounderOutdated,
    FounderProposes,
    FounderRunsOtherExperiment,
    ask_for_standing,
)
from swarmp2p.peer.hosting.home_description import HomeDescription
from swarmp2p.peer.hosting.node_settings import DEVICE_STATE_FILE
from swarmp2p.peer.hosting.own_history import OwnHistory, is_on_embedded_chain, lacks_merge
from swarmp2p.peer.learner import LearnerThread

_log = logging.getLogger(__name__)

FOUNDER_START_TIMEOUT = 30.0
"""Seconds for which a member waits for the answer of a founder whose chain it has just read."""
_POLL_INTERVAL = 0.5
_MAX_QUIET_INQUIRIES = 10
_NO_CONTRACT_YET = b""

StageMove: TypeAlias = Callable[[Home, str, LearnerThread | None], Awaitable[str | None]]
"""`joining.stage_move` for one member's setup."""


def allows_validator(home: Path) -> bool:
    return read_saved_command_state(home / DEVICE_STATE_FILE).get("allows_validator") is True


def set_allows_validator(home: Path, *, allows: bool) -> None:
    if allows != allows_validator(home):
        update_command_state(home / DEVICE_STATE_FILE, lambda state: state | {"allows_validator": allows})


class Follower:
    """A member's inquiries about one swarm, from before its start until it closes. Any of them may raise `Restart`.

    Without `stage_move`, the member cannot restart, and only warns.

    Attributes:
        context: The peer's state, once it has started.
        is_left_behind: Whether the founder runs a swarm to which this member does not follow.
    """

    def __init__(
        self,
        home: Home,
        terms: Manifest,
        description: HomeDescription,
        roster: RosterFile,
        stage_move: StageMove | None,
    ) -> None:
        self._home = home
        self._terms = terms
        self._roster = roster
        self._stage_move = stage_move
        self._is_observer = description.invitation is not None and not description.invitation.invite.max_weight
        self._lacks_seat = bool(description.settings.genesis) and not description.settings.validator_port
        self._allows_validator = allows_validator(home.path)
        self._declined: set[Address] = set()
        self._refusals: dict[Address, str] = {}
        """Why this member has not followed to each swarm."""
        self.mismatch: SchemaMismatch | None = None
        """The error with which this member's learner has kept it from following."""
        self._warned: set[str] = set()
        self._lock = trio.Lock()
        self.context: Context | None = None
        self.is_left_behind = False

    @property
    def can_restart(self) -> bool:
        return self._stage_move is not None

    @property
    def can_take_seat(self) -> bool:
        is_offered = self._home.key.address in self._roster.current.offered_seats
        return is_offered and self._lacks_seat and self._allows_validator and self._terms.contract not in self._declined

    async def ask(self) -> tuple[Standing, Invitation | None]:
        """Call `ask_for_standing`, and act on an order to move or on the offer of a seat."""
        roster = self._roster
        async with self._lock:
            try:
                answer = await ask_for_standing(self._home, self._terms, roster.current, is_observer=self._is_observer)
            except FounderProposes as proposal:
                with suppress(PeerUnreachable):  # Other founders have yet to sign.
                    await self._follow(proposal.name, _NO_CONTRACT_YET)
                raise
            except FounderOutdated as error:
                if not error.is_recovering:
                    self._warn(str(error))
                raise
            except FounderRunsOtherExperiment as other:
                was_deleted = self._terms.contract in roster.current.deleted
                await trio.to_thread.run_sync(roster.add, roster.verify(other.entries))
                if self._stage_move is not None and other.contract in roster.current.successors(self._terms.contract):
                    await self._follow(other.name, other.contract)
                else:
                    self._warn(str(other))
                if self.can_restart and not was_deleted and self._terms.contract in roster.current.deleted:
                    raise Restart from None  # The next start deletes the files, also if this one still waits for a chain.
                self._record_being_left_behind(self._refusals.get(other.contract) or str(other))
                raise
            self._record_being_left_behind("")
            if self.can_take_seat:
                await self._follow(current_experiment(self._home.path), self._terms.contract)
            return answer

    def _record_being_left_behind(self, explanation: str) -> None:
        self.is_left_behind = bool(explanation)
        if self.context is not None:
            self.context.experiment.left_behind = explanation

    async def _follow(self, name: str, contract: Address) -> None:
        if contract in self._declined or self._stage_move is None:
            return
        try:
            staged = await self._stage_move(
                self._home, name, None if self.context is None else self.context.site.learner
            )
        except (ConfigError, InvitationRefused, SchemaMismatch) as error:
            # The founder can fix a `ConfigError`, as by renewing the membership, and can change a proposal.
            if contract != _NO_CONTRACT_YET and not isinstance(error, ConfigError):
                self._declined.add(contract)
            if contract == _NO_CONTRACT_YET:
                self._warn(f"This site has not signed the next contract's terms. {error}")
            else:
                refusal = f"This member does not follow the founder's order for the experiment {name!r}: {error}"
                if isinstance(error, SchemaMismatch):
                    self.mismatch = error
                    refusal += " It keeps its models, and follows once it is restarted with a learner that fits."
                self._refusals[contract] = refusal
                self._warn(refusal)
            return
        if self.context is not None:
            await self.context.hooks.prepare_to_restart()
        origin = self._roster.current.origin_of(contract)
        merges = read_latest_merge(self._home.path, self._terms.contract).merges
        if origin.source == self._terms.contract and merges > origin.merges:
            earlier = self._roster.current.earlier_training(self._terms.contract).merges
            self._warn(
                f"The founder continues after round {earlier + origin.merges}, but this member has the model of round "
                f"{earlier + merges}. That model stays in {self._home.path / 'experiments'}."
            )
        raise Restart(staged)

    async def ask_until_answered(self, timeout: float, warning: str = "") -> None:
        """Call `ask` until the founder answers, for up to `timeout` seconds. One that has to recover is awaited.

        Any `warning` is logged if the founder cannot be reached.
        """
        deadline = trio.current_time() + timeout
        while trio.current_time() < deadline:
            try:
                await self.ask()
                return
            except FounderOutdated:
                deadline = float("inf")
            except PeerUnreachable as error:
                _log.debug("Could not ask the founder for news: %s", error)
                if warning:
                    self._warn(f"{warning} {error}")
                    warning = ""
            await trio.sleep(DOUBT_CHECK_INTERVAL if deadline == float("inf") else _POLL_INTERVAL)

    async def wait_for_move(self, reason: str, *, stays_if_refused: bool) -> None:
        """Warn with `reason`, and ask until the founder's order raises `Restart`.

        Unless it `stays_if_refused`, the member returns as soon as the founder runs a swarm to which it does not follow.
        """
        while True:
            delay = FIRST_INQUIRY_DELAY
            try:
                await self.ask()
            except FounderRunsOtherExperiment:
                if not stays_if_refused:
                    return
                delay = OTHER_EXPERIMENT_INQUIRY_DELAY
            except (PeerUnreachable, ConfigError) as error:
                _log.debug("Could not ask the founder for news: %s", error)
            self._warn(reason)
            await trio.sleep(delay)

    @asynccontextmanager
    async def explaining_wrong_chain(self) -> AsyncIterator[None]:
        """Ask the founder if the block finds another chain at its address, which is normal after a move."""
        try:
            yield
        except* WrongChain:
            try:
                await self.ask_until_answered(timeouts.adapt(FOUNDER_START_TIMEOUT))
            except FounderRunsOtherExperiment:
                raise
            except ConfigError as error:
                _log.info("Could not ask the founder about the blockchain: %s", error)
            raise

    async def wait_for_own_history(self, contract: Control) -> None:
        """Wait while the chain lacks a merge that this member knows. Taking part would replace its model and record."""
        if not is_on_embedded_chain(self._terms):
            return
        history = await trio.to_thread.run_sync(OwnHistory, self._home.path, self._terms)
        unconvinced = 0
        while await retry_until_chain_reachable(lambda: lacks_merge(contract, history.newest)):
            if self.context is not None:  # Its other tasks still use the chain.
                raise FounderOutdated if self._stage_move is None else Restart
            try:
                await self.ask()
            except FounderOutdated:  # The founder has answered, and `ask` has warned if that is due.
                pass
            except (PeerUnreachable, ConfigError):
                self._warn(str(FounderOutdated()))
            else:
                unconvinced += 1
                if unconvinced == _MAX_QUIET_INQUIRIES:  # The founder needs a second witness.
                    self._warn(str(FounderOutdated()))
            await trio.sleep(DOUBT_CHECK_INTERVAL)

    def _warn(self, message: str) -> None:
        if message not in self._warned:
            self._warned.add(message)
            _log.warning("%s", message)
