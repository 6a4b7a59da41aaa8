"""Loading of the user's learner from a `MODULE:LEARNER` argument on the command line."""

import difflib
import importlib
import inspect
import os
import sys
from collections.abc import Callable
from typing import Any

from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.peer.learner import validate_learner, wrap_learner_error
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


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


def get_learner_sample_count(name: str, learner: Any) -> Any:
    """Return the learner's `weight` attribute, which is its number of local samples.

    Raises:
        ConfigError: If the learner has no weight. The message refers to the learner as `name`.
        LearnerFailed: If reading the attribute raises an exception.
    """
    weight = call_user_code(lambda: LearnerCapabilities(learner).declared_weight)
    if weight is None:
        raise ConfigError(
            f"The learner {name} has no `weight` attribute.",
            "Set that attribute to the number of local training samples, or pass --weight.",
        )
    return weight


def call_user_code[ResultT](function: Callable[[], ResultT]) -> ResultT:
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
        matches = difflib.get_close_matches(name.lower(), names_by_lowercase, n=1)
        hint = (
            f"Did you mean {names_by_lowercase[matches[0]]}?"
            if matches
            else "Check the name after the colon in MODULE:NAME."
        )
        raise ConfigError(f"The module {module.__name__} has no attribute {name}.", hint)
    return getattr(module, name)
