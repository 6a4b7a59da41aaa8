"""The chain that a founder starts in its home: the embedded one, or the first node of one with validators."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from swarmp2p.common.home import Home
from swarmp2p.common.ports import require_free_ports
from swarmp2p.common.project_dir import (
    BUILTIN_BLOCKCHAIN_DIR,
)
from swarmp2p.common.restore_detection import was_restored
from swarmp2p.control.devchain.embedded.process import chain_process
from swarmp2p.control.validator.program import Genesis
from swarmp2p.core.errors import PortInUse
from swarmp2p.peer.hosting.node_settings import NodeSettings

CHAIN_PORT_RELEASE_TIMEOUT = 5.0
"""Seconds to wait for the embedded chain of a killed node to exit and release its port."""


def begin_validator_chain(home: Home, settings: NodeSettings) -> NodeSettings:
    """Return the settings for a new chain that the members run together, or for the one that an interrupted call began."""
    genesis = settings.genesis
    if not genesis or was_restored(Genesis.parse(genesis).directory(home.path)):
        genesis = str(Genesis.create(home.path, home.key.address))
    return replace(settings.with_genesis(genesis), chain_port=0)


@contextmanager
def run_embedded_chain(home: Path, timeout: float = CHAIN_PORT_RELEASE_TIMEOUT) -> Iterator[bool]:
    """Run the local blockchain that this member hosts for the swarm (the embedded chain), if there is one, for the
    duration of a `with` block.

    Args:
        home: The directory with the member's key and state.
        timeout: Seconds to wait for the chain's port to become free.

    Yields:
        Whether the member hosts an embedded chain.

    Raises:
        PortInUse: If the port is still in use after `timeout`.
    """
    port, deadline = NodeSettings.load(home).chain_port, time.monotonic() + timeout
    if not port:
        yield False
        return
    while True:
        try:
            require_free_ports([port], "127.0.0.1")
            break
        except PortInUse:
            if time.monotonic() >= deadline:
                raise PortInUse(
                    f"Cannot start the swarm's embedded blockchain: port {port} is already in use.",
                    "Stop the process that is using the port.",
                ) from None
            time.sleep(0.1)
    with chain_process(home / BUILTIN_BLOCKCHAIN_DIR, port):
        yield True
