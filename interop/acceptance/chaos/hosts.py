"""Hosts whose links are cut and slowed, whose addresses change, and whose disks are small."""

import ctypes
import os
from pathlib import Path

from benchmarks.support.links import Links, enter_network, run

FAST = 1000.0
"""The normal link speed in Mbit/s."""
CLONE_NEWNS = 0x00020000
PIECE = 1 << 16


def enter_hosts() -> None:
    """Move this process into private network and mount namespaces."""
    enter_network()
    if ctypes.CDLL(None, use_errno=True).unshare(CLONE_NEWNS):
        raise SystemExit(f"error: no disks can be mounted here: {os.strerror(ctypes.get_errno())}.")
    run("mount", "--make-rprivate", "/")


class Hosts(Links):
    """Hosts that are connected by a bridge."""

    def __init__(self, hosts: int) -> None:
        self._moves = [0] * hosts
        super().__init__(hosts, FAST)

    def network(self, index: int) -> Path:
        """The host's namespace."""
        return Path(f"/proc/{self._holders[index].pid}/ns/net")

    def plug(self, index: int, *, plugged: bool) -> None:
        """Cut the host off, or connect it again."""
        run("ip", "link", "set", f"veth{index}", "up" if plugged else "down")

    def address(self, index: int) -> str:
        """Return the host's current address."""
        first, _, last = super().address(index).rpartition(".")
        return f"{first}.{int(last) + 100 * (self._moves[index] % 2)}"

    def move(self, index: int) -> None:
        """Change the host's address."""
        before = self.address(index)
        self._moves[index] += 1
        within = self.within(index)
        run(*within, "ip", "address", "delete", f"{before}/24", "dev", "eth0")
        run(*within, "ip", "address", "add", f"{self.address(index)}/24", "dev", "eth0")


class Disk:
    """A small tmpfs, mounted at a new folder."""

    def __init__(self, folder: Path, megabytes: int) -> None:
        self.folder = folder
        self._ballast = folder / "files-of-others"
        folder.mkdir()
        run("mount", "-t", "tmpfs", "-o", f"size={megabytes}m", "chaos", str(folder))

    def fill(self) -> None:
        """Use up all free space."""
        with self._ballast.open("wb", buffering=0) as file:
            size = PIECE
            while size:
                try:
                    file.write(bytes(size))
                except OSError:
                    size //= 2

    def free(self) -> None:
        self._ballast.unlink(missing_ok=True)

    def close(self) -> None:
        run("umount", "--lazy", str(self.folder))
