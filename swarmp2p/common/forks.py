"""Protection of an open peer from forked processes, which copy its objects but not its threads.

A copy would return outdated answers or wait forever, and closing it would stop the original's connections and programs.
"""

import logging
import os
import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, NoReturn

from swarmp2p.core.errors import SwarmError

_log = logging.getLogger(__name__)

_guarded_objects: dict[int, object] = {}
"""The objects that forked processes must not use, by their `id`."""


def require_same_process(owner: int) -> None:
    """Raise `SwarmError` unless this is the process with the ID `owner`, which opened the peer."""
    if os.getpid() != owner:
        _raise_forked_error(owner)


def _raise_forked_error(owner: int) -> NoReturn:
    raise SwarmError(
        f"This peer was opened in process {owner}, and cannot be used in the forked process {os.getpid()}.",
        "Run the peer in one process, and read its models in the others with swarmp2p.load_weights(home). See "
        "docs/guides/training/embedding.md.",
    )


@contextmanager
def refuse_use_in_forks(peer: object) -> Iterator[None]:
    """Make every method and attribute of `peer` raise `SwarmError` in processes that are forked during a `with` block."""
    _guarded_objects[id(peer)] = peer
    try:
        yield
    finally:
        _guarded_objects.pop(id(peer), None)


def _disable_guarded_objects() -> None:
    """Give each object a subclass that refuses access. This covers all methods, and costs the parent nothing."""
    owner = os.getppid()

    def refuse(self: object, name: str) -> Any:
        if not name.startswith("__"):  # `isinstance` and debuggers keep working.
            _raise_forked_error(owner)
        return object.__getattribute__(self, name)

    for peer in _guarded_objects.values():
        peer.__class__ = type(type(peer).__name__, (type(peer),), {"__getattribute__": refuse, "__slots__": ()})
    _guarded_objects.clear()


os.register_at_fork(after_in_child=_disable_guarded_objects)


@contextmanager
def exit_forks_at_end_of_block() -> Iterator[None]:
    """End a process that was forked during a `with` block when it leaves that block, before any outer cleanup runs.

    This is for blocks in an event loop. A fork shares the loop's kernel objects with its parent, so even closing its
    copy of the loop would leave the parent without I/O events.
    """
    owner = os.getpid()
    try:
        yield
    except BaseException as error:
        if os.getpid() != owner and not isinstance(error, GeneratorExit):
            _exit_without_cleanup(_report_exit(error))
        raise
    if os.getpid() != owner:
        _log.warning("Ending the forked process %d, because it cannot use its parent's event loop", os.getpid())
        _exit_without_cleanup(0)


def _report_exit(error: BaseException) -> int:
    """Print an uncaught error as Python does, and return the exit status."""
    while isinstance(error, BaseExceptionGroup) and len(error.exceptions) == 1:
        error = error.exceptions[0]
    if not isinstance(error, SystemExit):
        traceback.print_exception(error)
    elif isinstance(error.code, int | None):
        return error.code or 0
    else:
        sys.stderr.write(f"{error.code}\n")
    return 1


def _exit_without_cleanup(status: int) -> NoReturn:
    for stream in (sys.stdout, sys.stderr):
        with suppress(AttributeError, OSError, ValueError):  # The stream may be missing or closed.
            stream.flush()
    os._exit(status)
