"""The meaning that each argument of `SwarmPeer.create` has in a swarm for tests."""

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from typing import Any

from swarmp2p.control.terms.draft import DRAFT_ARGUMENTS, Draft, changed_peer_settings, warn_of_unused
from swarmp2p.control.terms.manifest import Manifest, Metric
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.hosting.learner_defaults import with_learner_defaults
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.metric_choice import with_learner_metric
from swarmp2p.peer.options import MemberKeywords, require_known_keywords
from swarmp2p.peer.runtime.path_arguments import anchor_path_arguments

IGNORED_ARGUMENTS = frozenset(
    {
        "home",
        "manifest",
        "experiment",
        "listen",
        "announce",
        "mdns",
        "relay",
        "validators",
        "on_message",
        "start_from",
        "recover",
        "cofounders",
        "on_ticket",
    }
)
"""The arguments that say where a real swarm runs. They are accepted, so that a test can use an app's own settings."""
FOUNDER_ARGUMENTS = frozenset(MemberKeywords.__annotations__) - IGNORED_ARGUMENTS
"""The arguments that are options of the founder's peer."""

_MANIFEST_FIELDS = frozenset(field.name for field in fields(Manifest))
_ARGUMENT_BY_MANIFEST_FIELD = {"f": "colluders", "k_max": "leaders", "initial_members": "members"}
_OPTIONAL_MANIFEST_FIELDS = ("public", "epsilon")


class MemoryArguments:
    """The keyword arguments of `open_memory_swarm` or `local_swarm`: those of `create`, and the fields of `Manifest`.

    Attributes:
        founder_options: The options of the founder's peer.
        for_draft: The arguments that describe the swarm.
        fields: The fields of `Manifest` that are set directly.
        ignored: The names of the given `IGNORED_ARGUMENTS`.

    Raises:
        TypeError: If a keyword is unknown.
    """

    def __init__(self, given: Mapping[str, Any], function: str = "open_memory_swarm") -> None:
        self.for_draft: dict[str, Any] = {}
        self.fields: dict[str, Any] = {}
        self.founder_options: dict[str, Any] = {}
        self.ignored = [name for name in given if name in IGNORED_ARGUMENTS and given[name]]
        for keyword, value in anchor_path_arguments(given).items():
            name = _ARGUMENT_BY_MANIFEST_FIELD.get(keyword, keyword)
            if name in FOUNDER_ARGUMENTS:
                self.founder_options[name] = value
            if isinstance(value, Metric) or (name in _OPTIONAL_MANIFEST_FIELDS and value is None):
                self.fields[name] = value
            elif name in DRAFT_ARGUMENTS:
                self.for_draft[name] = value
            elif name in _MANIFEST_FIELDS and name not in FOUNDER_ARGUMENTS:
                self.fields[name] = value
            else:
                require_known_keywords(function, [name], CreateKeywords)

    async def take_metric_from(self, learner: Learner) -> None:
        """Add the metric of the founder's learner as `create` does, unless the arguments name one."""
        if "metric" not in self.fields:
            stated = {name: value for name, value in self.for_draft.items() if name in ("metric", "maximize")}
            draft = Draft.read(self.for_draft.get("draft")).with_arguments(stated)
            self.for_draft["draft"] = await with_learner_metric(draft, learner)

    def build(self, founders: Sequence[Address], trainers: int, learner: object = None) -> tuple[Draft, Manifest]:
        """Return the stated settings, and the draft that `create` makes of them, without any way to another machine.

        Raises:
            ConfigError: If `create` refuses the arguments, or they ask for rewards.
        """
        settings = self.founder_options.get("settings")
        layers = Draft.read(self.for_draft.get("draft")).with_defaults({"members": trainers})
        if "members" not in self.for_draft and layers.value("members") > trainers:
            layers = layers.scaled_down_to(trainers).with_defaults({"members": trainers})
        given = self.for_draft | {"draft": layers, "settings": settings}
        stated = SwarmDraft(given)
        stated.draft = with_learner_defaults(stated.draft, learner)
        draft = stated.build(founders[0])
        if draft.rewards is not None:
            raise ConfigError(
                "`draft` has a [rewards] section, but an in-memory swarm has no token.",
                "Remove that section for this test, or use `SwarmPeer.create` with a chain.",
            )
        draft = replace(draft, founders=tuple(founders), rpc=("memory:",), bootstrap=())
        draft = replace(draft, settings=replace(draft.settings, **changed_peer_settings(settings)))
        unused = [*(f"`{name}`" for name in self.ignored), *stated.draft.labels("chain.*", "network.*")]
        warn_of_unused(unused, "An in-memory swarm has its own homes, network and blockchain")
        return stated.draft, replace(draft, **self.fields)
