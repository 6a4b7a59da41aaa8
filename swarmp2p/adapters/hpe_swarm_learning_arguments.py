"""Translation of HPE Swarm Learning's callback arguments to those of swarmp2p (see
docs/guides/training/migrate-from-hpe.md).
"""

import difflib
import functools
import inspect
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import Any, cast

from swarmp2p.adapters.keywords import NewSwarm
from swarmp2p.adapters.script_host import find_script_host
from swarmp2p.adapters.swarm_access import has_ticket_or_create, load_swarm_manifest_for_script
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.rule import parse_rule_id
from swarmp2p.peer.options import PeerOptions


class RelativeWeight(int):
    """A `nodeWeightage`, which is a percentage and says nothing about the number of rows."""


HPE_TO_SWARMP2P_ARGUMENT_NAMES = {
    "syncFrequency": "sync_interval",
    "nodeWeightage": "weight",
    "checkinModelOnTrainEnd": "on_train_end",
}
"""The swarmp2p name of each HPE argument that has a direct equivalent."""
MERGE_RULE_BY_HPE_MERGE_METHOD = {
    "mean": "weighted_mean",
    "coordmedian": "coordinate_median",
    "geomedian": "geometric_median",
}
"""The merge rule that corresponds to each value of HPE's `mergeMethod`."""
_USE_EVALUATE_ARGUMENT_HINT = (
    "Pass `evaluate` instead: a function that returns the metric on your validation data, or a dict of metrics. "
    "With Keras, pass `validation_data`."
)
UNSUPPORTED_HPE_ARGUMENT_HINTS = {
    **dict.fromkeys(("adsValData", "adsValBatchSize"), _USE_EVALUATE_ARGUMENT_HINT),
    **dict.fromkeys(
        ("lossFunction", "lossFunctionArgs", "metricFunction", "metricFunctionArgs"), _USE_EVALUATE_ARGUMENT_HINT
    ),
    "totalEpochs": "To limit the length of training, set `max_rounds` under [rounds] in swarm.toml.",
    "logger": "To control logging, configure the Python logger `swarmp2p`.",
    **dict.fromkeys(
        ("mlPlatform", "ml_platform"), "To select a framework, import its callback from swarmp2p.adapters."
    ),
    "hfMode": "The Hugging Face callback detects PEFT models automatically.",
    **dict.fromkeys(("tf", "sess"), "TensorFlow 1 sessions are not supported. Use Keras 3."),
}
"""The HPE arguments that swarmp2p does not accept, each with a hint about what replaces it."""
ARGUMENTS_FIXED_BY_MANIFEST = ("minPeers", "mergeMethod", "trainingContract")
"""The HPE arguments whose values the manifest fixes for all members, so that one member cannot choose them."""
MISSING_CALLBACK_ARGUMENT_HINTS = {
    "manifest": 'Pass the swarm manifest as the first argument: SwarmCallback("swarm.toml", …). '
    "Alternatively, pass `ticket` to join a swarm, or `create` to start one.",
    "weight": "Pass the number of local training samples: weight=len(x).",
}
"""A hint for each argument that swarmp2p requires and HPE's callback does not."""


def translate_hpe_arguments(
    arguments: Mapping[str, Any],
    known: Collection[str],
    load_manifest: Callable[[], Manifest] | None,
    missing: Collection[str] = (),
) -> dict[str, Any]:
    """Return a callback's keyword arguments with HPE's names translated to those of swarmp2p.

    Args:
        arguments: The keyword arguments as the user gave them, under either kind of name.
        known: The names that swarmp2p accepts. These arguments are passed through unchanged.
        load_manifest: A function that reads the swarm's manifest, or `None` if the user gave no manifest. It is called
            only if one of `ARGUMENTS_FIXED_BY_MANIFEST` was given.
        missing: The required arguments that were not given, as keys of `MISSING_CALLBACK_ARGUMENT_HINTS`.

    Raises:
        ConfigError: If an argument is missing, unknown or unsupported, contradicts the manifest, or was given under
            both names. One error lists all problems.
    """
    unknown = {name: value for name, value in arguments.items() if name not in known}
    problems = [
        (f"The callback is missing the required argument `{name}`.", MISSING_CALLBACK_ARGUMENT_HINTS[name])
        for name in missing
    ]
    for name in unknown:
        if name not in {
            *HPE_TO_SWARMP2P_ARGUMENT_NAMES,
            *ARGUMENTS_FIXED_BY_MANIFEST,
            *UNSUPPORTED_HPE_ARGUMENT_HINTS,
            "useAdaptiveSync",
        }:
            matches = difflib.get_close_matches(
                name, [*known, *HPE_TO_SWARMP2P_ARGUMENT_NAMES, *ARGUMENTS_FIXED_BY_MANIFEST, "useAdaptiveSync"], n=1
            )
            hint = f"Did you mean `{matches[0]}`?" if matches else f"Valid arguments are {', '.join(known)}."
            if name in NewSwarm.__annotations__:
                hint = f'Pass the settings of a new swarm in a dict: create={{"{name}": …}}.'
            problems.append((f"Unknown callback argument `{name}`.", hint))
    if replacements := {
        name: UNSUPPORTED_HPE_ARGUMENT_HINTS[name] for name in unknown if name in UNSUPPORTED_HPE_ARGUMENT_HINTS
    }:
        problems.append(
            (
                f"Remove the unsupported HPE Swarm Learning arguments: {', '.join(replacements)}.",
                " ".join(dict.fromkeys(replacements.values())),
            )
        )
    manifest_arguments = {name: unknown[name] for name in ARGUMENTS_FIXED_BY_MANIFEST if name in unknown}
    if manifest_arguments and has_ticket_or_create(arguments):
        problems.append(
            (
                f"{', '.join(manifest_arguments)} cannot be used without a manifest.",
                "The founder passes the swarm's settings in `create`, such as `min_updates` and `rule`.",
            )
        )
    elif manifest_arguments and load_manifest is not None:
        problems += _find_manifest_conflicts(manifest_arguments, load_manifest())
    translated = {name: value for name, value in arguments.items() if name in known}
    for name, native_name in HPE_TO_SWARMP2P_ARGUMENT_NAMES.items():
        if name in unknown:
            if native_name in translated:
                problems.append(
                    (
                        f"Both `{name}` and `{native_name}` were passed, but they are two names for the same argument.",
                        f"Pass only `{native_name}`.",
                    )
                )
            translated[native_name] = unknown[name]
    if problems:
        raise ConfigError(*(" ".join(sentences) for sentences in zip(*problems, strict=True)))
    if type(weightage := unknown.get("nodeWeightage")) is int:
        translated["weight"] = RelativeWeight(weightage)
    if unknown.get("useAdaptiveSync"):
        translated["sync_interval"] = "adaptive"  # The adaptive interval starts at the swarm's configured interval.
    return translated


def accepted_callback_keyword_names(*callbacks: Callable[..., Any]) -> tuple[str, ...]:
    """Return the keyword-only parameter names of `callbacks` and of `SwarmPeer.open`, except `learner`."""
    parameters = [
        parameter
        for function in (*callbacks, PeerOptions)
        for parameter in inspect.signature(function).parameters.values()
    ]
    names = dict.fromkeys(parameter.name for parameter in parameters if parameter.kind is parameter.KEYWORD_ONLY)
    return tuple(name for name in names if name != "learner")  # The callback itself provides the learner.


def _find_manifest_conflicts(arguments: Mapping[str, Any], manifest: Manifest) -> list[tuple[str, str]]:
    """Return an error message and a hint for each HPE Swarm Learning argument that contradicts the swarm's shared
    configuration (the manifest).
    """
    rule = parse_rule_id(manifest.rule)[0]
    contract = f"0x{manifest.contract.hex()}"
    comparisons = {
        "minPeers": (arguments.get("minPeers"), manifest.min_updates, "min_updates under [rounds]"),
        "mergeMethod": (
            MERGE_RULE_BY_HPE_MERGE_METHOD.get(str(arguments.get("mergeMethod"))),
            rule,
            "rule under [merge]",
        ),
        "trainingContract": (str(arguments.get("trainingContract")).lower(), contract, "contract under [chain]"),
    }
    return [
        (
            f"The argument {name}={value!r} conflicts with the swarm's setting, which is {comparisons[name][1]}.",
            f"Remove `{name}`. All members use the value of {comparisons[name][2]} in swarm.toml.",
        )
        for name, value in arguments.items()
        if comparisons[name][0] != comparisons[name][1]
    ]


def find_missing_callback_arguments(arguments: Collection[str], *required: str) -> list[str]:
    """Return the `required` callback argument names that appear in `arguments` under neither their swarmp2p name nor
    their HPE Swarm Learning name.
    """
    return [
        name
        for name in required
        if not {
            name,
            *(
                hpe_name
                for hpe_name in HPE_TO_SWARMP2P_ARGUMENT_NAMES
                if HPE_TO_SWARMP2P_ARGUMENT_NAMES[hpe_name] == name
            ),
        }
        & {*arguments}
    ]


def explain_missing_callback_arguments[ConstructorT: Callable[..., None]](
    *required: str,
) -> Callable[[ConstructorT], ConstructorT]:
    """Create a decorator that makes a callback's constructor raise a helpful error if it gets no manifest (the swarm's
    configuration file).

    Scripts written for HPE Swarm Learning pass no manifest. They get one `ConfigError` that also lists the other
    arguments to change. The check is skipped in a project's training script, which needs no manifest argument.

    Args:
        *required: The arguments that the callback requires, as keys of `MISSING_CALLBACK_ARGUMENT_HINTS`.
    """

    def decorate(init: ConstructorT) -> ConstructorT:
        @functools.wraps(init)
        def checked_init(self: object, *args: Any, **kwargs: Any) -> None:
            if not (args or "manifest" in kwargs or has_ticket_or_create(kwargs)) and find_script_host() is None:
                known = kwargs.keys() - {
                    *HPE_TO_SWARMP2P_ARGUMENT_NAMES,
                    *ARGUMENTS_FIXED_BY_MANIFEST,
                    *UNSUPPORTED_HPE_ARGUMENT_HINTS,
                }
                translate_hpe_arguments(kwargs, known, None, find_missing_callback_arguments(kwargs, *required))
            init(self, *args, **kwargs)

        return cast(ConstructorT, checked_init)

    return decorate


def accepts_hpe_arguments[ConstructorT: Callable[..., None]](init: ConstructorT) -> ConstructorT:
    """Decorate a callback's constructor so that it also accepts HPE Swarm Learning's argument names.

    The constructor's first argument must be the manifest. It receives translated arguments, such as `weight` for
    `nodeWeightage`. Invalid arguments raise `ConfigError`, as in `translate_hpe_arguments`.
    """
    parameters = inspect.signature(init).parameters.values()
    positional = [parameter.name for parameter in parameters if parameter.kind is parameter.POSITIONAL_OR_KEYWORD]

    @functools.wraps(init)
    def translating_init(self: Any, manifest: str | Path | None, *args: Any, **kwargs: Any) -> None:
        positional_by_name = {name: kwargs.pop(name) for name in positional if name in kwargs}
        known = accepted_callback_keyword_names(type(self), init)
        load_manifest = functools.partial(load_swarm_manifest_for_script, manifest)
        options = positional_by_name | translate_hpe_arguments(
            kwargs, known, load_manifest, find_missing_callback_arguments(kwargs, "weight")
        )
        init(self, manifest, *args, **options)

    return cast(ConstructorT, translating_init)
