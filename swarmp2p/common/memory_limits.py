"""How much memory this process may use, which in a container or a systemd unit is less than the machine has."""

import os
import resource
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_PROCESS_DIR = Path("/proc/self")
_CGROUP_DIR = Path("/sys/fs/cgroup")


def read_available_memory() -> int:
    """Return the bytes that this process can still allocate, if no other process needs them."""
    mapped = resident = 0
    with suppress(OSError):  # Only Linux has this file.
        pages = (_PROCESS_DIR / "statm").read_text().split()
        mapped, resident = (int(count) * resource.getpagesize() for count in pages[:2])
    physical = os.sysconf("SC_PHYS_PAGES") * resource.getpagesize()
    available = min([physical, *_read_cgroup_limits()]) - resident
    address_space, _ = resource.getrlimit(resource.RLIMIT_AS)
    if address_space != resource.RLIM_INFINITY:
        available = min(available, address_space - mapped)
    return max(0, available)


def _read_cgroup_limits() -> Iterator[int]:
    """Yield the limits of this process's control groups and their parents. A container sees its own group at the root."""
    with suppress(OSError):
        for line in (_PROCESS_DIR / "cgroup").read_text().splitlines():
            _, controllers, group = line.split(":", 2)
            if controllers and "memory" not in controllers.split(","):
                continue
            name = "memory.limit_in_bytes" if controllers else "memory.max"
            for folder in (Path(group), *Path(group).parents):
                with suppress(OSError, ValueError):  # A group without a limit has no such file, or the word "max".
                    yield int((_CGROUP_DIR / controllers / folder.relative_to("/") / name).read_text())
