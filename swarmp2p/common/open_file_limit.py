"""The limit on the number of files and sockets that this process may have open."""

import resource
from contextlib import suppress

MACOS_OPEN_FILE_LIMIT = 10_240
"""The number of open files that macOS grants. It reports an unlimited maximum, and defaults to 256."""


def raise_open_file_limit() -> None:
    """Raise this process's soft limit on open files to its hard limit.

    A shell's default of about a thousand files is too low for a relay or for a member of a large swarm.
    """
    soft_limit, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (hard_limit, max(soft_limit, MACOS_OPEN_FILE_LIMIT)):
        with suppress(ValueError, OSError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (limit, hard_limit))
            return
