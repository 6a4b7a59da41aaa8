"""The layers of settings that `SwarmPeer.create` supplies, and their comparison with a stored swarm."""

import logging
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from numbers import Integral
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from swarmp2p.common.identity import ADDRESS_SIZE
from swarmp2p.control.admin.founding import complete_draft_manifest, normalize_draft_manifest
from swarmp2p.control.terms.draft import APP_DEFAULTS, Draft, Layer
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import Origin
from swarmp2p.control.terms.timeouts import derive_timeouts
from swarmp2p.core.config import SWARM_FACTS, UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.ml.auto_method.model_files import add_method_tensors, match_recipe_version
from swarmp2p.ml.extra_state import add_state_tensors, find_state_tensors
from swarmp2p.ml.merge.codec_choice import codec_of_rule, describes_stored_rule
from swarmp2p.ml.merge.tensors import read_schema
from swarmp2p.peer.hosting.keywords import DraftWithDefaults
from swarmp2p.peer.hosting.node_settings import NodeSettings
from swarmp2p.peer.hosting.stated_settings import inherit_settings
from swarmp2p.peer.hosting.ticket_store import require_valid_member_name

_log = logging.getLogger(__name__)

_HASHED_AS = {
    ("", "purpose_file"): ("", "purpose"),
    ("model", "file"): ("model", "genesis"),
    ("program", "data"): ("program", "files"),
}
"""The keys that name a file in a draft, and those under which a founded swarm has that file's CID."""


class SwarmDraft:
    """The swarm that the arguments of `create` describe.

    Attributes:
        draft: The layers of its settings.
        cofounders: The names of the other founders, if they are stated.
        method_file: With `start_from`, the model file that chooses the training method for a founder without a learner.

    Raises:
        ConfigError: If an argument is invalid, or the draft cannot be read.
    """

    def __init__(self, arguments: Mapping[str, Any], *, has_learner: bool = False) -> None:
        source = DraftWithDefaults.of(arguments.get("draft"))
        draft = Draft.read(source.draft).with_defaults(APP_DEFAULTS).with_defaults(source.defaults, Layer.ADAPTER)
        if draft.file is None:  # A file's `grace` means the same as with `swarmp2p found`.
            draft = draft.with_defaults({"timing": {"offline_grace": "auto"}})
        given = dict(arguments)
        if not isinstance(given.get("sync_interval"), Integral):  # A schedule applies only to the founder's training.
            given.pop("sync_interval", None)
        self.draft = draft.with_arguments(given).with_peer_settings(given.get("settings"), SWARM_FACTS)
        self.method_file: Path | None = None
        self.cofounders = _read_cofounders(given.get("cofounders", ()))
        self._cofounders = (*(number.to_bytes(ADDRESS_SIZE) for number in range(1, len(self.cofounders) + 1)),)
        """Their keys, or placeholders until they have presented their tickets."""
        self._quorum: int | None = None
        if given.get("start_from") is not None:
            is_argument = self.draft.layer_of("initial_model") is Layer.ARGUMENTS
            if is_argument and has_learner:
                raise ConfigError("`start_from` and `initial_model` both name the initial model.", "Omit one of them.")
            if (file := self.draft.initial_model) is not None and (is_argument or file.exists()):
                self.method_file = file
            self.draft = self.draft.without("initial_model").with_defaults(
                {"initial_model": APP_DEFAULTS["initial_model"]}
            )
        self.draft.document()  # Refuse a codec that contradicts the rule before a home is created.
        if draft.states("members.founders"):
            raise ConfigError(
                f"{draft.source} lists `founders`, but the first founder is the key in your home directory.",
                "Remove `founders` from the [members] section, and name any others in `cofounders`.",
            )

    def keep_founders_of(self, terms: Manifest) -> None:
        """Give the swarm the signing rule of another swarm of the same home."""
        self._cofounders = terms.founders[1:]
        self._quorum = terms.k_invite if self._cofounders else None

    def inherit_from(self, source: Manifest, roster: Roster, trainers: int = 0) -> None:
        """Add the chosen terms of the experiment from which a new swarm starts. See `inherit_settings`."""
        self.draft = inherit_settings(self.draft, source, roster, trainers)

    def build(self, founder: Address, stored: Manifest | None = None, earlier: Manifest | None = None) -> Manifest:
        """Return the validated draft.

        Args:
            founder: The founder's address.
            stored: The swarm that is being resumed, which supplies the settings that the caller has left out.
            earlier: Another experiment of the same home, whose local settings a new swarm inherits.
        """
        founders = (founder, *self._cofounders)
        draft = self.draft.with_defaults({"members": {"founders": [f"0x{key.hex()}" for key in founders]}})
        if self._quorum is not None:
            draft = draft.with_defaults({"members": {"invite_signatures": self._quorum}})
        if inherited := stored or earlier:
            draft = draft.with_stored(inherited, "local.*")
        if stored is None and draft.value("members") is None:
            raise ConfigError(
                "A new swarm needs `members`, the number of training members for which the first round waits.",
                "Pass it, and count the founder if it trains, as in members=3.",
            )
        manifest = _build_new(draft) if stored is None else _build_resumed(draft, stored)
        if self._quorum not in (None, manifest.k_invite):
            raise ConfigError(
                f"`invite_signatures` is {manifest.k_invite}, but all experiments of a home keep the first one's "
                f"{self._quorum}.",
                "Remove it from the [members] section.",
            )
        if (
            stored is None
            and self._cofounders
            and self._quorum is None
            and not draft.states("members.invite_signatures")
        ):
            manifest = replace(manifest, k_invite=max(2, manifest.k_invite))  # No founder decides alone by default.
        if manifest.program_folder is not None or manifest.min_stake:
            raise ConfigError(
                f"{draft.source} names a training script or a stake, but members with their own learner accept neither.",
                "Remove `program.folder` and `rewards.min_stake`, or invite partner sites with `swarmp2p open`.",
            )
        return manifest

    @property
    def rounds(self) -> int | None:
        """The stated number of rounds, if it is limited."""
        rounds: int = self.draft.value("rounds") if self.draft.states("rounds") else UNLIMITED_ROUNDS
        return rounds if rounds < UNLIMITED_ROUNDS else None

    def differences_from(self, stored: Manifest, model: Path, origin: Origin | None = None) -> Iterator[str]:
        """Describe each stated setting that a founded swarm does not have. This blocks.

        `model` is the home's copy of its initial model, which may be missing. `origin` says whether that model
        came from another swarm.
        """
        stored_codec = codec_of_rule(stored.rule) or "plain"
        if (codec := self.draft.value("codec", stored_codec)) != stored_codec:
            yield f"`codec` is {codec}, but the swarm has {stored_codec}"
        is_derived = origin is not None and bool(origin.source)
        compared = self.draft.without("codec", "rpc", "local.*", *["members", "initial_model"] * is_derived).stated
        if not compared:
            return
        draft = self.build(stored.founders[0], stored)
        if describes_stored_rule(draft.rule, stored.rule):
            draft = replace(draft, rule=stored.rule)
        is_later_part = origin is not None and origin.earlier_merges and stored.max_rounds < UNLIMITED_ROUNDS
        if self.rounds and (self.rounds > stored.max_rounds or is_later_part):
            draft = replace(draft, max_rounds=stored.max_rounds)
        source = self.draft.initial_model
        if source is None or is_derived:
            wanted = normalize_draft_manifest(draft).with_genesis(
                stored.genesis, stored.size, stored.schema, stored.update_size, stored.update_schema
            )
            wanted = derive_timeouts(wanted)
        else:
            with TemporaryDirectory(prefix="swarmp2p-") as folder:
                if source != model and source.is_file() and model.is_file():
                    source = add_state_tensors(source, find_state_tensors(model), Path(folder) / model.name)
                    source = add_method_tensors(source, read_schema(model), Path(folder) / model.name)
                    source = match_recipe_version(source, read_schema(model), Path(folder) / model.name)
                wanted = complete_draft_manifest(draft, source)
        for stated, setting in compared.items():
            section, name = _HASHED_AS.get(stated, stated)
            key = MANIFEST_SCHEMA[section][name]
            if section == "timing" and setting.value == "auto":  # Another release may have derived another value.
                continue
            if name == "report" and wanted.asks_for_sums and stored.only_votes and is_derived:
                continue  # A handover to two members has ended the sums.
            if section == "rewards" and not (wanted.rewards and stored.rewards):
                yield f"{setting.label} is set, but the swarm has no rewards"
            elif key.signed and (new := key.value_in(wanted)) != (old := key.value_in(stored)):
                yield f"{setting.label} is {_describe_value(new)}, but the swarm has {_describe_value(old)}"

    def warn_of_late_facts(self, stored: Manifest) -> None:
        """Warn if a fact about the whole swarm has been raised since the founding, because members do not receive that."""
        for name in SWARM_FACTS:
            value = self.draft.value(f"local.{name}", 0)
            if value > getattr(stored.settings, name):
                _log.warning(
                    "The swarm already exists, so its members do not receive `%s` = %g. Set it under [local] in the "
                    "swarm.toml of the founder and of each member that has joined.",
                    name,
                    value,
                )


def _read_cofounders(value: object) -> list[str]:
    if isinstance(value, str) or not isinstance(value, Sequence):
        raise ConfigError(f"Invalid value for `cofounders`: {value!r:.60}.", 'Pass a list of names, such as ["south"].')
    names = [*map(require_valid_member_name, value)]
    if len({name.casefold() for name in (NodeSettings().name, *names)}) <= len(names):
        raise ConfigError(
            f"The names in `cofounders` must be unique, ignoring case, and none can be {NodeSettings().name!r}.",
            "Use a different name for each co-founder.",
        )
    return names


def _build_new(draft: Draft) -> Manifest:
    try:
        return draft.build()
    except ConfigError as error:
        inherited = [name for name in ("colluders", "min_updates", "codec") if draft.layer_of(name) is Layer.STORED]
        if not inherited:
            raise
        values = ", ".join(f"{name}={draft.value(name)!r}" for name in inherited)
        note = f"The experiment to start from has passed on {values}. To change that, pass another value."
        raise ConfigError(error.args[0], f"{error.hint} {note}") from None


def _describe_value(value: object) -> str:
    return "None (no limit)" if value == UNLIMITED_ROUNDS else str(value)


def _build_resumed(draft: Draft, stored: Manifest) -> Manifest:
    if not draft.states("rule"):
        draft = draft.without("codec")
    with suppress(ConfigError):
        return draft.with_stored(stored, "members.*", "rounds.*", "timing.*", "metric.*", "merge.*").build()
    # A changed value can contradict the stored ones. Derive those again, so that the error can name the change.
    return draft.with_stored(stored, "members", "rule", "maximize").build()
