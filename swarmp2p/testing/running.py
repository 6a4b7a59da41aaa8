"""Running test peers from blocking code, and describing those that do not finish."""

from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import trio
import trio.testing

from swarmp2p.peer.events import Event
from swarmp2p.peer.swarm_peer import SwarmPeer


def run_blocking[ResultT](function: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Run an async function in a trio event loop of its own, even if the caller is itself a trio task.

    The loop has a jumping mock clock, so an in-memory swarm in it runs on virtual time.
    """
    clock = trio.testing.MockClock(autojump_threshold=0)
    if not trio.lowlevel.in_trio_task():
        return trio.run(function, clock=clock)
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(lambda: trio.run(function, clock=clock)).result()


def describe_peers(peers: Mapping[str, SwarmPeer], events: Mapping[str, trio.MemoryReceiveChannel[Event]]) -> str:
    """Return a sentence for each running peer that says how far it is, and what holds it up.

    Args:
        peers: The peers by name.
        events: Each peer's unread events. They tell of errors that its status no longer shows, such as a NaN in its weights.
    """
    sentences = []
    for name, peer in peers.items():
        status = peer.status()
        error = status.last_error or _read_last_error(events[name], status.round)
        details = [f"round {status.round}", status.phase, *status.actions, status.wait_reason, error]
        sentences.append(f"{name}: {', '.join(filter(None, details)).rstrip('.')}.")
    return " ".join(sentences)


def _read_last_error(events: trio.MemoryReceiveChannel[Event], round_: int) -> str | None:
    error = None
    with suppress(trio.WouldBlock, trio.EndOfChannel):
        while True:
            event = events.receive_nowait()
            if event.kind == "trouble" and event.round == round_:
                error = str(event.data["error"])
    return error
