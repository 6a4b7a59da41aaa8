"""When a project or study masks the updates of its training script without being asked (docs/guides/training/privacy.md).

A draft gets masks unless one of its settings needs plain updates. The review names that setting, and derives it from the
signed terms with the same function. A draft that asks for masks itself is left as it is.
"""

import re
from collections.abc import Mapping
from dataclasses import replace

from swarmp2p.common.rule_spelling import DEFAULT_DRAFT_RULE, normalize_rule_spelling
from swarmp2p.control.terms.draft import KEY_BY_KEYWORD, Draft, Layer, Setting
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_schema import (
    colluders_by_default,
    default_min_updates_to_merge,
    uses_secure_aggregation,
)
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.mask_groups import MAX_MEMBERS_PER_MASKED_SUM
from swarmp2p.ml.merge.codec_choice import codec_of_rule
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.ml.merge.rule import strip_rule_whitespace_and_semicolon

MIN_SITES_FOR_MASKS = 3
"""With two, each site could subtract its own update from the sum."""
_CODEC_PARAMETERS = ("wire", "down", "mask_bits", "range", "top", "group", "hides")


def with_default_masks(draft: Draft, sites: int, files: Mapping[str, bytes]) -> Draft:
    """Return a draft with secure aggregation, unless it or the script's `files` need plain updates."""
    sites = draft.value("members", sites)
    rule = draft.value("rule", DEFAULT_DRAFT_RULE)
    colluders = draft.value("colluders", colluders_by_default(sites))
    states_codec = draft.value("codec") or codec_of_rule(rule)
    if states_codec or _find_obstacle(draft, sites, files) or draft.value("min_updates", sites) < colluders + 2:
        return draft
    key = KEY_BY_KEYWORD["rule"]
    masked = replace(draft.settings.get(key, Setting(rule, Layer.ADAPTER, "`rule`")), value=_add_masks(rule, sites))
    defaults: dict[str, object] = {"privacy": {"results_by_site": True}}
    if colluders + 2 < MIN_SITES_FOR_MASKS:
        defaults["min_updates"] = MIN_SITES_FOR_MASKS
    return replace(draft, settings={**draft.settings, key: masked}).with_defaults(defaults, Layer.ADAPTER)


def explain_plain_updates(terms: Manifest, files: Mapping[str, bytes]) -> str:
    """Return a sentence on why a swarm cannot have masks, or "" if it merely has none."""
    draft = Draft().with_stored(terms, "colluders", "rounds.fraction", "merge.*")
    if terms.rewards is not None:
        draft = draft.with_stored(terms, "rewards.token")
    return _find_obstacle(draft, terms.initial_members, files)


def without_masks(terms: Manifest) -> Manifest:
    """Return the terms of a masked swarm with plain updates. A default `min_updates` becomes that for plain updates."""
    rule = without_codec(terms.rule)
    min_updates = terms.min_updates
    if min_updates <= max(MIN_SITES_FOR_MASKS, terms.f + 2):
        min_updates = default_min_updates_to_merge(terms.initial_members, terms.f, rule)
    return replace(terms, rule=rule, min_updates=min_updates, results_by_site=None, update_size=0, update_schema=b"")


def without_codec(rule: str) -> str:
    """Return a rule without the parameters that select or configure its codec."""
    name, *parameters = _split(rule)
    return ";".join([name, *(each for each in parameters if each.partition("=")[0] not in _CODEC_PARAMETERS)])


def has_default_masks(terms: Manifest) -> bool:
    """Return whether a swarm's terms are like those from `with_default_masks`."""
    return uses_secure_aggregation(terms.rule) and bool(terms.results_by_site)


def _find_obstacle(draft: Draft, sites: int, files: Mapping[str, bytes]) -> str:
    colluders = draft.value("colluders", colluders_by_default(sites))
    rule = draft.value("rule", DEFAULT_DRAFT_RULE)
    if sites < MIN_SITES_FOR_MASKS:
        return "They need three sites from the start."
    if sites < colluders + 2:
        return f"Masks could not hide one of {sites} sites from the {colluders} that the settings allow to collude."
    if any(
        re.search(rb"(?m)^ *(from|import) [^#\n]*\bxgboost\b", files[name]) for name in files if name.endswith(".py")
    ):
        return "The script uses XGBoost, whose trees are not added up, so masks cannot hide them."
    if not _can_mask(rule):
        return "The aggregation rule needs each site's own update."
    if any(key.section == "rewards" for key in draft.settings):
        return "Rewards need each site's own update, or a site could be paid for noise."
    if draft.value("apply", "").startswith("elastic"):
        return "With elastic averaging, the sums of two rounds would reveal single updates."
    if draft.value("rounds.fraction", 0.5) > 0.5:
        return "With a `fraction` above 0.5, one site could keep masked rounds from ever ending."
    return ""


def _can_mask(rule: str) -> bool:
    """Return whether the newest version of a rule is this one, and needs only the sum. Its codec is ignored."""
    try:
        masked = rule_from_draft(_add_masks(without_codec(rule), MIN_SITES_FOR_MASKS))
        return masked.OF_THE_MEAN and masked.VERSION == rule_from_draft(rule).VERSION
    except ConfigError:  # An invalid rule is reported when the draft is built.
        return False


def _add_masks(rule: str, sites: int) -> str:
    """Drop the rule's version too, because only a rule without one gets the newest version of its codec."""
    name, *parameters = _split(rule)
    groups = [f"group={MAX_MEMBERS_PER_MASKED_SUM // 2}"] if sites > MAX_MEMBERS_PER_MASKED_SUM else []
    return ";".join([name.partition("/")[0], *parameters, "wire=masked", *groups])


def _split(rule: str) -> list[str]:
    return normalize_rule_spelling(strip_rule_whitespace_and_semicolon(rule)).split(";")
