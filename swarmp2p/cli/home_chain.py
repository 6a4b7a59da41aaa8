"""Access to a swarm's blockchain from a home whose peer may not be running."""

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from swarmp2p.common.file_names import BUILTIN_BLOCKCHAIN_DIR
from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.peer.hosting.chain_hint import add_home_hint

if TYPE_CHECKING:
    from swarmp2p.control.terms.manifest import Manifest

CHAIN_PROBE_TIMEOUT = 4.0
"""Seconds to wait for each member that provides the blockchain, if the local record can answer instead."""


def stores_chain(home: Path, manifest: Path) -> bool:
    """Return whether a command can start the swarm's blockchain from a home. A copy of the home may lack the blocks."""
    if not os.path.isdir(home / BUILTIN_BLOCKCHAIN_DIR):
        return False
    from swarmp2p.peer.hosting.home_description import describe_home

    return describe_home(home, manifest).hosts_chain


@contextmanager
def use_chain(home: Path, manifest: Path) -> Iterator[None]:
    """Run the blockchain during the block if the home stores it, and explain a failure to reach any other one."""
    with ExitStack() as stack:
        if stores_chain(home, manifest):
            from swarmp2p.peer.hosting.home_description import describe_home
            from swarmp2p.peer.hosting.local_chain import run_embedded_chain

            stack.enter_context(run_embedded_chain(home, port=describe_home(home, manifest).settings.chain_port))
        try:
            yield
        except ChainUnreachable as error:
            add_home_hint(error, home, manifest)
            raise


def needs_chain[CommandT: Callable[..., Any]](command: CommandT, /) -> CommandT:
    """Run a command, which has the parameters `manifest` and `home`, inside `use_chain`."""

    @wraps(command)
    def wrapper(*args: Any, manifest: Path, home: Path, **kwargs: Any) -> Any:
        with use_chain(home, manifest):
            return command(*args, manifest=manifest, home=home, **kwargs)

    return cast("CommandT", wrapper)


async def probe_members(manifest: "Manifest", *, probes_nodes: bool = False) -> None:
    """Raise `ChainUnreachable` within seconds if members provide the blockchain, and no node answers.

    The machine of a member that has gone may drop connections instead of refusing them. With `probes_nodes`, a
    blockchain that no member provides is tried as well.
    """
    from swarmp2p import timeouts
    from swarmp2p.control.chain.rpc import RpcClient

    has_members = any(url.startswith("/") for url in manifest.rpc)
    if not (has_members or probes_nodes):
        return
    if has_members:
        import_module("swarmp2p.dataplane.network.peer_ids")  # It takes seconds on a small device.
    timeout = timeouts.scale_for_latency(CHAIN_PROBE_TIMEOUT, manifest.settings.round_trip)
    async with RpcClient.of(manifest, timeout=timeouts.scale_for_load(timeout)) as rpc:
        await rpc.block_number()
