"""The owner of a new swarm's settings, which combines defaults, a draft file and arguments.

As in Git's configuration, there are ordered layers, the highest one that has a key supplies its value, and each value
remembers its source. A key that no layer has gets its default from `manifest_schema`.
"""

import difflib
import logging
import math
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from datetime import timedelta
from enum import IntEnum, auto
from numbers import Integral, Real
from os import PathLike
from pathlib import Path
from typing import Any, NamedTuple, Self

from swarmp2p.common.files import expand_user, read_toml
from swarmp2p.common.rule_spelling import DEFAULT_DRAFT_RULE
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.terms.manifest import Manifest, Metric
from swarmp2p.control.terms.manifest_file import VERSION_MARKER_KEY, build_draft
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA, TomlKeySpec
from swarmp2p.core.config import SWARM_FACTS, PeerSettings
from swarmp2p.core.errors import ConfigError

_log = logging.getLogger(__name__)


class SettingKey(NamedTuple):
    """The place of a setting in `swarm.toml`. The section "" is the top level."""

    section: str
    name: str

    @classmethod
    def parse(cls, text: str) -> "SettingKey":
        """Return the key for a keyword such as "rounds", or for a path such as "metric.report"."""
        section, _, name = text.rpartition(".")
        return KEY_BY_KEYWORD.get(text, cls(section, name))

    @property
    def spec(self) -> TomlKeySpec | None:
        """The key's entry in the schema, if it has one."""
        return MANIFEST_SCHEMA[self.section].get(self.name)

    def matches(self, patterns: Iterable[str]) -> bool:
        """Return whether `patterns` has this key's keyword or path, or its whole section, as in "timing.*"."""
        return any(SettingKey.parse(pattern) in (self, (self.section, "*")) for pattern in patterns)

    def __str__(self) -> str:
        return f"{self.section}.{self.name}" if self.section else str(self.name)


KEY_BY_KEYWORD = {
    "name": SettingKey("", "name"),
    "purpose": SettingKey("", "purpose"),
    "initial_model": SettingKey("model", "file"),
    "public": SettingKey("model", "public"),
    "members": SettingKey("members", "initial"),
    "colluders": SettingKey("members", "colluders"),
    "rounds": SettingKey("rounds", "max_rounds"),
    "sync_interval": SettingKey("rounds", "sync_interval"),
    "leaders": SettingKey("rounds", "leaders"),
    "min_updates": SettingKey("rounds", "min_updates"),
    "patience": SettingKey("rounds", "patience"),
    "every": SettingKey("timing", "every"),
    "grace": SettingKey("timing", "grace"),
    "metric": SettingKey("metric", "name"),
    "maximize": SettingKey("metric", "direction"),
    "target": SettingKey("metric", "target"),
    "rule": SettingKey("merge", "rule"),
    "codec": SettingKey("merge", "codec"),
    "apply": SettingKey("merge", "apply"),
    "epsilon": SettingKey("privacy", "epsilon"),
    "rpc": SettingKey("chain", "rpc"),
}
"""The key that each keyword of `create` sets. `merge.codec` exists only in drafts, and becomes a part of the rule."""
DRAFT_ARGUMENTS = frozenset({*KEY_BY_KEYWORD, "draft"})
"""The arguments of `create` that describe the swarm, and not the founder's peer."""
APP_DEFAULTS = {
    "name": "swarm",
    "purpose": "Training one model together.",
    "initial_model": "genesis.safetensors",
    "sync_interval": 20,
    "timing": {"interval": 1},
}
"""The values that the Python API gives to the keys that `swarmp2p found` requires."""
_DESCRIPTIVE_KEYS = ("name", "purpose", "purpose_file", "timing.interval")
"""The keys that describe a swarm without asking for any behavior."""


class Layer(IntEnum):
    """The sources of settings, from the weakest to the strongest."""

    FRONT_END = auto()
    ADAPTER = auto()
    STORED = auto()
    """The values of a swarm that already exists."""
    FILE = auto()
    """The user's draft, which may also be a dict."""
    ARGUMENTS = auto()


@dataclass(frozen=True, slots=True)
class Setting:
    """A value as it would be written in TOML, with its layer and the words by which messages refer to it."""

    value: Any = field(repr=False)  # A URL can hold a password.
    layer: Layer
    label: str


@dataclass(frozen=True, slots=True)
class Draft:
    """The settings of a new swarm. Layers can be added in any order, and each method returns a new draft.

    Methods name a setting by its keyword or its path (see `SettingKey`). They raise `ConfigError` for an invalid value.

    Example:
        ```python
        draft = Draft.read({"rounds": 30, "patience": 5}).with_arguments({"rounds": 10}).with_defaults({"patience": 0})
        assert (draft.value("rounds"), draft.value("patience")) == (10, 5)
        ```
    """

    settings: Mapping[SettingKey, Setting] = field(default_factory=dict)
    file: Path | None = None

    @classmethod
    def read(cls, source: object, hint: str = "Check the path in `draft`.") -> "Draft":
        """Return the layer of a draft file or a dict. `hint` is the advice for a file that cannot be read."""
        if isinstance(source, Draft):
            return source
        if isinstance(source, str | PathLike):
            file = expand_user(Path(source))
            return cls(file=file)._with_document(read_toml(file, "a swarm.toml", hint), Layer.FILE)
        if not isinstance(source, Mapping | None):
            raise ConfigError(f"Invalid value for `draft`: {source!r:.60}.", "Pass a path, or a dict of settings.")
        return cls()._with_document(source or {}, Layer.FILE)

    # Layers

    def with_defaults(self, document: Mapping[str, Any], layer: Layer = Layer.FRONT_END) -> Self:
        """Add values that the user has not stated, in the form of a draft."""
        return self._with_document(document, layer)

    def with_stored(self, manifest: Manifest, *patterns: str) -> Self:
        """Add the values that an existing swarm has for the keys that match `patterns`."""
        stored = {}
        for section, specs in MANIFEST_SCHEMA.items():
            for name, spec in specs.items():
                key = SettingKey(section, name)
                if key.matches(patterns) and not spec.founded and (value := spec.value_in(manifest)) is not None:
                    stored[key] = Setting(spec.form.write(value), Layer.STORED, f"the swarm's `{key}`")
        return self._with(stored)

    def with_draft(self, other: "Draft") -> Self:
        """Add all layers of another draft, which wins within a layer, and take its file."""
        return replace(self._with(other.settings), file=other.file)

    def with_arguments(self, arguments: Mapping[str, Any]) -> Self:
        """Add the keywords of `create` among `arguments`, and any paths such as "metric.report"."""
        given = {}
        for name, value in arguments.items():
            key = SettingKey.parse(name)
            if name == "initial_model" and isinstance(value, str | Path):
                value = expand_user(value).absolute()
            if "." in name or (name in KEY_BY_KEYWORD and not _is_omitted(name, value)):
                label = f"`{name.rpartition('.')[2]}`"
                given[key] = _checked(key, Setting(_to_toml(name, value), Layer.ARGUMENTS, label))
        return self._with(given)

    def with_peer_settings(self, settings: object, names: Iterable[str] = MANIFEST_SCHEMA["local"]) -> Self:
        """Add those of the fields `names` that the argument `settings` changes from their defaults."""
        changes = changed_peer_settings(settings)
        return self.with_arguments({f"local.{name}": changes[name] for name in names if name in changes})

    def without(self, *patterns: str) -> Self:
        """Remove the keys that match `patterns` from all layers."""
        return replace(self, settings={key: each for key, each in self.settings.items() if not key.matches(patterns)})

    def scaled_down_to(self, members: int) -> Self:
        """Remove the thresholds that a trial with only `members` cannot meet, with a warning. Arguments stay."""
        limits = {"members": members, "min_updates": members, "colluders": members - 1}
        too_high = [
            name
            for name, limit in limits.items()
            if self.value(name, 0) > limit and self.layer_of(name) is not Layer.ARGUMENTS
        ]
        warn_of_unused(self.labels(*too_high), f"The number of members is only {members}")
        return self.without(*too_high)

    def _with(self, added: Mapping[SettingKey, Setting]) -> Self:
        winners = {key: each for key, each in added.items() if each.layer >= self.settings.get(key, each).layer}
        return replace(self, settings={**self.settings, **winners})

    def _with_document(self, document: Mapping[str, Any], layer: Layer) -> Self:
        added: dict[SettingKey, Setting] = {}
        for written, value in self._entries(document):
            key = written
            label = f"`{written}` in the draft" if layer is Layer.FILE else f"`{written}`"
            setting = Setting(value, layer, label)
            if written.spec is None and (meant := self._find_keyword(written)):
                key = meant
                if _is_omitted(written.name, value):
                    continue
                setting = _checked(key, Setting(_to_toml(written.name, value), layer, label))
            if key in added:
                raise ConfigError(f"{added[key].label} and {label} are the same setting.", "Remove one of them.")
            added[key] = setting
        return self._with(added)

    def _find_keyword(self, written: SettingKey) -> SettingKey | None:
        """Return the key of a keyword, which may stand at the top or in its section. The schema reports other mistakes."""
        allowed = {name: key for name, key in KEY_BY_KEYWORD.items() if written.section in ("", key.section)}
        if written.name in allowed:
            return allowed[written.name]
        if elsewhere := KEY_BY_KEYWORD.get(written.name):
            meant = f"{written.name} under [{elsewhere.section}]" if elsewhere.section else f"{written.name} at the top"
        else:
            known = [*allowed, *MANIFEST_SCHEMA, *(name for specs in MANIFEST_SCHEMA.values() for name in specs)]
            meant = "".join(difflib.get_close_matches(written.name, known, n=1, cutoff=0.8))
            if meant not in allowed:
                return None
        place = f"[{written.section}] {written.name}" if written.section else written.name
        raise ConfigError(f"{self.source}: unknown key {escape_to_single_line(place)}.", f"Did you mean {meant}?")

    def _entries(self, document: Mapping[str, Any]) -> Iterator[tuple[SettingKey, Any]]:
        for name, value in document.items():
            is_section = bool(name) and name in MANIFEST_SCHEMA
            if is_section and isinstance(value, Mapping):
                yield from ((SettingKey(name, str(key)), item) for key, item in value.items())
            elif is_section and name not in KEY_BY_KEYWORD:
                raise ConfigError(f"{self.source}: `{name}` must be a table.", f"Write it as the section [{name}].")
            elif name != VERSION_MARKER_KEY:
                yield SettingKey("", str(name)), value

    # Values and their sources

    @property
    def source(self) -> str:
        """The name of the settings in error messages."""
        return str(self.file or "The swarm's settings")

    @property
    def stated(self) -> dict[SettingKey, Setting]:
        """The settings that the user has given, in a draft or as arguments."""
        return {key: each for key, each in self.settings.items() if each.layer >= Layer.FILE}

    def states(self, *patterns: str) -> bool:
        """Return whether the user has given a setting that matches `patterns`."""
        return any(key.matches(patterns) for key in self.stated)

    def layer_of(self, name: str) -> Layer | None:
        """Return the layer that supplies a setting's value, or None if the schema's default applies."""
        setting = self.settings.get(SettingKey.parse(name))
        return None if setting is None else setting.layer

    def labels(self, *patterns: str) -> list[str]:
        """Name the stated settings that ask for more than the default, either those that match or, with "*", all."""
        return [
            each.label
            for key, each in self.stated.items()
            if ("*" in patterns or key.matches(patterns))
            and not key.matches(_DESCRIPTIVE_KEYS)
            and each.value not in ("auto", [], key.spec and key.spec.default)
        ]

    def value(self, name: str, default: Any = None) -> Any:
        """Return a setting's value in the form that `Manifest` has, or `default` if no layer has it."""
        key = SettingKey.parse(name)
        return _parse(key, self.settings[key]) if key in self.settings else default

    @property
    def initial_model(self) -> Path | None:
        """The file of the initial model, if the user has stated one."""
        return self._directory / str(self.value("initial_model")) if self.states("initial_model") else None

    @property
    def _directory(self) -> Path:
        return Path() if self.file is None else self.file.parent

    def warn_of_private_settings(self) -> None:
        """Tell a founder which of its `[local]` settings the holders of its tickets do not receive."""
        if private := self.without(*(f"local.{name}" for name in SWARM_FACTS)).labels("local.*"):
            _log.warning(
                "These settings apply only to the founder: %s. Each other member makes its own choice, under [local] "
                "in its swarm.toml.",
                ", ".join(private),
            )

    # The result

    def document(self) -> dict[str, Any]:
        """Return the combined settings with the sections and keys of `swarm.toml`."""
        values = {key: each.value for key, each in self.without("codec").settings.items()}
        key = KEY_BY_KEYWORD["rule"]
        values.setdefault(key, DEFAULT_DRAFT_RULE)
        if codec := self.value("codec"):
            from swarmp2p.ml.merge.codec_choice import rule_with_codec  # This imports NumPy.

            label = self.settings[key].label if key in self.settings else "`rule`"
            values[key] = rule_with_codec(self.value("rule", DEFAULT_DRAFT_RULE), codec, label)
        if self.states("purpose_file") and not self.states("purpose"):
            values.pop(KEY_BY_KEYWORD["purpose"], None)
        document: dict[str, Any] = {}
        for (section, name), value in values.items():
            table = document.setdefault(section, {}) if section else document
            table[name] = value
        return document

    def build(self) -> Manifest:
        """Return the validated manifest of a swarm that is not founded yet."""
        return build_draft(self.document(), self.source, self._directory)


def load_draft(path: Path, instead: Mapping[str, Any] | None = None) -> Manifest:
    """Read a draft manifest: the `swarm.toml` of a swarm whose contract is not deployed yet.

    Paths in the draft, except that of the initial model, are resolved against the draft's directory. Blockchain
    endpoints in the environment variable `SWARMP2P_RPC` take precedence over those in the file.

    Args:
        path: The draft file.
        instead: Sections that replace those in the file.

    Returns:
        The validated draft.

    Raises:
        ConfigError: The file is invalid, or belongs to a swarm that is already founded. The error names the key and
            gives a hint.
    """
    draft = Draft.read(path, "Create a draft configuration with `swarmp2p found DRAFT --template`, and fill it in.")
    if instead:
        draft = draft.without(*(f"{section}.*" for section in instead))._with_document(instead, Layer.ARGUMENTS)
    return draft.build()


def warn_of_unused(labels: Iterable[str], reason: str) -> None:
    """Name the settings that a front end cannot honor, if there are any. `reason` begins the sentence."""
    if names := ", ".join(labels):
        _log.warning("%s, so these settings have no effect: %s.", reason, names)


def metric_arguments(metric: Metric) -> dict[str, Any]:
    """Return a manifest's `metric` in the form that `Draft.with_arguments` takes."""
    values = {
        "metric": metric.name,
        "maximize": bool(metric.maximize),
        "target": metric.target,
        "metric.min_delta": metric.min_delta,
        "metric.report": metric.report,
        "metric.named_only": metric.named_only,
    }
    return {name: value for name, value in values.items() if value is not None}


def changed_peer_settings(settings: object) -> dict[str, Any]:
    """Return the fields of the argument `settings` that differ from their defaults. None has no such fields."""
    if settings is None:
        return {}
    if not isinstance(settings, PeerSettings):
        raise ConfigError(
            f"`settings` must be a PeerSettings object, not {type(settings).__name__}.", "Pass PeerSettings(…)."
        )
    specs = MANIFEST_SCHEMA["local"]
    return {name: value for name, spec in specs.items() if (value := getattr(settings, name)) != spec.default}


def _is_omitted(keyword: str, value: Any) -> bool:
    return value is None and keyword in ("every", "codec")


def _to_toml(keyword: str, value: Any) -> Any:
    if keyword == "maximize" and isinstance(value, bool):
        return "maximize" if value else "minimize"
    if keyword == "rounds" and value is None:
        return "unlimited"
    if keyword == "every" and isinstance(value, timedelta):
        return math.ceil(value.total_seconds())
    if keyword == "every" and isinstance(value, float) and math.isfinite(value):
        return math.ceil(value)
    if keyword == "rpc" and isinstance(value, str | tuple):
        return [value] if isinstance(value, str) else [*value]
    if keyword == "initial_model" and isinstance(value, Path):
        return str(value)
    if isinstance(value, Real) and not isinstance(value, bool):  # NumPy has its own types of numbers.
        return int(value) if isinstance(value, Integral) else float(value)
    return value


def _checked(key: SettingKey, setting: Setting) -> Setting:
    _parse(key, setting)
    return setting


def _parse(key: SettingKey, setting: Setting) -> Any:
    if key == KEY_BY_KEYWORD["codec"]:
        from swarmp2p.ml.merge.codec_choice import require_known_codec  # This imports NumPy.

        require_known_codec(setting.value)
        return setting.value
    spec = MANIFEST_SCHEMA[key.section][key.name]
    try:
        return spec.form.read(setting.value)
    except ValueError as error:
        subject = "it" if spec.secret else f"{setting.value!r:.60}"
        raise ConfigError(f"Invalid value for {setting.label}: {subject} {error}.", "Correct it, or omit it.") from None
