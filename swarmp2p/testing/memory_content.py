"""An in-memory content store for testing code that depends on a store."""

import shutil
import tempfile
from pathlib import Path

from swarmp2p.dataplane.content.embedded_store import EmbeddedStore

_SHM_DIR = Path("/dev/shm")
"""A directory whose files Linux keeps in memory."""
_MIN_SHM_FREE_BYTES = 1 << 30
"""The free space that `/dev/shm` must have to be used. In containers it often has only 64 MB."""


class MemoryStore(EmbeddedStore):
    """A temporary `EmbeddedStore` whose content is deleted by `close`.

    Files are kept in `/dev/shm` if it has enough space, and in a temporary directory otherwise.
    """

    def __init__(self) -> None:
        in_memory = _SHM_DIR.is_dir() and shutil.disk_usage(_SHM_DIR).free >= _MIN_SHM_FREE_BYTES
        self._temporary = tempfile.TemporaryDirectory(prefix="swarmp2p-memory-", dir=_SHM_DIR if in_memory else None)
        super().__init__(self._temporary.name)

    def close(self) -> None:
        """Close the store and delete its content."""
        super().close()
        self._temporary.cleanup()
