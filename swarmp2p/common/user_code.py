"""Loading, checking and calling the user's learner. Light devices do that too, so it needs no dependency."""

import importlib
import inspect
import os
import sys
from collections.abc import Callable
from typing import Any, TypeVar

from swarmp2p.common.tracebacks import strip_library_frames
from swarmp2p.core.errors import ConfigError, LearnerFailed, SwarmError

ResultT = TypeVar("ResultT")


def load_learner(name: str) -> Any:
    """Import the learner (the user's object that trains and evaluates the model) that `MODULE:LEARNER` names.

    A class or function is called without arguments to create it.

    Raises:
        ConfigError: If the module or object does not exist, the factory needs arguments, or the learner lacks a
            required method.
        LearnerFailed: If the user's code raises an exception, which becomes the cause.
    """
    learner = import_object(name)
    if isinstance(learner, type) or inspect.isroutine(learner):
        try:
            inspect.signature(learner).bind()
        except (TypeError, ValueError) as error:
            raise ConfigError(
                f"The learner {name} must be callable without arguments: {error}.",
                "Add default values for its parameters, or pass the name of an existing instance.",
            ) from None
        learner = call_user_code(learner)
    validate_learner(learner, name)
    return learner


def import_object(name: str, kind: str = "learner") -> Any:
    """Import and return the object that `MODULE:NAME` names, without calling it.

    Args:
        name: The reference in the form `MODULE:NAME`.
        kind: The word for the expected object in error messages.

    Raises:
        ConfigError: If the reference is malformed, or the module or object does not exist.
        LearnerFailed: If importing the user's module raises an exception.
    """
    module_name, colon, attribute = name.partition(":")
    if not colon or not module_name or not attribute:
        raise ConfigError(
            f"{name!r} is not a valid import path for the {kind}.",
            f"Use MODULE:{kind.upper()}, such as my_module:My{kind.capitalize()}.",
        )
    if "/" in module_name or module_name.endswith(".py"):
        module = module_name.removeprefix("./").removesuffix(".py").replace("/", ".")
        raise ConfigError(
            f"{module_name} is a file path, but a Python module name is expected.", f"Use {module}:{attribute} instead."
        )
    return _get_module_attribute(_import_user_module(module_name), attribute)


def validate_learner(learner: object, name: str) -> None:
    """Check that `learner` implements the `Learner` protocol. `name` identifies it in error messages.

    Raises:
        ConfigError: If it is a class rather than an instance, lacks a method, or has an async method.
    """
    if isinstance(learner, type):
        raise ConfigError(
            f"{name} is a class, not a learner instance.", f"Use an instance instead: {learner.__name__}(…)."
        )
    for method in ("train", "evaluate", "get_weights", "set_weights"):
        if not callable(function := getattr(learner, method, None)):
            raise ConfigError(
                f"{name} has no `{method}` method.",
                "A learner must implement train, evaluate, get_weights and set_weights.",
            )
        if inspect.iscoroutinefunction(function):  # Nothing would await it, so the model would never change.
            raise ConfigError(
                f"{name} has an async `{method}` method, which is not supported.",
                "Define it with `def` instead of `async def`. Blocking calls are safe, because the method runs "
                "in its own thread.",
            )


def shares_statistics(learner: object) -> bool:
    """Return whether the learner's weights are sums, counts or trees, whose changes have no usual size."""
    return any(getattr(learner, name, None) is True for name in ("shares_statistics", "manages_rounds"))


def wrap_learner_error(error: Exception, source: str = "") -> LearnerFailed:
    """Return a `LearnerFailed` to raise from an exception in the user's code.

    The traceback of `error` is trimmed to start in the user's code.

    Args:
        error: The exception that the user's code raised.
        source: The part of the user's code that raised it. Defaults to the learner.
    """
    error.__traceback__ = strip_library_frames(error.__traceback__)
    has_traceback = isinstance(error, SyntaxError) or error.__traceback__ is not None
    summary = str(error).strip().partition("\n")[0].rstrip(".")
    description = type(error).__name__ + (summary and f": {summary}")
    return LearnerFailed(
        f"{source} raised {description}." if source else f"The learner raised {description}.",
        "See the traceback above." if has_traceback else "Fix the error in your code.",
    )


def call_user_code(function: Callable[[], ResultT]) -> ResultT:
    """Call a function of the user's code and return its result.

    Raises:
        LearnerFailed: If the function raises any exception other than a `SwarmError`, which passes through.
    """
    try:
        return function()
    except SwarmError:
        raise
    except Exception as error:
        raise wrap_learner_error(error) from error


def print_user_traceback(error: SwarmError) -> None:
    """Print the traceback of the exception behind an error, if that came from the user's own code."""
    cause = error.__cause__
    if (
        isinstance(error, LearnerFailed)
        and cause
        and (isinstance(cause, SyntaxError) or strip_library_frames(cause.__traceback__))
    ):
        import traceback  # Only errors need this module, and a light device has little memory.

        traceback.print_exception(cause)


def _import_user_module(name: str) -> Any:
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(name)
    except Exception as error:
        if isinstance(error, ModuleNotFoundError) and error.name and f"{name}.".startswith(f"{error.name}."):
            raise ConfigError(
                f"Could not find the module {name}.", f"Check that it is in {os.getcwd()} or installed as a package."
            ) from None
        raise wrap_learner_error(error) from error


def _get_module_attribute(module: Any, name: str) -> Any:
    if not hasattr(module, name):
        names_by_lowercase = {attribute.lower(): attribute for attribute in vars(module)}
        import difflib

        matches = difflib.get_close_matches(name.lower(), names_by_lowercase, n=1)
        hint = (
            f"Did you mean {names_by_lowercase[matches[0]]}?"
            if matches
            else "Check the name after the colon in MODULE:NAME."
        )
        raise ConfigError(f"The module {module.__name__} has no attribute {name}.", hint)
    return getattr(module, name)
