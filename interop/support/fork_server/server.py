"""Runs the standard library's fork server.

The arguments are its listening socket, a pipe whose end stops it, and optionally `--light`.
"""

import gc
import importlib
import os
import sys
from contextlib import suppress
from multiprocessing import forkserver
from pathlib import Path

import swarmp2p
from interop.support.fork_server.program import AUTH_KEY
from swarmp2p.cli.lazy_imports import install_lazy_modules

PRELOADED_PACKAGES = (
    "apps/demo",
    "cli",
    "control",
    "money",
    "peer",
    "project",
    "reporting",
    "simulation",
    "statistics",
    "studies",
)
NOT_PRELOADED = {"__main__", "templates", "ray_workers", "gpu_workers"}
"""The modules and directories that run a program when they are imported, or that few commands need."""
HEAVY = {"demo", "simulation", "statistics", "studies", "table_baselines", "reporting"}
"""The modules and directories that a light server leaves out. They import libraries such as PyTorch and scikit-learn."""
PRELOADED_LIBRARIES = ("httpcore", "pandas", "interop.support.fork_server.popen")


def preload(excluded: set[str]) -> None:
    install_lazy_modules()
    root = Path(swarmp2p.__file__).parent
    for package in PRELOADED_PACKAGES:
        for path in sorted((root / package).rglob("*.py")):
            parts = path.relative_to(root.parent).with_suffix("").parts
            if excluded.isdisjoint(parts):
                with suppress(ModuleNotFoundError):  # The environment may have only some of the extras.
                    importlib.import_module(".".join(parts).removesuffix(".__init__"))
    for name in PRELOADED_LIBRARIES:
        with suppress(ModuleNotFoundError):  # The tests of a peer or a device install no pandas.
            importlib.import_module(name)


def main() -> None:
    listener, alive = map(int, sys.argv[1:3])
    gc.disable()
    preload(NOT_PRELOADED | HEAVY if "--light" in sys.argv else NOT_PRELOADED)
    gc.freeze()  # A collection in a fork would copy every page that it visits.
    gc.enable()
    del sys.path[0]  # The repository, which `python -m` has added.
    key_reader, key_writer = os.pipe()
    os.write(key_writer, AUTH_KEY)
    os.close(key_writer)
    forkserver.main(listener, alive, [], authkey_r=key_reader)


if __name__ == "__main__":
    main()
