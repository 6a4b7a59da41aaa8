"""Lookup of merge rules: the built-in ones, and those registered in the entry point group `swarmp2p.merge_rules`.

The ID of a third-party rule contains `package=NAME+VERSION`, so that all members merge with the same code.

Any change to the bits that a rule produces requires a new version. The new class replaces the old one in
`BUILTIN_RULES`, and the old one moves to `SUPERSEDED_MERGE_RULE_VERSIONS` for the swarms that use it.
"""

from collections.abc import Mapping, Sequence
from importlib.metadata import EntryPoint, entry_points

from swarmp2p.common.rule_spelling import RULE_ENTRY_POINT_GROUP, normalize_rule_spelling
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.apply_rules import MODEL_ADOPTION_RULES_BY_NAME as APPLY_RULES
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME, TopKCodec, latest_codec_version
from swarmp2p.ml.merge.flower_rules import FlowerFedAdam, FlowerFedYogi
from swarmp2p.ml.merge.masked_grid import MaskedGridCodec
from swarmp2p.ml.merge.masked_range import MaskedRangeCodec
from swarmp2p.ml.merge.mean_rules import (
    FedAdam,
    FedAdamV1,
    FedAvgM,
    FedAvgMV1,
    FedYogi,
    FedYogiV1,
    NormClipping,
    WeightedMean,
)
from swarmp2p.ml.merge.robust_rules import CoordinateMedian, GeometricMedian, Krum, MultiKrum, TrimmedMean
from swarmp2p.ml.merge.rule import MASKED_RANGE_PARAMETERS, Rule, parse_rule_id, strip_rule_whitespace_and_semicolon

BUILTIN_RULES: Mapping[str, type[Rule]] = {
    rule.NAME: rule
    for rule in (
        WeightedMean,
        CoordinateMedian,
        TrimmedMean,
        GeometricMedian,
        Krum,
        MultiKrum,
        NormClipping,
        FedAvgM,
        FedAdam,
        FedYogi,
        FlowerFedAdam,
        FlowerFedYogi,
    )
}
"""The newest version of each built-in merge rule, by name."""

SUPERSEDED_MERGE_RULE_VERSIONS: tuple[type[Rule], ...] = (FedAvgMV1, FedAdamV1, FedYogiV1)
"""The superseded versions of built-in merge rules. The bits that they produce must never change."""

DEFAULT_RULE_ID = WeightedMean().id
"""The ID of the default merge rule, the weighted mean."""


def rule_from_id(rule_id: str) -> Rule:
    """Return the merge rule for a complete rule ID, as stored in the configuration of an existing swarm.

    Args:
        rule_id: The ID in its canonical spelling, such as `"weighted_mean/1"`.

    Returns:
        An instance of the rule with the parameters of the ID.

    Raises:
        ConfigError: The ID is invalid or incomplete, or the rule is not installed in that version.
    """
    name, version, parameters = parse_rule_id(rule_id)
    rule = _find_rule_class(name, version, parameters.pop("package", "")).from_parameters(version, parameters)
    if rule.id != rule_id:
        raise ConfigError(
            f"The merge rule ID {rule_id!r} is not in its full canonical form.", f"Write it as {rule.id!r}."
        )
    return rule


def rule_from_draft(text: str) -> Rule:
    """Return the merge rule for the abbreviated notation that `swarm.toml` may use before the swarm is founded (a
    draft).

    Without a version, the newest versions of the rule and of its codec are used, and a compressing codec also selects
    its default `down` encoding for merged models.

    Args:
        text: The rule, such as `"trimmed_mean; beta=0.2"`. The version and parameters are optional. Parameters may be
            in any order, with spaces between them.

    Returns:
        An instance of the rule, with defaults for omitted parameters.

    Raises:
        ConfigError: The rule, its version or a parameter is unknown or invalid.
    """
    name, *parameters = normalize_rule_spelling(strip_rule_whitespace_and_semicolon(text)).split(";")
    name, _, version = name.partition("/")
    package = next(
        (parameter.removeprefix("package=") for parameter in parameters if parameter.startswith("package=")), None
    )
    newest = _find_rule_class(name, package=package)
    _reject_duplicate_parameters(text, parameters)
    if not version:
        parameters = with_newest_codecs(parameters)
    rule_id = ";".join([f"{name}/{version or newest.VERSION}", *sorted(parameters)])
    _, version_number, values = parse_rule_id(rule_id)
    values.pop("package", None)
    return _find_rule_class(name, version_number, package).from_parameters(version_number, values)


def with_newest_codecs(parameters: Sequence[str]) -> list[str]:
    """Give the codecs among a draft's `name=value` parameters their newest versions, and their default `down`."""
    values = {each.partition("=")[0]: each.partition("=")[2] for each in parameters}
    newest = {}
    wire = values.get("wire", "")
    if wire in UPDATE_CODECS_BY_NAME and "." not in wire:
        newest["wire"] = latest_codec_version(wire)
        newest["down"] = values.get("down", UPDATE_CODECS_BY_NAME[newest["wire"]].down)
    elif wire == MaskedRangeCodec.name and values.keys().isdisjoint(MASKED_RANGE_PARAMETERS):
        newest["wire"] = MaskedGridCodec.name
        newest["down"] = values.get("down", "int8" if values.get("mask_bits") == "16" else "plain")
    if newest.get("down", values.get("down")) == "int8":
        newest["down"] = "int8.2"
    others = [each for each in parameters if each.partition("=")[0] not in newest]
    return [*others, *(f"{name}={value}" for name, value in newest.items())]


def find_current_spelling(text: str) -> str | None:
    """Return the draft rule that takes the place of one that only stored swarms may have, or None if `text` is current.

    Raises:
        ConfigError: The rule is invalid.
    """
    rule = rule_from_draft(text)
    codec = rule.wire.name.partition(".")[0]
    has_range = isinstance(rule.wire, MaskedRangeCodec) and rule.wire.weight_cap > 1
    is_superseded = type(rule) in SUPERSEDED_MERGE_RULE_VERSIONS or rule.parameters["down"] == "int8"
    if not (has_range or is_superseded or (not rule.wire.masked and rule.wire.name != latest_codec_version(codec))):
        return None
    _, _, parameters = parse_rule_id(rule.id)
    dropped = {"wire", *(MASKED_RANGE_PARAMETERS if has_range else ())}
    kept = [f"{name}={value}" for name, value in parameters.items() if name not in dropped]
    return ";".join([rule.NAME, *kept, *([] if rule.wire.plain else [f"codec={codec}"])])


def require_current_rule(text: str) -> None:
    """Check that the merge rule of a new swarm's draft, and its codecs, have their newest versions.

    Raises:
        ConfigError: The rule is invalid, or it or a codec is superseded.
    """
    if (current := find_current_spelling(text)) is None:
        return
    rule = rule_from_draft(text)
    if isinstance(rule.wire, MaskedRangeCodec) and rule.wire.weight_cap > 1:
        raise ConfigError(
            f"The merge rule {rule.id} clips updates to a `range` and caps weights at a `top`. Only existing swarms do that.",
            f'Masks now need neither. Use rule = "{current}".',
        )
    raise ConfigError(
        f"The merge rule {rule.id} has a superseded version, or its codec has. Only existing swarms keep those.",
        f'Omit the versions, as in rule = "{current}".',
    )


def require_rule_suits_update_codec(rule: Rule) -> None:
    """Check, before a swarm is created, that its merge rule can learn from the updates that its codec produces.

    Raises:
        ConfigError: The rule ranks the values of each element, and the codec is `topk`.
    """
    if isinstance(rule.wire, TopKCodec) and isinstance(rule, CoordinateMedian | TrimmedMean):
        raise ConfigError(
            f"The merge rule {rule.NAME} cannot be used with wire=topk. Most changes appear in only one sparse update, "
            f"so the rule would discard them as outliers.",
            f"Use wire=int4 with {rule.NAME}, or use weighted_mean with wire=topk.",
        )


def _reject_duplicate_parameters(text: str, parameters: Sequence[str]) -> None:
    names = [parameter.partition("=")[0] for parameter in parameters]
    for name in names:
        if names.count(name) > 1:
            raise ConfigError(
                f"The merge rule {text!r} sets the parameter `{name}` more than once.", "Remove the duplicate."
            )


def _find_rule_class(name: str, version: int = 0, package: str | None = None) -> type[Rule]:
    """Return the class of a merge rule in the given version, or else in its newest version.

    `package` is the `NAME+VERSION` of the package that a founded swarm's rule comes from. An empty string means this
    library, and None means any package that provides the rule.
    """
    if name in APPLY_RULES:
        raise ConfigError(
            f"{name!r} is not a merge rule but a value for `apply`, the setting that controls how members adopt "
            f"the aggregated model.",
            f'Set apply = "{name}" next to `rule` in swarm.toml instead.',
        )
    if not package and name in BUILTIN_RULES:
        legacy = {(rule.NAME, rule.VERSION): rule for rule in SUPERSEDED_MERGE_RULE_VERSIONS}
        return legacy.get((name, version), BUILTIN_RULES[name])
    plugins = {point.name: point for point in entry_points(group=RULE_ENTRY_POINT_GROUP)}
    if package == "" or name not in plugins:
        if package:
            distribution, _, release = package.partition("+")
            raise ConfigError(
                f"The swarm's merge rule {name} requires the package {distribution} {release}, which is not installed.",
                f"Install it: pip install {distribution}=={release}",
            )
        raise ConfigError(
            f"Unknown merge rule {name!r}.", f"Available rules: {', '.join(sorted({*BUILTIN_RULES, *plugins}))}."
        )
    return _load_plugin_rule(plugins[name], package)


def _load_plugin_rule(point: EntryPoint, package: str | None) -> type[Rule]:
    """Load a third-party rule from its entry point, after checking that the installed release matches `package`."""
    assert point.dist is not None
    installed = f"{point.dist.name}+{point.dist.version}"
    if package and package != installed:
        raise ConfigError(
            f"The swarm's merge rule {point.name} requires {package.replace('+', ' ', 1)}, but "
            f"{installed.replace('+', ' ', 1)} is installed.",
            f"Install the version that the other members use: pip install {package.replace('+', '==', 1)}",
        )
    try:
        rule = point.load()
    except Exception as error:
        raise ConfigError(
            f"Could not load the merge rule {point.name} from the package {installed}: {error!r}.",
            "Check that the package and its dependencies are installed correctly.",
        ) from error
    if not (isinstance(rule, type) and issubclass(rule, Rule) and point.name == rule.NAME):
        raise ConfigError(
            f"The entry point {point.value} of the package {installed} is not a merge rule named {point.name}.",
            "It must be a subclass of swarmp2p.ml.merge.rule.Rule whose NAME equals the entry point's name.",
        )
    rule.PACKAGE = installed
    return rule
