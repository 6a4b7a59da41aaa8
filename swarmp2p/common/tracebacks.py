"""Simplification of errors for users: unwrapping of exception groups, and removal of library frames from tracebacks."""

from collections.abc import Collection, Iterator
from contextlib import ContextDecorator, contextmanager
from types import TracebackType

from swarmp2p.core.errors import SwarmError

_PACKAGES_HIDDEN_FROM_TRACEBACKS = {"swarmp2p", "trio", "outcome", "contextlib", "concurrent", "importlib"}
"""The packages whose traceback frames are of no use to the library's users."""


def _leaf_exceptions(error: BaseException) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for inner in error.exceptions:
            yield from _leaf_exceptions(inner)
    else:
        yield error


def _unwrap_exception_group(error: BaseException) -> BaseException:
    """Return an exception group's `KeyboardInterrupt`, its only error, or the first error if all are `SwarmError`s.

    Cancellations are ignored. In any other case, `error` is returned unchanged.
    """
    from trio import Cancelled  # trio is slow to import, and programs that do not use it have no exception groups.

    leaves = [leaf for leaf in _leaf_exceptions(error) if not isinstance(leaf, Cancelled)]
    interrupts = [leaf for leaf in leaves if isinstance(leaf, KeyboardInterrupt)]
    if interrupts or len(leaves) == 1 or (leaves and all(isinstance(leaf, SwarmError) for leaf in leaves)):
        return (interrupts or leaves)[0]
    return error


@contextmanager
def unwrapped() -> Iterator[None]:
    """Replace an exception group that escapes the `with` block by the single error that it stands for.

    That error is a `KeyboardInterrupt` in the group, the group's only error, or its first error if all are
    `SwarmError`s. Other groups propagate unchanged.
    """
    try:
        yield
    except BaseExceptionGroup as group:
        chosen = _unwrap_exception_group(group)
        if chosen is group:
            raise
        raise chosen from chosen.__cause__


def strip_library_frames(traceback: TracebackType | None, extra_packages: Collection[str] = ()) -> TracebackType | None:
    """Return a copy of `traceback` without the frames of this library, its infrastructure, and `extra_packages`."""
    entries = []
    while traceback is not None:
        entries.append(traceback)
        traceback = traceback.tb_next
    for entry in reversed(entries):
        if str(entry.tb_frame.f_globals.get("__name__")).partition(".")[0] not in {
            *_PACKAGES_HIDDEN_FROM_TRACEBACKS,
            *extra_packages,
        }:
            traceback = TracebackType(traceback, entry.tb_frame, entry.tb_lasti, entry.tb_lineno)
    return traceback


class simplify_user_facing_errors(ContextDecorator):  # noqa: N801
    """A context manager and decorator that simplifies errors at the boundary to the user's program.

    It unwraps exception groups as `unwrapped` does. A `SwarmError` explains itself, so its traceback keeps only the
    user's frames, and the full one is logged at DEBUG level. Decorate a function with `@simplify_user_facing_errors()`.

    This is a class rather than a generator, because contextlib would restore an error's original traceback.
    """

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> None:
        if error is None:
            return
        chosen = _unwrap_exception_group(error) if isinstance(error, BaseExceptionGroup) else error
        if isinstance(chosen, SwarmError):
            import logging  # A light device imports this module, never gets here, and has little memory.

            logging.getLogger(__name__).debug("%s", chosen, exc_info=chosen)
            chosen.__traceback__ = strip_library_frames(chosen.__traceback__)
            chosen.__suppress_context__ = True
        if chosen is not error:
            raise chosen from chosen.__cause__
        # Otherwise the error propagates without a `raise`, which would add library frames.
