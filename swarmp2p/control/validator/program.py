"""The installed validator program, and the genesis with which it begins a chain."""

import json
import os
import shutil
import subprocess
import sysconfig
from dataclasses import dataclass
from pathlib import Path
from typing import Self

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.files import fsync_directory
from swarmp2p.common.identity import keccak256
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address

PROGRAM = "swarmp2p-validator"
PROTOCOL = 2
MIN_VALIDATORS = 4
"""The smallest number of validators that keeps producing blocks when one of them fails."""
GENESIS_PATTERN = r"^[0-9a-f]{104}$"
VALIDATOR_DIR = "validator"
"""The directory in a home that holds one subdirectory for each chain."""
INSTALL_HINT = f"Install the wheel {PROGRAM} next to swarmp2p. See docs/guides/operations/chains.md."


def find_program() -> str | None:
    """Return the path of the program in this Python environment or on the `PATH`, or None if it is not installed."""
    return shutil.which(PROGRAM, path=os.pathsep.join([sysconfig.get_path("scripts"), *os.get_exec_path()]))


def require_program() -> str:
    """Return the program's path. Raise `ConfigError` if it is missing or does not suit this release."""
    if (program := find_program()) is None:
        raise ConfigError(f"A blockchain that the sites run together needs the program {PROGRAM}.", INSTALL_HINT)
    about = json.loads(_run(program, "version"))
    if about["protocol"] != PROTOCOL:
        raise ConfigError(
            f"{program} has version {about['version']} with protocol {about['protocol']}, but this release of swarmp2p "
            f"needs protocol {PROTOCOL}.",
            "Install swarmp2p and its validator from the same release.",
        )
    return program


def _run(*command: str) -> str:
    done = subprocess.run(command, capture_output=True, text=True, env=environment_without_node_secrets(), check=False)
    if done.returncode:
        raise ConfigError(f"{command[0]} failed: {done.stderr.strip()[:300]}")
    return done.stdout.strip()


@dataclass(frozen=True, slots=True)
class Genesis:
    """All that defines a chain: its founder's account, and the public key with which the founder's node begins it."""

    founder: Address
    key: bytes

    @classmethod
    def create(cls, home: Path, founder: Address) -> Self:
        """Create the key of a new chain in a home directory."""
        staging = home / VALIDATOR_DIR / "new"
        genesis = cls(founder, bytes.fromhex(_run(require_program(), "key", "--home", str(staging))[2:]))
        fsync_directory(staging.rename(genesis.directory(home)).parent)
        return genesis

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read the result of `str`, which matches `GENESIS_PATTERN`."""
        return cls(bytes.fromhex(text[:40]), bytes.fromhex(text[40:]))

    def __str__(self) -> str:
        return (self.founder + self.key).hex()

    @property
    def id(self) -> str:
        """The name of the chain in reviews and paths."""
        return keccak256(self.founder + self.key)[:16].hex()

    @property
    def chain_id(self) -> int:
        """The Ethereum chain ID."""
        return int(f"1{self.id[:12]}", 16)

    def directory(self, home: Path) -> Path:
        """Return the directory with the key, the blocks and the log of a site's node."""
        return home / VALIDATOR_DIR / self.id
