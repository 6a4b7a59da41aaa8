"""The choice of a swarm's codecs, which its merge rule stores in the parameters `wire`, `down` and `mask_bits`.

A draft's rule leaves that choice *open* if it has no version and names no codec, or only `masked`. The initial model then
decides, so that `create`, `found`, projects, studies and `simulate` all choose alike.
"""

from swarmp2p.common.rule_spelling import normalize_rule_spelling
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.tensor_schema import ModelFileSchema
from swarmp2p.ml.merge.buffers import large_trained_tensor_names
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME
from swarmp2p.ml.merge.masked_range import MaskedRangeCodec
from swarmp2p.ml.merge.method_tensors import uses_auto
from swarmp2p.ml.merge.registry import rule_from_draft, with_newest_codecs
from swarmp2p.ml.merge.rule import MASKED_RANGE_PARAMETERS, Rule, strip_rule_whitespace_and_semicolon

CODEC_NAMES = tuple(name for name in UPDATE_CODECS_BY_NAME if "." not in name)
_VALID_CODECS = f"The codecs are {', '.join(CODEC_NAMES)}. Only plain is lossless."


def require_known_codec(codec: object) -> None:
    """Raise `ConfigError` unless the argument `codec` is one of `CODEC_NAMES`."""
    if not isinstance(codec, str) or codec not in CODEC_NAMES:
        masking = ' For secure aggregation, pass rule="weighted_mean;codec=masked".' if str(codec) == "masked" else ""
        raise ConfigError(f"Invalid value for `codec`: {codec!r:.60} is not a codec.", _VALID_CODECS + masking)


def codec_of_rule(rule: str) -> str | None:
    """Return the codec that a rule names, without its version, or None."""
    wires = (part.removeprefix("wire=") for part in _split(rule)[1:] if part.startswith("wire="))
    return next((wire.partition(".")[0] for wire in wires), None)


def rule_with_codec(rule: str, codec: str, label: str = "`rule`") -> str:
    """Return a draft's `rule` with the latest version of `codec`. An error refers to the rule as `label`.

    Raises:
        ConfigError: The rule names another codec, or uses secure aggregation.
    """
    named = codec_of_rule(rule)
    if named == MaskedRangeCodec.name:
        raise ConfigError(
            f"`codec` is {codec}, but {label} enables secure aggregation, whose masked updates have their own encoding.",
            "Omit `codec`, and add mask_bits=16 to the rule for small updates or mask_bits=64 for exact ones. Or remove "
            "codec=masked from the rule.",
        )
    if named not in (None, codec):
        raise ConfigError(
            f"`codec` is {codec}, but {label} selects the codec {named}.", f"Set only one of them. {_VALID_CODECS}"
        )
    name, *parameters = _split(rule)
    if named is not None or ("/" in name and codec == "plain"):
        return rule
    parameters.append(f"wire={codec}")
    # A rule with a version is used exactly as written, so nothing else would add the defaults.
    return ";".join([name, *(sorted(with_newest_codecs(parameters)) if "/" in name else parameters)])


def leaves_codec_open(rule: str) -> bool:
    """Return whether the initial model chooses the codec of a draft's `rule`."""
    name, *parameters = _split(rule)
    deciding = {"mask_bits", *MASKED_RANGE_PARAMETERS} if "wire=masked" in parameters else {"wire", "down"}
    return "/" not in name and _stated_parameters(rule).isdisjoint(deciding)


def rule_for_model(rule: str, model: ModelFileSchema) -> Rule:
    """Return the rule of a new swarm, whose draft has `rule`, and whose initial model has the schema `model`.

    Only a model with the method `auto` is known to be trained by gradients. Any other may hold sums, and stays exact.
    """
    if not (leaves_codec_open(rule) and uses_auto(model) and large_trained_tensor_names(model)):
        return rule_from_draft(rule)
    small = "wire=int8" if codec_of_rule(rule) is None else "mask_bits=16"
    return rule_from_draft(";".join([*_split(rule), small]))


def describes_stored_rule(rule: str, stored: str) -> bool:
    """Return whether a draft's `rule` without a version could have founded a swarm that has the rule ID `stored`."""
    if "/" in _split(rule)[0]:
        return False
    wanted = rule_from_draft(rule)
    actual = rule_from_draft(stored)
    derived = {"wire", "down", "mask_bits"} - _stated_parameters(rule)

    def describe(each: Rule) -> tuple[object, ...]:
        values = {name: value for name, value in each.parameters.items() if name not in derived}
        codecs = {name: str(values[name]).partition(".")[0] for name in values.keys() & {"wire", "down"}}
        return each.NAME, each.PACKAGE, each.wire.masked, values | codecs

    return describe(wanted) == describe(actual)


def _stated_parameters(rule: str) -> set[str]:
    return {part.partition("=")[0] for part in _split(rule)[1:]}


def _split(rule: str) -> list[str]:
    return normalize_rule_spelling(strip_rule_whitespace_and_semicolon(rule)).split(";")
