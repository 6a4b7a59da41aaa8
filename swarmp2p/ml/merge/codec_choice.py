"""The choice of an update codec apart from the merge rule, whose parameter `wire` stores it."""

from swarmp2p.common.rule_spelling import normalize_rule_spelling
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.codecs import UPDATE_CODECS_BY_NAME, latest_codec_version
from swarmp2p.ml.merge.rule import strip_rule_whitespace_and_semicolon
from swarmp2p.ml.merge.secure_aggregation import MaskedCodec

CODEC_NAMES = tuple(name for name in UPDATE_CODECS_BY_NAME if "." not in name)
_VALID_CODECS = f"The codecs are {', '.join(CODEC_NAMES)}. The default, plain, is lossless."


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
    if named == MaskedCodec.name:
        raise ConfigError(
            f"`codec` is {codec}, but {label} enables secure aggregation, whose masked updates have their own encoding.",
            "Omit `codec`, or remove wire=masked from the rule.",
        )
    if named not in (None, codec):
        raise ConfigError(
            f"`codec` is {codec}, but {label} selects the codec {named}.", f"Set only one of them. {_VALID_CODECS}"
        )
    if named is not None or codec == "plain":
        return rule
    name, *parameters = _split(rule)
    if "/" not in name:
        return ";".join([name, *parameters, f"wire={codec}"])
    # A rule with a version is used exactly as written, so nothing else would add these defaults.
    if not any(parameter.startswith("down=") for parameter in parameters):
        parameters.append(f"down={UPDATE_CODECS_BY_NAME[codec].down}")
    return ";".join([name, *sorted([*parameters, f"wire={latest_codec_version(codec)}"])])


def _split(rule: str) -> list[str]:
    return normalize_rule_spelling(strip_rule_whitespace_and_semicolon(rule)).split(";")
