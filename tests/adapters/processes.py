"""Runs each member in its own process, as some frameworks require.

Importing such a framework takes seconds, so the fork server imports it once and the pytest process never does.
"""

import importlib
import multiprocessing
from concurrent.futures import ProcessPoolExecutor
from multiprocessing.context import BaseContext
from typing import Any

PROGRAMS = ["tests.adapters.trainers", "tests.adapters.lightning_trainers"]
"""The modules with the members' training scripts."""


def fork_server() -> BaseContext:
    """Return the context whose processes have already imported the frameworks."""
    context = multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(PROGRAMS)
    return context


def in_processes(module: str, function: str, *members: tuple[Any, ...]) -> list[Any]:
    """Call `module.function` in parallel, once per tuple of arguments, and return the results."""
    with ProcessPoolExecutor(len(members), fork_server()) as pool:
        running = [pool.submit(_call, module, function, arguments) for arguments in members]
        return [each.result() for each in running]


def _call(module: str, function: str, arguments: tuple[Any, ...]) -> Any:
    return getattr(importlib.import_module(module), function)(*arguments)
