"""Waiting for a blockchain that does not answer."""

import logging
from collections.abc import Awaitable, Callable

from swarmp2p.common.retries import Backoff, retry
from swarmp2p.core.errors import ChainUnreachable

_log = logging.getLogger(__name__)

CHAIN_RETRY_DELAY, MAX_CHAIN_RETRY_DELAY = 1.0, 4.0
"""The range of seconds between attempts to reach an unresponsive chain."""


async def retry_until_chain_reachable[ResultT](step: Callable[[], Awaitable[ResultT]]) -> ResultT:
    """Run `step` and return its result, retrying for as long as the chain is unreachable."""
    return await retry(step, ChainUnreachable, Backoff(CHAIN_RETRY_DELAY, MAX_CHAIN_RETRY_DELAY), _log)
