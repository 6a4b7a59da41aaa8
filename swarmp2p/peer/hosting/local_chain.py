"""The chain that a founder starts in its home: the embedded one, or the first node of one with validators.

Several processes may need a home's embedded chain, such as its peer and a command. The first one starts it, and a peer
takes over when that one ends.
"""

import itertools
import logging
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p.common.child_process import keep_running
from swarmp2p.common.damaged_files import DamagedFile
from swarmp2p.common.file_names import BUILTIN_BLOCKCHAIN_DIR
from swarmp2p.common.home import Home
from swarmp2p.common.ports import require_free_ports
from swarmp2p.common.restore_detection import was_restored
from swarmp2p.control.devchain.embedded.integrity import fold_in_log, require_intact_chain
from swarmp2p.control.devchain.embedded.process import chain_process, is_chain_running, open_chain_process
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import ChainUnreachable, ConfigError, PortInUse
from swarmp2p.peer.hosting.node_settings import NodeSettings

_log = logging.getLogger(__name__)

EMBEDDED_CHAIN_WARNING = (
    "This swarm uses the embedded blockchain, a single process that the owner of this machine can stop or "
    "rewrite. For production, use a blockchain that has several validators. See "
    "docs/guides/operations/chains.md."
)

CHAIN_PORT_RELEASE_TIMEOUT = 5.0
"""Seconds to wait for the chain's port while another program has it."""
START_ATTEMPTS = 3
"""A start fails if another process is faster, and that one's chain may be gone again by then."""
_PORT_POLL_INTERVAL = 0.1
_TAKEOVER_POLL_INTERVAL = 0.5


def begin_validator_chain(home: Home, settings: NodeSettings) -> NodeSettings:
    """Return the settings for a new chain that the members run together, or for the one that an interrupted call began."""
    genesis = settings.genesis
    if not genesis or was_restored(Genesis.parse(genesis).directory(home.path)):
        genesis = str(Genesis.create(home.path, home.key.address))
    return replace(settings.with_genesis(genesis), chain_port=0)


def _is_served(folder: Path, port: int, timeout: float) -> bool:
    """Return whether the chain in `folder` is running on `port`. Raise `PortInUse` if another program keeps the port."""
    deadline = time.monotonic() + timeout
    while True:
        try:
            require_free_ports([port], "127.0.0.1")
            return False
        except PortInUse:
            if is_chain_running(folder):
                return True
            if time.monotonic() >= deadline:
                raise PortInUse(
                    f"Cannot start the swarm's embedded blockchain: port {port} is already in use.",
                    "Stop the process that is using the port.",
                ) from None
        time.sleep(_PORT_POLL_INTERVAL)


@contextmanager
def run_embedded_chain(home: Path, timeout: float = CHAIN_PORT_RELEASE_TIMEOUT, *, port: int = 0) -> Iterator[bool]:
    """Run a home's embedded chain for a command, unless the home has none or it is already running.

    Args:
        home: The member's home directory.
        timeout: Seconds to wait for the chain's port to become free.
        port: The chain's port, if it is not that of the current experiment.

    Yields:
        Whether the member hosts an embedded chain.

    Raises:
        PortInUse: If another program still has the port after `timeout`.
    """
    folder = home / BUILTIN_BLOCKCHAIN_DIR
    port = port or NodeSettings.load(home).chain_port
    with ExitStack() as stack:
        stack.callback(fold_in_log, folder)
        for attempt in range(1, START_ATTEMPTS + 1):
            if not port or _is_served(folder, port, timeout):
                break
            try:
                stack.enter_context(chain_process(folder, port))
                break
            except ChainUnreachable:
                require_intact_chain(folder)
                if attempt == START_ATTEMPTS:
                    raise
        yield bool(port)


@asynccontextmanager
async def supervise_embedded_chain(home: Path, port: int) -> AsyncIterator[None]:
    """Keep a home's embedded chain running during the block. Without a `port`, the home has none.

    Raises:
        PortInUse: If another program has the port.
        DamagedFile: If the chain's database is damaged.
        ChainUnreachable: If the chain does not start, or fails repeatedly later.
    """
    folder = home / BUILTIN_BLOCKCHAIN_DIR
    has_started = trio.Event()
    attempts = itertools.count(1)

    async def is_served() -> bool:
        return await trio.to_thread.run_sync(_is_served, folder, port, CHAIN_PORT_RELEASE_TIMEOUT)

    async def run_once() -> None:
        if not await is_served():
            try:
                async with open_chain_process(folder, port, _log.warning):
                    has_started.set()
                    await trio.sleep_forever()
            except ChainUnreachable:
                await trio.to_thread.run_sync(require_intact_chain, folder)
                raise
            finally:
                with trio.CancelScope(shield=True):
                    await trio.to_thread.run_sync(fold_in_log, folder)
        has_started.set()
        while is_chain_running(folder):
            await trio.sleep(_TAKEOVER_POLL_INTERVAL)

    def on_failure(error: Exception) -> None:
        if has_started.is_set() and not isinstance(error, DamagedFile):
            _log.warning("%s Restarting it.", error.args[0] if isinstance(error, ChainUnreachable) else error)
        elif not isinstance(error, ChainUnreachable) or next(attempts) == START_ATTEMPTS:
            raise error

    if not port:
        yield
        return
    async with trio.open_nursery() as nursery:
        nursery.start_soon(keep_running, "The swarm's embedded blockchain", run_once, on_failure)
        await has_started.wait()
        yield
        nursery.cancel_scope.cancel()


@asynccontextmanager
async def run_chain_for_founding(home: Home, settings: NodeSettings) -> AsyncIterator[None]:
    """Run a new swarm's chain before its partners have joined. Their validators join when they start to train."""
    if not settings.genesis:
        async with supervise_embedded_chain(home.path, settings.chain_port):
            yield
        return

    from swarmp2p.control.validator.diagnosis import find_problems  # Small devices do without pydantic.
    from swarmp2p.control.validator.node import POLL_INTERVAL
    from swarmp2p.control.validator.seat import hold_seat

    genesis = Genesis.parse(settings.genesis)
    if was_restored(genesis.directory(home.path)):
        raise ConfigError(
            "This folder is a copy from the middle of the swarm's creation, so its validator could sign twice.",
            "Use the original folder or a later backup, or create a new project.",
        )
    async with hold_seat(home.path, home.key, genesis, settings.validator_port, None) as node:
        while not node.is_ready:
            if problem := node.failure or find_problems(node, {}).get("key"):
                raise ChainUnreachable(f"This site's validator did not start. {problem}")
            await trio.sleep(POLL_INTERVAL / 4)
        yield
