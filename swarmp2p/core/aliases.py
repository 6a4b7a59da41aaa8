"""The earlier spellings of documented names. They work without a warning, and docs/reference/compatibility.md lists them."""

import dataclasses
import functools
from collections.abc import Callable, Iterable, Mapping
from typing import Any, TypeVar, cast

NAMES = {
    "Budget": "PrivacyBudget",
    "CaseScores": "SampleScores",
    "Cases": "ClassificationResults",
    "Knobs": "PeerSettings",
    "keep_state": "register_checkpoint",
    "params": "run_config",
    "part": "partition_indices",
    "save_first_model": "save_initial_model",
    "table": "read_table",
    "take_part": "run_learner",
}
"""The exports of `swarmp2p`. `old_names.json` lists the other modules that have them."""
PEER_OPTIONS = {
    "knobs": "settings",
    "lend": "share_local_model",
    "own_model": "local_model",
    "tell": "share_results",
    "visitors": "max_ipfs_peers",
}
KEYWORDS = PEER_OPTIONS | {
    "clip": "max_grad_norm",
    "first_model": "initial_model",
    "noise": "noise_multiplier",
    "truth": "y_true",
}
FLAGS = {
    "--alone": "--local-only",
    "--genesis": "--initial-model",
    "--lend": "--share-local-model",
    "--masked": "--secure-aggregation",
    "--no-lend": "--no-share-local-model",
    "--outer-patience": "--outer-timeout",
    "--own-model": "--local-model",
    "--patience": "--timeout",
    "--tell": "--share-results",
    "--unconfined": "--no-sandbox",
    "--visitors": "--max-ipfs-peers",
}

CallableT = TypeVar("CallableT", bound=Callable[..., Any])


def rename_keywords(given: Mapping[str, Any], old_names: Iterable[str], *, overwrite: bool = False) -> dict[str, Any]:
    """Return keyword arguments under their current names.

    Raises:
        TypeError: If an argument has both of its names, unless the old one may `overwrite` the other.
    """
    renamed = dict(given)
    for old in given.keys() & old_names:
        if KEYWORDS[old] in given and not overwrite:
            raise TypeError(f"`{old}` is the earlier name of `{KEYWORDS[old]}`. Pass only `{KEYWORDS[old]}`.")
        renamed[KEYWORDS[old]] = renamed.pop(old)
    return renamed


def _attribute_alias(name: str) -> Any:
    return property(lambda self: getattr(self, name), lambda self, value: setattr(self, name, value))


def accepts_old_names(*old_names: str) -> Callable[[CallableT], CallableT]:
    """Make a function accept these keys of `KEYWORDS`. A class accepts them too, and has them as attributes."""

    def wrap(function: Callable[..., Any], fields: set[str]) -> Any:
        @functools.wraps(function)
        def call(*args: Any, **kwargs: Any) -> Any:
            is_replacement = bool(fields) and fields <= kwargs.keys()  # `dataclasses.replace` passes every field.
            return function(*args, **rename_keywords(kwargs, old_names, overwrite=is_replacement))

        vars(call)["old_names"] = old_names
        return call

    def decorate(target: CallableT) -> CallableT:
        if not isinstance(target, type):
            return cast(CallableT, wrap(target, set()))
        cls = cast(Any, target)
        fields = dataclasses.fields(cls) if hasattr(cls, "__dataclass_fields__") else ()
        cls.__init__ = wrap(cls.__init__, {field.name for field in fields})
        for old in old_names:
            setattr(cls, old, _attribute_alias(KEYWORDS[old]))
        return cast(CallableT, cls)

    return decorate
