"""The terms that an experiment passes on with `start_from`: those that were chosen for it, and none that were derived."""

import json
from dataclasses import replace
from typing import Any

from swarmp2p.control.admin.founding import normalize_draft_manifest
from swarmp2p.control.terms.draft import APP_DEFAULTS, Draft, Layer, Setting, SettingKey
from swarmp2p.control.terms.manifest import Manifest, colluders_by_default
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import StatedSettings
from swarmp2p.control.terms.timeouts import derive_timeouts
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.ml.merge.registry import find_current_spelling

_TERMS = (
    "name",
    "purpose",
    "attachments",
    "public",
    "members",
    "colluders",
    "rounds.*",
    "timing.*",
    "metric.*",
    "merge.*",
    "privacy.*",
)
_DERIVED_TIMEOUTS = (
    "grace",
    "timing.offline_grace",
    "timing.wait_limit",
    "timing.collect_timeout",
    "timing.merge_timeout",
)


def record_stated_settings(draft: Draft, contract: Address) -> StatedSettings:
    """Return the fact with the terms that the user and the adapter have chosen, now or for an earlier experiment."""

    def encode(*layers: Layer) -> str:
        terms = {key: each for key, each in draft.settings.items() if key.matches(_TERMS) and each.layer in layers}
        return json.dumps({str(key): each.value for key, each in terms.items()}, separators=(",", ":"))

    return StatedSettings(contract, encode(Layer.STORED, Layer.FILE, Layer.ARGUMENTS), encode(Layer.ADAPTER))


def count_awaited_trainers(trainers: int, max_rounds: int) -> int:
    """Return for how many of the training members a first round waits.

    Without a limit on the rounds, a majority is enough, because the others cannot come too late.
    """
    return trainers // 2 + 1 if max_rounds == UNLIMITED_ROUNDS else trainers


def inherit_settings(draft: Draft, source: Manifest, roster: Roster, trainers: int = 0) -> Draft:
    """Add the chosen terms of the experiment `source` below those that `draft` states.

    `trainers` is the number of members in its last merge. If the swarm has grown, they raise the inherited `members`,
    from which protections such as `colluders` are derived.

    Raises:
        ConfigError: If the draft would drop secure aggregation without saying so.
    """
    members = max(source.initial_members, count_awaited_trainers(trainers, draft.value("rounds", source.max_rounds)))
    fact = roster.stated_settings(source.contract)
    if fact is None:
        inherited = _infer_stated_settings(source, draft.value("members", members))
    else:
        inherited = Draft(_decode(fact.by_adapter, Layer.ADAPTER) | _decode(fact.by_user, Layer.STORED))
    if (rule := inherited.value("rule")) and (current := find_current_spelling(rule)):
        inherited = inherited.with_stored(replace(source, rule=current), "rule")
    if members > max(source.initial_members, inherited.value("members", 0)):
        inherited = inherited.with_stored(replace(source, initial_members=members), "members")
    # The limit may have been raised since, and a file's text is known only by its CID.
    inherited = inherited.without("rounds", "purpose").with_stored(source, "rounds", "purpose")
    if draft.states("purpose_file"):
        inherited = inherited.without("purpose")
    if draft.states("metric") and draft.value("metric") != source.metric.name:  # These describe the other metric.
        inherited = inherited.without("maximize", "target", "metric.min_delta")
    else:  # An adapter's default must not replace the metric by which the best model was chosen.
        inherited = inherited.with_stored(source, "metric", "maximize", "metric.named_only")
    if draft.states("metric", "maximize"):
        inherited = inherited.without("metric.named_only")
    if draft.states("rule"):
        names_codec = any(name in draft.value("rule") for name in ("codec=", "wire="))
        if source.masked and not (names_codec or draft.states("codec")):
            raise ConfigError(
                "The experiment to start from uses secure aggregation, but the new `rule` does not.",
                'Add ";codec=masked" to the rule. To share unmasked updates from now on, pass codec="plain".',
            )
        if names_codec:
            inherited = inherited.without("codec")
    return inherited.with_draft(draft)


def _decode(text: str, layer: Layer) -> dict[SettingKey, Setting]:
    values: dict[str, Any] = json.loads(text)
    return {
        SettingKey.parse(name): Setting(value, layer, f"`{name}` of the experiment to start from")
        for name, value in values.items()
    }


def _infer_stated_settings(source: Manifest, members: int) -> Draft:
    """Return the terms of an experiment whose roster has no `StatedSettings`, without those that equal their defaults.

    Nobody knows whether its protections were chosen. They stay if they are stronger than the defaults, and `members` can
    meet them.
    """
    stored = Draft().with_stored(source, *_TERMS)
    derivable = [*_DERIVED_TIMEOUTS, "timing.abandon_after", "leaders", "min_updates"]
    base = stored.without(*derivable).with_defaults({"initial_model": APP_DEFAULTS["initial_model"]})
    base = base.with_defaults({"timing": {"offline_grace": "auto"}}).with_stored(source, "members.founders")
    try:
        defaults = normalize_draft_manifest(base.build())
    except ConfigError:  # Its rule needs more updates than the default.
        defaults = base.with_stored(source, "min_updates").build()
        derivable.remove("min_updates")
    defaults = replace(defaults, rpc=source.rpc, settings=source.settings)
    defaults = derive_timeouts(
        defaults.with_genesis(source.genesis, source.size, source.schema, source.update_size, source.update_schema)
    )
    derived = Draft().with_stored(defaults, *derivable)
    stated = stored.without(*(name for name in derivable if stored.value(name) == derived.value(name)))
    if source.wait_limit == defaults.wait_limit > 0:  # Stored terms express that wait with other grace periods.
        stated = stated.without("grace", "timing.offline_grace")
    if not colluders_by_default(members) < source.f < members:
        stated = stated.without("colluders")
    if not colluders_by_default(members) + 1 < source.min_updates <= members:
        stated = stated.without("min_updates")
    return stated


def find_weak_colluders(terms: Manifest, roster: Roster, members: int) -> int | None:
    """Return the default `colluders` for this many training members, if a stored swarm may have inherited less."""
    is_inherited = bool(roster.origin_of(roster.first_part(terms.contract)).start_from)
    default = colluders_by_default(max(members, terms.initial_members))
    return default if is_inherited and roster.stated_settings(terms.contract) is None and terms.f < default else None
