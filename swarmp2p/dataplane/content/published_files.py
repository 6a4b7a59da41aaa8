"""The records of what a store has published on an IPFS node. They can be changed without that node or its client."""

from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Any

from swarmp2p.common.state_files import read_saved_command_state, update_command_state
from swarmp2p.core.types import Digest

UPLOADED_FILE_METADATA_DIR = "kubo"
"""The subdirectory with the records of the files that were uploaded to the node."""
OWNERS_FILE = "published.json"
"""The file that lists each swarm's published files. A file is withdrawn when no swarm lists it."""
PENDING_UNPIN_FILE_SUFFIX = ".gone"
"""The suffix of the record of a file that is no longer published, but has not been removed from the node yet."""


def record_owner(folder: Path, swarm: str, names: Collection[str]) -> set[str]:
    """Replace a swarm's list of files in the store `folder`, and return the files of all swarms."""

    def change(state: dict[str, Any]) -> dict[str, Any]:
        return {"swarms": state.get("swarms", {}) | {swarm: sorted(names)}}

    update_command_state(folder / OWNERS_FILE, change)
    return _list_owned(folder)


def _list_owned(folder: Path) -> set[str]:
    return {
        name for owned in read_saved_command_state(folder / OWNERS_FILE).get("swarms", {}).values() for name in owned
    }


def mark_unowned_files(folder: Path, owned: Collection[str]) -> None:
    """Mark all published files but the `owned` ones for `KuboStore.withdraw`."""
    for path in (folder / UPLOADED_FILE_METADATA_DIR).glob("*"):
        if path.suffix != PENDING_UNPIN_FILE_SUFFIX and path.name not in owned:
            with suppress(FileNotFoundError):
                path.rename(path.with_suffix(PENDING_UNPIN_FILE_SUFFIX))


def disown_files(folder: Path, swarms: Collection[str], files: Collection[Digest]) -> None:
    """Mark the files of `swarms` for withdrawal unless another swarm lists them, and `files` whoever lists them."""
    if not (folder / OWNERS_FILE).exists():
        return
    before = _list_owned(folder)
    names = {digest.hex() for digest in files}

    def change(state: dict[str, Any]) -> dict[str, Any]:
        kept = {swarm: owned for swarm, owned in state.get("swarms", {}).items() if swarm not in swarms}
        return {"swarms": {swarm: sorted({*owned} - names) for swarm, owned in kept.items()}}

    update_command_state(folder / OWNERS_FILE, change)
    published = {path.name for path in (folder / UPLOADED_FILE_METADATA_DIR).glob("*")}
    mark_unowned_files(folder, published - (before - _list_owned(folder)))  # Others may be on their way to an owner.


def has_files_to_withdraw(folder: Path) -> bool:
    return any((folder / UPLOADED_FILE_METADATA_DIR).glob(f"*{PENDING_UNPIN_FILE_SUFFIX}"))
