"""The in-memory swarm of the protocol's tests, which train one batch per round and do not wait long for anybody."""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import Any

import pytest

from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS
from swarmp2p.testing.memory_swarm import SHORT_TIMEOUT_PEER_SETTINGS, MemorySwarm, open_memory_swarm

QUICK_TERMS = {
    "name": "a swarm on one machine",
    "purpose": "trying out",
    "sync_interval": 1,
    "grace": 2,
    "offline_grace": None,
    "collect_timeout": 60,
    "merge_timeout": 60,
}
WEIGHT = 10
without_grace = pytest.mark.filterwarnings("ignore:An in-memory swarm with a setting that `create` refuses")
"""The mark of a test with `grace=0`, which saves a second per round, but which no real swarm can have."""


@asynccontextmanager
async def open_quick_swarm(
    weights: Mapping[str, Any], members: Sequence[str], **options: Any
) -> AsyncIterator[MemorySwarm]:
    """Call `open_memory_swarm` with short timeouts. All members have the same weight unless `peer` is given one."""
    if options.get("settings") is None:
        options["settings"] = LOCAL_SETTINGS if options.get("real_layers") else SHORT_TIMEOUT_PEER_SETTINGS
    async with open_memory_swarm(weights, members, **(QUICK_TERMS | options)) as swarm:
        swarm.peer = partial(swarm.peer, weight=WEIGHT)
        swarm.max_weight = MAX_MEMBER_AGGREGATION_WEIGHT
        swarm.saves_models = False
        yield swarm
