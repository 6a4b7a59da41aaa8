"""Reading and writing of `swarm.toml`, both as a draft and as a founded manifest.

`manifest_schema` defines the keys and their formats. Unknown keys are errors, and every error names the key.
"""

import difflib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from swarmp2p.common.file_names import STUDIES_ONLY_HINT
from swarmp2p.common.files import parse_toml, read_toml
from swarmp2p.common.rule_spelling import DEFAULT_DRAFT_RULE
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.common.toml_output import toml_value
from swarmp2p.common.urls import url_contains_secret
from swarmp2p.control.terms.founder_agreement import require_all_founders_signed
from swarmp2p.control.terms.manifest import (
    Manifest,
    Metric,
    Rewards,
    default_validation_disclosure_mode,
    validate_manifest,
)
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA, REQUIRED_KEY_SENTINEL, TomlKeySpec, format_cid
from swarmp2p.control.terms.metric_direction import require_known_direction
from swarmp2p.control.terms.rpc_override import resolve_rpc_endpoints
from swarmp2p.control.terms.timeouts import DERIVED_TIMEOUTS, leave_timeouts_open
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import NO_ADDRESS

MAX_MANIFEST_LENGTH = 128 << 10
"""The most characters in a manifest from another site. One with 64 founders and full lists has about half as many."""

VERSION_MARKER_KEY = "needs_swarmp2p_0_3"
"""A key without effect, which stored manifests may have."""
_USE_DEPLOYED_MANIFEST_HINT = "Use the swarm.toml that `swarmp2p found` wrote."


def build_draft(document: Mapping[str, Any], name: str, directory: Path) -> Manifest:
    """Validate the combined settings of a `Draft`, which errors call `name` and whose paths start at `directory`."""
    manifest = _build_draft_manifest(_parse_manifest_field_values(document, name), name, is_new=True)
    if manifest.every and manifest.stated_wait_limit:
        raise ConfigError(
            f"{name}: a swarm with `every` has a deadline, so it cannot have a `wait_limit`.",
            "Remove one of them from [timing].",
        )
    manifest = replace(manifest, rpc=resolve_rpc_endpoints(manifest.rpc))
    stated_metric = document.get("metric", {})
    if "direction" not in stated_metric:
        metric = replace(manifest.metric, maximize=require_known_direction(manifest.metric.name))
        manifest = replace(manifest, metric=metric if "name" in stated_metric else replace(metric, named_only=True))

    def resolve_path(file: str | None) -> str | None:
        return None if file is None else str(directory / file)

    path_fields = ("purpose_file", "data_file", "program_folder")
    paths: dict[str, Any] = {name: resolve_path(getattr(manifest, name)) for name in path_fields}
    return replace(manifest, **paths)


def build_unchecked_manifest(document: Mapping[str, Any], name: str) -> Manifest:
    """Parse each key of a document and fill in the defaults, without checking that the values suit each other."""
    return _build_manifest(_parse_manifest_field_values(document, name), name)


def load_manifest(path: str | Path) -> Manifest:
    """Read the manifest (the agreed configuration) of a swarm whose contract has been deployed.

    Blockchain endpoints in the environment variable `SWARMP2P_RPC` take precedence over those in the file.

    Args:
        path: The `swarm.toml` file.

    Returns:
        The validated manifest.

    Raises:
        ConfigError: The file is invalid or is still a draft. The error names the key and gives a hint.
        AgreementMissing: Not all founders have signed the manifest.
    """
    document = read_toml(Path(path), "a swarm.toml", _USE_DEPLOYED_MANIFEST_HINT)
    manifest = _build_deployed_swarm_manifest(_parse_manifest_field_values(document, str(path)), str(path))
    require_all_founders_signed(manifest, str(path))
    if manifest.contract == NO_ADDRESS:
        raise ConfigError(f"{path} belongs to a consortium that trains only in studies.", STUDIES_ONLY_HINT)
    return replace(manifest, rpc=resolve_rpc_endpoints(manifest.rpc))


def parse_manifest(text: str, name: str = "swarm.toml") -> Manifest:
    """Parse and validate the text of a `swarm.toml`, draft or deployed, without checking the founders' signatures.

    Args:
        text: The TOML text.
        name: The file name to use in error messages.

    Returns:
        The manifest.

    Raises:
        ConfigError: The text is not a valid manifest.
    """
    values = _parse_manifest_field_values(parse_toml(text, name, max_length=MAX_MANIFEST_LENGTH), name)
    if values["contract"]:
        return _build_deployed_swarm_manifest(values, name)
    # A text with `grace` may be a stored proposal, whose sites have agreed on its version of the terms.
    return _build_draft_manifest(values, name, is_new=callable(values["grace"]))


def template_text(founder: bytes, others: Sequence[str] = ()) -> str:
    """Generate a `swarm.toml` for a new swarm, with the default of every key, and examples for keys without one.

    Args:
        founder: The address of the first founder.
        others: Placeholder texts for further founders whose addresses are not known yet.

    Returns:
        The TOML text of the draft.
    """
    placeholders = {f"0x{number:040x}": placeholder for number, placeholder in enumerate(others, 1)}
    founders = ", ".join(f'"{address}"' for address in (f"0x{founder.hex()}", *placeholders))
    example = f"""
        name = "my-swarm"
        purpose = "Say here what the members train together, on what data, and what for."
        chain.rpc = ["http://127.0.0.1:8545"]
        model.file = "genesis.safetensors"
        members = {{ founders = [{founders}], initial = 3 }}
        merge.rule = "{DEFAULT_DRAFT_RULE}"
        rounds.sync_interval = 20
        timing.interval = 60
    """
    draft = parse_manifest(example)
    # The timeouts stay open, because the right values depend on what the founder fills in.
    text = render(draft)
    for key in (key for key, spec in MANIFEST_SCHEMA["timing"].items() if spec.field in draft.open_timeouts):
        text = text.replace(f"\n{key} = ", f"\n# {key} = ")
    # Only the founder knows what `evaluate` measures.
    text = text.replace(
        '\nname = "accuracy"\ndirection = "maximize"', '\n# name = "accuracy"\n# direction = "maximize"'
    )
    for address, placeholder in placeholders.items():
        text = text.replace(address, placeholder)
    return text


# Reading: from text to values, keyed by the manifest's field names


def _parse_manifest_field_values(document: Mapping[str, Any], name: str) -> dict[str, Any]:
    document = {key: value for key, value in document.items() if key != VERSION_MARKER_KEY}
    _reject_unknown_keys(document, [*MANIFEST_SCHEMA[""], *filter(None, MANIFEST_SCHEMA)], name, "")
    values: dict[str, Any] = {}
    for section, keys in MANIFEST_SCHEMA.items():
        table = document.get(section, {}) if section else document
        if not isinstance(table, dict):
            raise ConfigError(
                f"{name}: `{section}` must be a TOML table.", f"Write it as a section with the heading [{section}]."
            )
        if section:
            _reject_unknown_keys(table, list(keys), name, section)
        values |= {
            key.field: _parse_toml_key_value(table, section, key_name, key, name) for key_name, key in keys.items()
        }
    return values


def _reject_unknown_keys(table: Mapping[str, Any], known: list[str], name: str, section: str) -> None:
    for key_name in (key_name for key_name in table if key_name not in known):
        elsewhere = [
            f"{key_name} under [{other}]" for other, keys in MANIFEST_SCHEMA.items() if other and key_name in keys
        ]
        close = difflib.get_close_matches(key_name, known, n=1) or elsewhere
        section_hints = [key.unknown_key_hint for key in MANIFEST_SCHEMA[section].values() if key.unknown_key_hint]
        hint = (
            f"Did you mean {close[0]}?"
            if close
            else "; ".join([f"Valid keys: {', '.join(known)}", *section_hints]) + "."
        )
        raise ConfigError(
            f"{name}: unknown key {_format_toml_key_location(section, escape_to_single_line(key_name[:80]))}.", hint
        )


def _parse_toml_key_value(table: Mapping[str, Any], section: str, key_name: str, key: TomlKeySpec, name: str) -> Any:
    if key_name not in table:
        if key.default is REQUIRED_KEY_SENTINEL:
            raise ConfigError(
                f"{name}: the required setting {_describe_setting(section, key_name)} is missing.",
                "Add it to the file.",
            )
        return key.default
    try:
        return key.form.read(table[key_name])
    except ValueError as error:
        location = _format_toml_key_location(section, key_name)
        subject = location if key.secret else f"{location} = {table[key_name]!r:.300}"
        raise ConfigError(f"{name}: {subject} {error}.", "Correct the value.") from None


def _format_toml_key_location(section: str, key_name: str) -> str:
    return f"[{section}] {key_name}" if section else key_name


def _describe_setting(section: str, key_name: str) -> str:
    return f"`{key_name}` in the [{section}] section" if section else f"`{key_name}`"


# From values to a manifest


def _build_draft_manifest(values: dict[str, Any], name: str, *, is_new: bool) -> Manifest:
    """Build a draft. One that `is_new` gets the latest version of the terms, even if it lacks `wait_limit`."""
    if values["contract"]:
        raise ConfigError(
            f"{name} is not a draft: it describes a swarm that has already been created.",
            "To create another swarm, write a new draft with `swarmp2p found DRAFT --template`.",
        )
    for section, keys in MANIFEST_SCHEMA.items():
        hint = (
            "Remove the setting. `swarmp2p found` computes its value from the initial model file."
            if section == "model"
            else "Remove the setting. `swarmp2p found` fills it in when it creates the swarm."
        )
        for key_name, key in keys.items():
            if key.founded and values[key.field] != key.default:
                raise ConfigError(
                    f"{name}: the setting {_describe_setting(section, key_name)} is not allowed in a draft "
                    f"configuration.",
                    hint,
                )
    if values["genesis_file"] is None:
        raise ConfigError(
            f"{name}: the setting `file` in the [model] section is missing.",
            "Set it to the path of the initial model's safetensors file.",
        )
    if (not values["purpose"]) == (values["purpose_file"] is None):
        raise ConfigError(
            f"{name}: exactly one of the keys `purpose` and `purpose_file` must be set.",
            "Describe the swarm's purpose and terms in `purpose`, or set `purpose_file` to the path of a document that does.",
        )
    if values["data_file"] is not None and values["program_folder"] is not None:
        raise ConfigError(
            f"{name}: the [program] section sets both `data` and `folder`, but only one is allowed.",
            "Remove `data`, and put data.toml in the training script's directory.",
        )
    unstated = [key for key in DERIVED_TIMEOUTS if values[key] is None or callable(values[key])]
    if not is_new and "stated_wait_limit" in unstated:
        unstated.remove("stated_wait_limit")
    manifest = leave_timeouts_open(_build_manifest(values, name), unstated)
    validate_manifest(manifest, name)
    return manifest


def _build_deployed_swarm_manifest(values: dict[str, Any], name: str) -> Manifest:
    if not values["contract"]:
        raise ConfigError(
            f"{name} is only a draft configuration: it has no contract address yet.",
            _USE_DEPLOYED_MANIFEST_HINT,
        )
    needed = [("chain", "id"), ("model", "genesis"), ("model", "size"), ("model", "schema"), ("", "purpose")]
    for section, key_name in needed:
        if not values[MANIFEST_SCHEMA[section][key_name].field]:
            raise ConfigError(
                f"{name}: the setting {_describe_setting(section, key_name)} is missing.",
                _USE_DEPLOYED_MANIFEST_HINT,
            )
    for section, key_name in (("", "purpose_file"), ("model", "file"), ("program", "data"), ("program", "folder")):
        if values[MANIFEST_SCHEMA[section][key_name].field] is not None:
            raise ConfigError(
                f"{name}: the setting {_describe_setting(section, key_name)} is allowed only in a draft, "
                f"not in the configuration of an existing swarm.",
                "Remove the setting.",
            )
    genesis = values["genesis_cid"]
    manifest = _build_manifest(values, name)
    if manifest.rewards is not None and not manifest.rewards.treasury:
        raise ConfigError(
            f"{name}: the setting `treasury` in the [rewards] section is missing.", _USE_DEPLOYED_MANIFEST_HINT
        )
    if bool(manifest.update_size) != bool(manifest.update_schema):
        raise ConfigError(
            f"{name}: the [model] section must set both `update_size` and `update_schema`, or neither.",
            _USE_DEPLOYED_MANIFEST_HINT,
        )
    if format_cid(manifest.genesis_cid) != format_cid(genesis):
        raise ConfigError(
            f"{name}: in the [model] section, the initial model's content ID (`genesis`) is inconsistent with "
            f"`size` = {manifest.size}, which requires the content ID {manifest.genesis_cid}.",
            _USE_DEPLOYED_MANIFEST_HINT,
        )
    if manifest.best_model_rule is not None and manifest.stated_wait_limit is None:
        raise ConfigError(f"{name}: [metric] best_model needs [timing] wait_limit.", _USE_DEPLOYED_MANIFEST_HINT)
    validate_manifest(manifest, name)
    return manifest


class _LazyManifestFields:
    """Attribute access to a manifest's fields during parsing.

    A default that is a function is called with this object, so the order of the fields does not matter.
    """

    def __init__(self, values: Mapping[str, Any]) -> None:
        self._values = values

    def __getattr__(self, field: str) -> Any:
        value = self._values[field]
        return value(self) if callable(value) else value


def _build_manifest(values: Mapping[str, Any], name: str) -> Manifest:
    fields = _LazyManifestFields(values)
    parts: dict[str, dict[str, Any]] = {"": {}, "metric": {}, "rewards": {}, "settings": {}}
    for field in values:
        part, _, attribute = field.rpartition(".")
        parts[part][attribute] = getattr(fields, field)
    top_level, metric = parts[""], parts["metric"]
    genesis = top_level.pop("genesis_cid")
    if metric["report"] == default_validation_disclosure_mode(top_level["epsilon"]):
        metric["report"] = None
    if top_level["contracts"] == 1:
        parts["rewards"]["notice"] = 0  # Version 1 of the contracts slashes stakes immediately.
    return Manifest(
        **top_level,
        genesis=b"" if genesis is None else bytes(genesis.raw_digest),
        metric=Metric(**metric),
        rewards=_build_reward_settings(parts["rewards"], name),
        settings=PeerSettings(**parts["settings"]),
    )


def _build_reward_settings(values: dict[str, Any], name: str) -> Rewards | None:
    if values["token"] is not None:
        return Rewards(**values)
    for key_name in ("per_round", "min_stake", "treasury"):
        if values[key_name]:
            raise ConfigError(
                f"{name}: the [rewards] section sets `{key_name}`, but the setting `token` is missing.",
                "Set `token` to the address of an ERC-20 token contract, or remove the [rewards] section.",
            )
    return None


# Writing


def render(manifest: Manifest) -> str:
    """Format a manifest as a commented `swarm.toml` that parses to the same manifest.

    The manifest of a deployed swarm is shared with others, so RPC URLs that contain secrets are omitted from it.

    Args:
        manifest: The manifest, before or after the swarm is deployed.

    Returns:
        The TOML text.
    """
    if manifest.founded:
        manifest = replace(manifest, rpc=tuple(url for url in manifest.rpc if not url_contains_secret(url)))
    return "\n".join(filter(None, (_render_manifest_section_as_toml(manifest, section) for section in MANIFEST_SCHEMA)))


def _render_manifest_section_as_toml(manifest: Manifest, section: str) -> str:
    """Format one manifest section as TOML. It is commented out if all its keys are."""
    if section == "rewards" and manifest.rewards is None:
        examples = "".join(
            f"# {key_name} = {key.example}\n" for key_name, key in MANIFEST_SCHEMA[section].items() if key.example
        )
        comment = "Set `token` to pay rewards and require stakes (deposits). Amounts are in the token's smallest unit."
        return f"[rewards]\n# {comment}\n{examples}"
    lines = [
        line for key_name, key in MANIFEST_SCHEMA[section].items() for line in _render_toml_key(manifest, key_name, key)
    ]
    if section and lines:
        lines.insert(0, "# " * all(line.startswith("#") for line in lines) + f"[{section}]")
    return "".join(f"{line}\n" for line in lines)


def _render_toml_key(manifest: Manifest, key_name: str, key: TomlKeySpec) -> list[str]:
    """Render a key with its comment. An omitted key that can still be set is shown as a commented example."""
    absent = key.is_omitted(manifest)
    if absent and (not key.example or (manifest.founded and not key.field.startswith("settings."))):
        return []
    description = key.comment(manifest) if callable(key.comment) else key.comment
    value = key.value_in(manifest)
    written = "" if value is None else toml_value(key.form.write(value))
    line = f"# {key_name} = {key.example.format(written)}" if absent or value is None else f"{key_name} = {written}"
    return [*(f"# {comment}" for comment in description.splitlines()), line]
