"""What this operating system and this installation provide. This module can be imported on every platform."""

import os
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path

WINDOWS_ERROR = (
    "swarmp2p does not run on native Windows. Install WSL 2 with `wsl --install`, and then install swarmp2p inside it. "
    "A light device can install swarmp2p-device instead. See docs/install.md."
)
C_EXTENSIONS = ("dataplane/content/_leaves", "dataplane/content/_receiving", "ml/merge/_steps")
"""The optional C extensions, by their paths in the package."""


def usable_cpu_count() -> int:
    """Return the number of CPUs that this process may use. macOS cannot restrict a process to some CPUs."""
    return len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1


def describe_missing_c_extensions() -> str | None:
    """Return a note for the user if any optional C extension was not built, or else None."""
    package = Path(__file__).parents[1]
    if all(any((package / f"{name}{suffix}").exists() for suffix in EXTENSION_SUFFIXES) for name in C_EXTENSIONS):
        return None
    return (
        "The optional C extensions of swarmp2p are not installed. Results are identical without them, but hashing, "
        "transfers and quantization of large models are slower. To get them, install a wheel that was built with a C "
        "compiler, or install one with Python's headers and then reinstall swarmp2p."
    )
