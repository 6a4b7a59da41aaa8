"""The layers of settings that `simulate` supplies, and the limits of what it can preview."""

import logging
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from swarmp2p.control.terms.draft import APP_DEFAULTS, DRAFT_ARGUMENTS, Draft, Layer, metric_arguments, warn_of_unused
from swarmp2p.control.terms.manifest import Manifest, Metric
from swarmp2p.control.terms.manifest_file import build_unchecked_manifest
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from swarmp2p.control.terms.metric_direction import DEFAULT_METRIC_NAME, require_known_direction
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.contract_model import MAX_MEMBERS
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import NO_ADDRESS
from swarmp2p.ml.merge.registry import require_current_rule, rule_from_draft
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.hosting.learner_defaults import with_learner_defaults
from swarmp2p.peer.options import parse_integer_option

_log = logging.getLogger(__name__)

DEFAULT_ROUNDS = 50
SIMULATED_KEYS = (
    "rounds", "sync_interval", "patience", "rounds.fraction", "metric.*", "merge.*", "epsilon", "local.overlap",
    "local.limit_updates",
)  # fmt: skip
"""The settings that a simulation honors, besides the initial model and `SIZE_KEYS`."""
SIZE_KEYS = ("members", "colluders", "min_updates")
"""The settings that suit only a swarm of a certain size."""
_PATH_BY_ARGUMENT = {"report": "metric.report", "overlap": "local.overlap"}
_MINIMUM_BY_COUNT = {"rounds": 1, "sync_interval": 1, "patience": 0, "colluders": 0}
"""The arguments that may have any numeric type, as in `rounds=1e3`."""


class SimulationSettings:
    """The swarm that the arguments of `simulate` describe. None means an omitted argument, except for `rounds`.

    Attributes:
        draft: The layers of its settings. `resolve` adds the number of members, which may depend on the partition.

    Raises:
        ConfigError: If an argument is invalid, or the draft cannot be read.
    """

    def __init__(self, arguments: Mapping[str, Any]) -> None:
        given = {_PATH_BY_ARGUMENT.get(name, name): value for name, value in arguments.items() if value is not None}
        given.pop("members", None)
        if arguments.get("rounds", 0) is None:
            given["rounds"] = UNLIMITED_ROUNDS
        for name in _MINIMUM_BY_COUNT.keys() & given:
            given[name] = parse_integer_option(name, given[name], _MINIMUM_BY_COUNT[name])
        if "local.overlap" in given:
            given["local.overlap"] = bool(given["local.overlap"])
        if isinstance(metric := given.get("metric"), Metric):
            given = metric_arguments(metric) | given | {"metric": metric.name}
        draft = Draft.read(given.get("draft")).with_defaults({**APP_DEFAULTS, "rounds": DEFAULT_ROUNDS})
        self.draft = draft.with_peer_settings(given.pop("settings", None)).with_arguments(given)
        self._has_draft = "draft" in given
        self._peer_options = [name for name in given if name in CreateKeywords.__annotations__.keys() - DRAFT_ARGUMENTS]

    def resolve(self, members: int) -> Manifest:
        """Return the terms of a swarm of `members`, and name the settings that a simulation cannot honor."""
        draft = self.draft.with_arguments({"members": min(members, MAX_MEMBERS)}).scaled_down_to(members)
        self.draft = draft
        terms = build_unchecked_manifest(self._for_founding().document(), draft.source)
        for name, value, limit in (("colluders", terms.f, members - 1), ("min_updates", terms.min_updates, members)):
            if value > limit:
                raise ConfigError(f"`{name}` is {value}, but there are {members} members.", "Pass a lower number.")
        unused = draft.without(*SIMULATED_KEYS, *SIZE_KEYS, "initial_model").labels("*")
        unused += [f"`{name}`" for name in self._peer_options]
        warn_of_unused(unused, "A simulation has no peers, network, clock or blockchain")
        if terms.max_rounds == UNLIMITED_ROUNDS and not terms.patience and terms.metric.target is None:
            _log.warning("The swarm has no round limit. Press Ctrl-C for the results so far, or pass `rounds`.")
        return replace(terms, initial_members=members)

    def adopt_learner_defaults(self, terms: Manifest, learner: object) -> Manifest:
        """Return the result of `resolve` with the settings that `create` would take from the founder's learner."""
        draft = with_learner_defaults(self.draft, learner)
        if draft == self.draft:
            return terms
        self.draft = draft
        fields = {"rounds": "max_rounds", "rule": "rule", "min_updates": "min_updates"}
        adopted = {field: draft.value(name) for name, field in fields.items() if draft.layer_of(name) is Layer.ADAPTER}
        return replace(terms, **adopted)

    def _for_founding(self) -> Draft:
        """Add a founder, and the metric's direction."""
        maximize = self.draft.value("maximize")
        if maximize is None:
            maximize = require_known_direction(self.draft.value("metric", DEFAULT_METRIC_NAME))
        defaults = {"members": {"founders": [f"0x{NO_ADDRESS.hex()}"]}, "maximize": maximize}
        return self.draft.without("members.founders", "members.invite_signatures").with_defaults(defaults)

    def warn_if_founding_would_fail(self) -> None:
        """Warn of resolved settings that can be simulated but not founded, such as secure aggregation between two."""
        try:
            terms = self._for_founding().build()
            require_current_rule(terms.rule)
        except ConfigError as refusal:
            _log.warning("A real swarm would refuse these settings. %s", refusal)
            return
        rule = rule_from_draft(terms.rule)
        if terms.min_updates < rule.min_updates:
            _log.warning("A real swarm with the rule %s needs `min_updates` = %d or more.", rule.id, rule.min_updates)

    def warn_if_ended_early(self, rounds: int) -> None:
        """Warn if the preview of a draft has stopped after `rounds` only because the default limit is lower here."""
        if self._has_draft and rounds == DEFAULT_ROUNDS and self.draft.layer_of("rounds") is Layer.FRONT_END:
            _log.warning(
                "The simulation has stopped after its default of %d rounds, but a real swarm with this draft runs %d. "
                "Set `rounds` to get the same model.",
                DEFAULT_ROUNDS,
                MANIFEST_SCHEMA["rounds"]["max_rounds"].default,
            )
