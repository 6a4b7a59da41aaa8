"""The in-memory swarm of the protocol's tests, which train one batch per round and do not wait long for anybody."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, nullcontext
from dataclasses import replace
from functools import partial
from typing import Any

import trio
import trio.testing

from swarmp2p.testing.local_swarm import LOCAL_SETTINGS
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm, open_memory_swarm
from swarmp2p.testing.virtual_time import VirtualTime

QUICK_TERMS = {
    "name": "a swarm on one machine",
    "purpose": "trying out",
    "sync_interval": 1,
    "metric": "accuracy",
    "grace": 2,
    "offline_grace": None,
    "collect_timeout": 60,
    "merge_timeout": 60,
}
WEIGHT = 10
REAL_TIME_TERMS = {"grace": 300, "collect_timeout": 600, "merge_timeout": 600}
REAL_TIME_SETTINGS = replace(LOCAL_SETTINGS, leader_timeout=120.0, fetch_timeout=120.0, linger=120.0)
"""The defaults in real time, with which nobody gives up on a member that is only short of CPU time."""


@asynccontextmanager
async def open_quick_swarm(
    weights: Mapping[str, Any], members: Sequence[str], *, real_time: bool = False, **options: Any
) -> AsyncIterator[MemorySwarm]:
    """Call `open_memory_swarm` on virtual time and with short timeouts.

    With `real_time` or `real_layers`, time is real and the timeouts are patient instead. All members have the same weight
    unless `peer` is given one.
    """
    if real_time or options.get("real_layers"):
        time_control = nullcontext()
        terms = QUICK_TERMS | REAL_TIME_TERMS
        settings = REAL_TIME_SETTINGS
    else:
        clock = trio.lowlevel.current_clock()
        assert isinstance(clock, trio.testing.MockClock), "Start the event loop with `tests.harness.clocks.run_trio`."
        time_control = VirtualTime.of(clock).running()
        terms = QUICK_TERMS
        settings = SHORT_TIMEOUT_PEER_SETTINGS
    options["settings"] = options.get("settings") or settings
    with time_control:
        async with open_memory_swarm(weights, members, **(terms | options)) as swarm:
            swarm.peer = partial(swarm.peer, weight=WEIGHT)
            swarm.saves_models = False
            yield swarm
