"""The waits with which a site's validator outlasts its seat, and the command that gives the seat up."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import trio

from swarmp2p import timeouts
from swarmp2p.common.identity import Key
from swarmp2p.common.liveness import mark_running, running_since
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.validator.health import find_running_node, read_chain_health
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.core.types import Address

HANDOVER_TIMEOUT = 60.0
"""Seconds that the validators get to vote out a site."""
_NEWS_TIMEOUT = 15.0
"""Seconds within which a node learns from its next greeting that another one has just become ready."""
_READ_TIMEOUT = 5.0
_POLL_INTERVAL = 0.25
_COMMAND_LOCK_DIR = "commands"


async def require_replaceable(home: Path) -> None:
    """Raise `ConfigError` if the other members would lose their chain with the validator that runs in `home`."""
    with trio.move_on_after(timeouts.adapt(_NEWS_TIMEOUT)):
        while (health := read_chain_health(home)) and not health.replaceable:
            await trio.sleep(_POLL_INTERVAL)
        return
    raise ConfigError(
        "This member cannot leave now, because too few other validators are running to take over the blockchain.",
        "Try again when the other sites' nodes run, or let the members vote to stop the swarm.",
    )


@contextmanager
def keep_node_running(home: Path) -> Iterator[bool]:
    """Keep a departing site's node from stopping while a command reads from it. Yield whether one is running."""
    if (directory := find_running_node(home)) is None:
        yield False
        return
    (directory / _COMMAND_LOCK_DIR).mkdir(exist_ok=True)
    with mark_running(directory / _COMMAND_LOCK_DIR):
        yield True


async def wait_for_commands(directory: Path) -> None:
    """Wait until no command is within `keep_node_running` for the node in `directory`."""
    while running_since(directory / _COMMAND_LOCK_DIR):
        await trio.sleep(_POLL_INTERVAL)


async def wait_for_handover(home: Path) -> bool:
    """Wait until the chain no longer counts on the node in `home`. Return False after a timeout, or if the node stops."""
    with trio.move_on_after(timeouts.adapt(HANDOVER_TIMEOUT)):
        while health := read_chain_health(home):
            if not health.seated:
                return True
            await trio.sleep(_POLL_INTERVAL)
    return False


async def has_membership_ended(url: str, contract: Address, key: Key) -> bool:
    """Return whether the node at `url` shows that a member has left a swarm or was expelled."""
    with suppress(SwarmError), trio.move_on_after(timeouts.adapt(_READ_TIMEOUT)):
        async with RpcClient([url]) as rpc:
            member = await SwarmContract(rpc, contract, key).member(key.address)
        return member.term > 0 and not member.status.enrolled
    return False
