"""The data directories of development chains: detecting which kind of chain one holds, and locking it."""

import os
from pathlib import Path
from typing import NamedTuple

from swarmp2p.common.locks import open_locked
from swarmp2p.core.errors import ConfigError, HomeLocked


class ChainKind(NamedTuple):
    """A type of development chain, such as geth or CometBFT, with the file or folder name that identifies its data
    directory, its description and the command that runs it.
    """

    marker: str
    name: str
    command: str


EMBEDDED_CHAIN_KIND = ChainKind("chain.sqlite", "an embedded chain", "swarmp2p chain")
CLIQUE_CHAIN_KIND = ChainKind("network.json", "a network of geth nodes", "swarmp2p chain --validators N")
COMETBFT_CHAIN_KIND = ChainKind("cometbft", "a network of CometBFT validators", "swarmp2p chain --cometbft N")
VALIDATOR_CHAIN_KIND = ChainKind("genesis", "a network of swarmp2p's validators", "swarmp2p chain --sites N")


def require_matching_chain_type(folder: Path, kind: ChainKind) -> None:
    """Raise `ConfigError` if a directory holds another type of development chain, since a new chain would lack the
    swarm contracts deployed on that one.

    The built-in py-evm chain and the geth network may share a directory, for backward compatibility.
    """
    may_share = (EMBEDDED_CHAIN_KIND, CLIQUE_CHAIN_KIND)
    for other in (COMETBFT_CHAIN_KIND, VALIDATOR_CHAIN_KIND, *(() if kind in may_share else may_share)):
        if os.path.exists(folder / other.marker) and not os.path.exists(folder / kind.marker):
            raise ConfigError(
                f"{folder} already contains {other.name}, not {kind.name}.",
                f"Run `{other.command}` to resume that chain, or use another directory for a new one.",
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
