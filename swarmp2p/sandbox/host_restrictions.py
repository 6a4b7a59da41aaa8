"""Hints for the settings of clusters and GPU containers that prevent a sandbox although user namespaces work."""

from contextlib import suppress
from pathlib import Path

from swarmp2p.sandbox import host_paths

MAX_NETWORK_NAMESPACES_PATH = Path("/proc/sys/user/max_net_namespaces")
NETWORK_NAMESPACES_HINT = (
    "The sandbox needs user and network namespaces. Ask the administrator to raise the sysctl settings "
    "user.max_net_namespaces and user.max_user_namespaces, which some clusters set to 0."
)
_EMPTY_PROC_DIRECTORIES = {Path("/proc/sys/fs/binfmt_misc"), Path("/proc/fs/nfsd")}
"""The mount points that hide nothing, and therefore do not prevent a new `/proc`."""


def are_network_namespaces_disabled() -> bool:
    """Return whether this machine is known to forbid new network namespaces."""
    with suppress(OSError):
        return MAX_NETWORK_NAMESPACES_PATH.read_text().strip() == "0"
    return False


def suggest_host_fix(error: str) -> str | None:
    """Return the hint for an error of bubblewrap, if a namespace limit or a mount below `/proc` explains it."""
    if "ENOSPC" in error or "No space left" in error or are_network_namespaces_disabled():
        return NETWORK_NAMESPACES_HINT
    if "mount proc" not in error:
        return None
    points = host_paths.mount_points() - _EMPTY_PROC_DIRECTORIES
    if not (covered := sorted(str(path) for path in points if Path("/proc") in path.parents)):
        return None
    fix = "In a container, use the settings in"
    if any("nvidia" in path for path in covered):
        fix = "Run `nvidia-ctk cdi generate` with `--disable-hook disable-device-node-modification` on the host. See"
    return (
        f"Linux refuses a new /proc, because other mounts cover {', '.join(covered)}. {fix} "
        f"docs/guides/operations/containers.md."
    )
