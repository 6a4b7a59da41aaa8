"""Reconciliation of the running tasks with the actions that `decide_peer_actions` requests.

A real peer runs actions in trio tasks, and a simulated peer runs them on its own clock. Both share the rules for when
an action is started, retried or logged.
"""

import logging
import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable

from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.fees import FEE_TOO_HIGH_ERROR
from swarmp2p.core.actions import Action, Announce, Hold, Keep, SendAdvance, SendStop, Sync, Wake
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ContentUnavailable, SwarmError
from swarmp2p.core.facts import Tick, step
from swarmp2p.core.next_peer_actions import decide_peer_actions
from swarmp2p.core.peer_action_outcomes import record_submission
from swarmp2p.core.types import Keccak
from swarmp2p.peer.round.attestations import RoundMessageInbox
from swarmp2p.peer.state.peer_state import PeerState
from swarmp2p.peer.status.status_text import ACTION_DESCRIPTIONS

_log = logging.getLogger(__name__)

INITIAL_RETRY_DELAY, MAX_RETRY_DELAY = 0.1, 5.0
"""The initial and maximum delay in seconds after a failed action. It doubles with each consecutive failure."""
FAILURES_BEFORE_WARNING = 6
"""The number of consecutive failures (about three seconds) after which unavailable content causes a warning.

While peers are connecting or merging, the content often arrives a moment later.
"""
FAILURES_BEFORE_REPEAT_WARNING = 60
"""The number of consecutive failures (five minutes) after which a warning is repeated. It doubles each time."""
ACTION_RERUN_DELAY = 0.05
"""Seconds before an action that succeeded but is still requested runs again."""
MAX_ACTION_REPLANNING_INTERVAL = 3600.0
"""Seconds after which `decide_peer_actions` runs again even if nothing has changed."""

RUN_ONCE_ACTIONS = (Announce, Sync, Keep, SendAdvance, SendStop)
"""The action types whose completion is not visible in the view or the local state.

Each such action runs once while it is requested. Only one of each type runs at a time, and it runs to completion, so
that a slow attempt is not cut short by the next.
"""


def update_state_and_decide_actions(
    peer: PeerState, inbox: RoundMessageInbox, keccak: Keccak = keccak256, settings: PeerSettings | None = None
) -> tuple[Action, ...]:
    """Update the peer's local state from the contract's latest state and the received messages, and return the protocol
    actions (such as training or merging) that it should run now.
    """
    now = peer.monotonic_time()
    step(peer.view, peer.store, peer.config, Tick(), now)
    if inbox.catch_up():
        step(peer.view, peer.store, peer.config, Tick(), now)
    settings = settings or peer.settings
    actions = decide_peer_actions(peer.view, peer.store, peer.config, settings, now, keccak)
    if record_submission(actions, peer.view, peer.store, now):
        # This member has just become ready. That may allow other actions, and the other members need to hear of it.
        step(peer.view, peer.store, peer.config, Tick(), now)
        actions = decide_peer_actions(peer.view, peer.store, peer.config, settings, now, keccak)
        record_submission(actions, peer.view, peer.store, now)
        peer.notify_change()
    return actions


class ActionTaskReconciler(ABC):
    """The base class that keeps one task running for each action (such as training or fetching) that the protocol logic
    requests. Equal actions share a task.

    `now` must be the monotonic clock to which the times of `Wake` actions (requested wake-ups) refer.
    """

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._running: dict[Action, Callable[[], None]] = {}
        """The cancel function of each running action."""
        self._done: set[Action] = set()
        self._backoff: dict[Action, tuple[int, float]] = {}
        """The number of consecutive failures and the earliest restart time of each action."""
        self._deferred_types: set[type] = set()
        """The types in `RUN_ONCE_ACTIONS` whose running action delays a requested one."""
        self._warned: set[str] = set()
        """The warnings that have been logged since the last time that no action was failing."""
        self.last_error: SwarmError | None = None

    @abstractmethod
    def start_action(self, action: Action) -> Callable[[], None]:
        """Start an action in the background, call `on_action_ended` when it ends, and return its cancel function."""

    @property
    def running(self) -> list[Action]:
        """The actions that are currently running."""
        return list(self._running)

    def reconcile(self, actions: Iterable[Action], after_keep: tuple[type[Action], ...] = ()) -> float:
        """Start and cancel tasks so that they match the requested `actions`, and return the time at which the actions
        should be recomputed.

        Actions of the types in `after_keep` do not start while a `Keep` action is deleting files.
        """
        wanted, now = dict.fromkeys(actions), self._now()
        self._deferred_types.clear()
        for action, cancel in list(self._running.items()):
            if action not in wanted and not isinstance(action, RUN_ONCE_ACTIONS):
                cancel()
        self._prune_state(wanted, now)
        next_decision_at = now + MAX_ACTION_REPLANNING_INTERVAL
        for action in wanted:
            if isinstance(action, Wake):
                next_decision_at = min(next_decision_at, action.at)
            elif isinstance(action, Hold):
                next_decision_at = min(next_decision_at, action.wait.until or math.inf)
            elif action in self._running or action in self._done:
                continue
            elif isinstance(action, RUN_ONCE_ACTIONS) and any(
                type(running) is type(action) for running in self._running
            ):
                self._deferred_types.add(type(action))
            elif isinstance(action, after_keep) and any(isinstance(running, Keep) for running in self._running):
                self._deferred_types.add(Keep)
            elif (not_before := self._backoff.get(action, (0, 0.0))[1]) > now:
                next_decision_at = min(next_decision_at, not_before)
            else:
                self._running[action] = self.start_action(action)
        return next_decision_at

    def allow_repeat(self, kind: type[Action]) -> None:
        """Let a completed action of a type in `RUN_ONCE_ACTIONS` run again if it is still requested."""
        self._done = {action for action in self._done if not isinstance(action, kind)}

    def _prune_state(self, wanted: dict[Action, None], now: float) -> None:
        self._done = {action for action in self._done if action in wanted}
        # A failed action may be requested again shortly. After training yields NaN, for example, the head is loaded
        # first.
        self._backoff = {
            action: backoff
            for action, backoff in self._backoff.items()
            if action in wanted or (backoff[0] and backoff[1] > now)
        }
        failed = [action for action, (failures, _) in self._backoff.items() if failures]
        if not failed:
            self._warned.clear()
        if not any(action in wanted for action in failed):
            self.last_error = None

    def on_action_ended(self, action: Action, error: SwarmError | None = None, *, cancelled: bool = False) -> bool:
        """Record that an action's task has ended, and return whether the set of actions to run must be recomputed."""
        del self._running[action]
        if error is not None:
            self._record_failure(action, error)
        elif not cancelled:
            self._backoff[action] = (0, self._now() + ACTION_RERUN_DELAY)
            if isinstance(action, RUN_ONCE_ACTIONS):
                self._done.add(action)
                return type(action) in self._deferred_types
        return True

    def _record_failure(self, action: Action, error: SwarmError) -> None:
        count = self._backoff.get(action, (0, 0.0))[0] + 1
        delay = min(MAX_RETRY_DELAY, INITIAL_RETRY_DELAY * 2 ** min(count - 1, 10))
        self._backoff[action] = (count, self._now() + self.adapt_delay(delay))
        self.last_error = error
        # Errors from the member's own IPFS node do not count as transient.
        transient = type(error) is ContentUnavailable and count < FAILURES_BEFORE_WARNING
        # The gas price changes with every block, so all errors about an excessive price count as one warning.
        warning_key = FEE_TOO_HIGH_ERROR if getattr(error, "error", "") == FEE_TOO_HIGH_ERROR else str(error)
        transient |= self.is_expected(error)
        repeat_warning = (
            count % FAILURES_BEFORE_REPEAT_WARNING == 0 and (count // FAILURES_BEFORE_REPEAT_WARNING).bit_count() == 1
        )
        if repeat_warning or (not transient and warning_key not in self._warned):
            self._warned.add(warning_key)
            self.warn(f"Error while {ACTION_DESCRIPTIONS[type(action).__name__]}: {error} (retrying)")

    def is_expected(self, error: SwarmError) -> bool:
        """Return whether an error deserves a warning only once the action has failed many times."""
        return False

    def adapt_delay(self, seconds: float) -> float:
        """Return the actual delay before a retry. A simulation uses the nominal one, so that it is reproducible."""
        return seconds

    def warn(self, text: str) -> None:
        """Log a warning about a failed action."""
        _log.warning("%s", text)
