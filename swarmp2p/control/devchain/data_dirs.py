"""The data directories of development chains: detecting which kind of chain one holds, and locking it."""

import os
from pathlib import Path
from typing import NamedTuple

from swarmp2p.common.locks import open_locked
from swarmp2p.core.errors import ConfigError, HomeLocked


class ChainKind(NamedTuple):
    """A type of development chain, with the file that identifies its data directory, and the command that runs it."""

    marker: str
    name: str
    command: str


EMBEDDED_CHAIN_KIND = ChainKind("chain.sqlite", "an embedded chain", "swarmp2p chain")
VALIDATOR_CHAIN_KIND = ChainKind("genesis", "a network of swarmp2p's validators", "swarmp2p chain --sites N")
_FOREIGN_CHAIN_MARKERS = {"network.json": "a Clique network of geth nodes", "cometbft": "a network of evmd nodes"}
"""The files that identify stored chains whose nodes swarmp2p does not start."""


def require_matching_chain_type(folder: Path, kind: ChainKind) -> None:
    """Raise `ConfigError` if a directory holds another type of development chain, since a new chain would lack the
    swarm contracts deployed on that one.
    """
    for other in (EMBEDDED_CHAIN_KIND, VALIDATOR_CHAIN_KIND):
        if os.path.exists(folder / other.marker) and not os.path.exists(folder / kind.marker):
            raise ConfigError(
                f"{folder} already contains {other.name}, not {kind.name}.",
                f"Run `{other.command}` to resume that chain, or use another directory for a new one.",
            )
    for marker, name in _FOREIGN_CHAIN_MARKERS.items():
        if os.path.exists(folder / marker) and not os.path.exists(folder / kind.marker):
            raise ConfigError(
                f"{folder} contains {name}, which swarmp2p does not start.",
                "Run those nodes yourself, or use another directory for a new chain.",
            )


def lock_data_dir(folder: Path) -> int:
    """Create and lock a chain's data directory, and return the lock's file descriptor.

    The lock is released when the descriptor is closed, which the kernel does if the process dies.

    Raises:
        HomeLocked: If another process holds the lock.
    """
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        return open_locked(folder / "lock", wait=False)
    except BlockingIOError:
        raise HomeLocked(
            f"Another process is already running the chain in {folder}.",
            "Stop that process, or use a different directory.",
        ) from None
