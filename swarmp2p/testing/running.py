"""Running test peers from blocking code, and describing those that do not finish."""

from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

import trio

from swarmp2p.peer.swarm_peer import SwarmPeer

ResultT = TypeVar("ResultT")


def run_blocking(function: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Run an async function in a trio event loop of its own, even if the caller is itself a trio task."""
    if not trio.lowlevel.in_trio_task():
        return trio.run(function)
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(trio.run, function).result()


def describe_peers(peers: Mapping[str, SwarmPeer]) -> str:
    """Return a sentence for each running peer that says how far it is, and what holds it up."""
    sentences = []
    for name, peer in peers.items():
        status = peer.status()
        details = [f"round {status.round}", status.phase, *status.actions, status.wait_reason, status.last_error]
        sentences.append(f"{name}: {', '.join(filter(None, details)).rstrip('.')}.")
    return " ".join(sentences)
