"""The draft manifest that the arguments of `SwarmPeer.create` describe, and its comparison with a stored swarm."""

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from datetime import timedelta
from numbers import Integral, Real
from os import PathLike
from pathlib import Path
from typing import Any

from swarmp2p.common.files import expand_user, read_toml
from swarmp2p.control.admin.founding import complete_draft_manifest
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import build_draft
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.ml.merge.codec_choice import codec_of_rule, require_known_codec, rule_with_codec
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, legacy_rules_for_unversioned_id
from swarmp2p.peer.hosting.keywords import CreateKeywords

_KEY_BY_ARGUMENT = {
    "name": ("", "name"),
    "purpose": ("", "purpose"),
    "initial_model": ("model", "file"),
    "public": ("model", "public"),
    "members": ("members", "initial"),
    "colluders": ("members", "colluders"),
    "rounds": ("rounds", "max_rounds"),
    "sync_interval": ("rounds", "sync_interval"),
    "leaders": ("rounds", "leaders"),
    "min_updates": ("rounds", "min_updates"),
    "patience": ("rounds", "patience"),
    "every": ("timing", "every"),
    "grace": ("timing", "grace"),
    "metric": ("metric", "name"),
    "maximize": ("metric", "direction"),
    "target": ("metric", "target"),
    "rule": ("merge", "rule"),
    "apply": ("merge", "apply"),
    "epsilon": ("privacy", "epsilon"),
    "rpc": ("chain", "rpc"),
}
"""The section and key of `swarm.toml` that each argument sets."""
DRAFT_ARGUMENTS = frozenset({*_KEY_BY_ARGUMENT, "codec", "draft"})
"""The arguments of `create` that `SwarmDraft` reads."""
_HASHED_AS = {
    ("", "purpose_file"): ("", "purpose"),
    ("model", "file"): ("model", "genesis"),
    ("program", "data"): ("program", "files"),
}
"""The keys that name a file in a draft, and those under which a founded swarm has that file's CID."""
DEFAULT_SYNC_INTERVAL = 20
DEFAULT_PURPOSE = "Training one model together."


class SwarmDraft:
    """The settings that a caller has stated, in a draft or as arguments. Arguments take precedence.

    Raises:
        ConfigError: If an argument is invalid, or the draft cannot be read.
    """

    def __init__(self, arguments: CreateKeywords) -> None:
        draft = arguments.get("draft", {})
        self._source = "The swarm's settings"
        self._directory = Path()
        self._is_file = isinstance(draft, str | PathLike)
        if isinstance(draft, str | PathLike):
            self._source = str(draft)
            self._directory = expand_user(draft).parent
            draft = read_toml(expand_user(draft), "a draft of swarm.toml", "Check the path in `draft`.")
        elif not isinstance(draft, Mapping):
            raise ConfigError(f"Invalid value for `draft`: {draft!r:.60}.", "Pass a path, or a dict of sections.")
        self._stated: dict[tuple[str, str], Any] = {}
        for name, value in draft.items():
            if isinstance(value, Mapping):
                self._stated |= {(name, key): item for key, item in value.items()}
            elif name in MANIFEST_SCHEMA:
                raise ConfigError(f"{self._source}: `{name}` must be a table.", f"Write it as the section [{name}].")
            else:
                self._stated["", name] = value
        self._labels = {key: f"`{'.'.join(filter(None, key))}` in the draft" for key in self._stated}
        for argument, value in arguments.items():
            is_own_schedule = argument == "sync_interval" and not isinstance(value, Integral)
            if (
                (key := _KEY_BY_ARGUMENT.get(argument))
                and not is_own_schedule
                and not (argument == "every" and value is None)
            ):
                self._stated[key] = _to_toml_value(argument, value)
                self._labels[key] = f"`{argument}`"
        self._codec = arguments.get("codec")
        if self._codec is not None:
            require_known_codec(self._codec)
            if (rule := self._stated.get(("merge", "rule"))) is not None:
                self._stated["merge", "rule"] = rule_with_codec(rule, self._codec, self._labels["merge", "rule"])
        if ("members", "founders") in self._stated:
            raise ConfigError(
                f"{self._source} lists `founders`, but the only founder is the key in your home directory.",
                "Remove `founders` from the [members] section.",
            )

    @property
    def initial_model(self) -> Path | None:
        """The file of the initial model, if one is stated."""
        file = self._stated.get(("model", "file"))
        return None if file is None else self._directory / str(file)

    def states(self, section: str) -> bool:
        """Return whether the caller has set any key in a section of `swarm.toml`."""
        return any(stated == section for stated, _ in self._stated)

    def build(self, founder: Address, stored: Manifest | None = None) -> Manifest:
        """Return the validated draft. What the caller has left out is taken from `stored`, or has its default."""
        values: dict[tuple[str, str], Any] = {
            ("", "name"): "swarm",
            ("model", "file"): "genesis.safetensors",
            ("members", "founders"): [f"0x{founder.hex()}"],
            ("rounds", "sync_interval"): DEFAULT_SYNC_INTERVAL,
            ("timing", "interval"): 1,
        }
        if not self._is_file:  # A file without this key must keep creating a swarm that members on 0.2.0 can join.
            values["timing", "offline_grace"] = "auto"
        if ("", "purpose_file") not in self._stated:
            values["", "purpose"] = DEFAULT_PURPOSE
        if stored is not None:
            values |= {("members", "initial"): stored.initial_members, ("merge", "rule"): stored.rule}
            values["metric", "direction"] = "maximize" if stored.metric.maximize else "minimize"
        elif self._codec is not None:
            values["merge", "rule"] = rule_with_codec(DEFAULT_RULE_ID, self._codec)
        values |= self._stated
        if ("members", "initial") not in values:
            raise ConfigError(
                "A new swarm needs `members`, the number of training members for which the first round waits.",
                "Pass it, and count the founder if it trains, as in members=3.",
            )
        document: dict[str, Any] = {}
        for (section, key), value in values.items():
            (document.setdefault(section, {}) if section else document)[key] = value
        draft = build_draft(document, self._source, self._directory)
        if draft.program_folder is not None or draft.min_stake:
            raise ConfigError(
                f"{self._source} names a training script or a stake, but members with their own learner accept neither.",
                "Remove `program.folder` and `rewards.min_stake`, or invite partner sites with `swarmp2p open`.",
            )
        return draft

    def raised_rounds(self, stored: Manifest) -> int | None:
        """Return the stated number of rounds if it asks a founded swarm for more, but still for a limited number."""
        rounds = self._stated.get(("rounds", "max_rounds"))
        return rounds if isinstance(rounds, int) and stored.max_rounds < rounds < UNLIMITED_ROUNDS else None

    def differences_from(self, stored: Manifest, model: Path) -> Iterator[str]:
        """Describe each stated setting that a founded swarm does not have. `model` is its initial model. This blocks."""
        stored_codec = codec_of_rule(stored.rule) or "plain"
        if self._codec not in (None, stored_codec):
            yield f"`codec` is {self._codec}, but the swarm has {stored_codec}"
        if self._stated.keys() <= {("chain", "rpc")}:
            return
        draft = self.build(stored.founders[0], stored)
        if stored.rule in legacy_rules_for_unversioned_id(draft.rule):
            draft = replace(draft, rule=stored.rule)
        if self.raised_rounds(stored):
            draft = replace(draft, max_rounds=stored.max_rounds)
        wanted = complete_draft_manifest(draft, self.initial_model or model)
        for stated, label in self._labels.items():
            section, name = _HASHED_AS.get(stated, stated)
            key = MANIFEST_SCHEMA[section][name]
            if section == "rewards" and not (wanted.rewards and stored.rewards):
                yield f"{label} is set, but the swarm has no rewards"
            elif key.signed and (new := key.value_in(wanted)) != (old := key.value_in(stored)):
                yield f"{label} is {new}, but the swarm has {old}"


def _to_toml_value(argument: str, value: Any) -> Any:
    if argument == "maximize" and isinstance(value, bool):
        value = "maximize" if value else "minimize"
    elif argument == "rounds" and value is None:
        value = "unlimited"
    elif argument == "every" and isinstance(value, timedelta):
        value = math.ceil(value.total_seconds())
    elif argument == "every" and isinstance(value, float) and math.isfinite(value):
        value = math.ceil(value)
    elif argument == "rpc" and isinstance(value, str | tuple):
        value = [value] if isinstance(value, str) else [*value]
    elif argument == "initial_model" and isinstance(value, str | Path):
        value = str(expand_user(value).absolute())
    elif isinstance(value, Real) and not isinstance(value, bool):  # NumPy has its own types of numbers.
        value = int(value) if isinstance(value, Integral) else float(value)
    section, name = _KEY_BY_ARGUMENT[argument]
    key = MANIFEST_SCHEMA[section][name]
    try:
        key.form.read(value)
    except ValueError as error:
        subject = "it" if key.secret else f"{value!r:.60}"
        raise ConfigError(f"Invalid value for `{argument}`: {subject} {error}.", "Correct it, or omit it.") from None
    return value
