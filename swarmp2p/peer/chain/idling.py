"""The decision when a peer is idle: in the pause between paced rounds, and when a round is long overdue."""

import math
from collections.abc import Callable

import trio

from swarmp2p import timeouts
from swarmp2p.core.pacing import ready_members, training_start_time
from swarmp2p.core.types import Phase
from swarmp2p.dataplane.network.activity import Activity
from swarmp2p.peer.state.peer_state import PeerState

IDLE_DELAY_IN_PAUSE = 15.0
"""Seconds without an event after which a peer becomes idle during a pause."""
IDLE_DELAY = 60.0
"""The same outside a pause, in addition to twice the expected training time."""
CONNECTION_CHECK_LEAD = 35.0
"""Seconds before the end of a pause at which the connections are checked. It takes 25 s to give up a dead one."""
LAST_CONNECTION_CHECK_LEAD = 12.0
"""The same for a second check, which leaves the time to replace a connection after a change of network."""


async def idle_between_rounds(
    peer: PeerState, activity: Activity, clock: Callable[[], float], poll_chain: Callable[[], None]
) -> None:
    """Make the peer idle whenever nothing happens, and wake it for the next paced round, until cancelled.

    `clock` returns the Unix time.
    """

    def pause_left() -> float:
        return training_start_time(peer.view, peer.store) - clock() if peer.store.pace else 0.0

    async def is_woken_within(seconds: float) -> bool:
        with trio.move_on_after(max(0.0, seconds)):
            await woken.wait()
        return woken.is_set()

    while True:
        woken = activity.woken
        lead = timeouts.scale_for_latency(CONNECTION_CHECK_LEAD)
        delay = timeouts.scale_for_latency(IDLE_DELAY_IN_PAUSE)
        in_pause = pause_left() > delay + lead
        if await is_woken_within(delay if in_pause else timeouts.adapt(IDLE_DELAY) + 2 * peer.store.wait.interval):
            continue
        if peer.view.phase in (Phase.MERGING, Phase.STOPPED) or (
            ready_members(peer.view, peer.store) and not peer.store.pace
        ):
            continue
        activity.become_idle()
        if not await is_woken_within(pause_left() - lead if in_pause else math.inf):
            activity.check_connections()
            if not await is_woken_within(pause_left() - timeouts.scale_for_latency(LAST_CONNECTION_CHECK_LEAD)):
                activity.check_connections()
                await is_woken_within(pause_left())
        activity.wake()
        poll_chain()
