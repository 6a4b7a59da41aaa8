"""The meaning that each argument of `SwarmPeer.create` has in an in-memory swarm."""

from collections.abc import Mapping, Sequence
from dataclasses import fields, replace
from numbers import Real
from typing import Any, cast

from swarmp2p.common.deprecation import warn_deprecated
from swarmp2p.control.terms.manifest import Manifest, Metric
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.hosting.keywords import CreateKeywords
from swarmp2p.peer.hosting.swarm_draft import DRAFT_ARGUMENTS, SwarmDraft
from swarmp2p.peer.options import MemberKeywords, require_known_keywords
from swarmp2p.peer.path_arguments import anchor_path_arguments

IGNORED_ARGUMENTS = frozenset(
    {"home", "manifest", "experiment", "listen", "announce", "mdns", "relay", "validators", "on_message"}
)
"""The arguments that say where a real swarm runs. They are accepted, so that a test can use an app's own settings."""
FOUNDER_ARGUMENTS = frozenset(MemberKeywords.__annotations__) - IGNORED_ARGUMENTS
"""The arguments that are options of the founder's peer."""

_MANIFEST_FIELDS = frozenset(field.name for field in fields(Manifest))
_ARGUMENT_BY_MANIFEST_FIELD = {"f": "colluders", "k_max": "leaders", "initial_members": "members"}
_OPTIONAL_MANIFEST_FIELDS = ("public", "epsilon")


class MemoryArguments:
    """The keyword arguments of `open_memory_swarm`, which are those of `create` and the fields of `Manifest`.

    Attributes:
        founder_options: The options of the founder's peer.

    Raises:
        TypeError: If a keyword is unknown.
    """

    def __init__(self, given: Mapping[str, Any]) -> None:
        self._for_draft: dict[str, Any] = {}
        self._fields: dict[str, Any] = {}
        self.founder_options: dict[str, Any] = {}
        for keyword, value in anchor_path_arguments(given).items():
            name = _ARGUMENT_BY_MANIFEST_FIELD.get(keyword, keyword)
            if name in FOUNDER_ARGUMENTS:
                self.founder_options[name] = value
            if isinstance(value, Metric) or (name in _OPTIONAL_MANIFEST_FIELDS and value is None):
                self._fields[name] = value
            elif name in DRAFT_ARGUMENTS:
                self._for_draft[name] = value
            elif name in _MANIFEST_FIELDS and name not in FOUNDER_ARGUMENTS:
                self._fields[name] = value
            else:
                require_known_keywords("open_memory_swarm", [name], CreateKeywords)

    def build(self, founders: Sequence[Address]) -> tuple[SwarmDraft, Manifest]:
        """Return the stated settings, and the draft that `create` makes of them, without any way to another machine.

        Raises:
            ConfigError: If `create` refuses the arguments, or they ask for rewards.
        """
        try:
            stated = SwarmDraft(cast(CreateKeywords, self._for_draft))
            draft = stated.build(founders[0])
        except ConfigError as refusal:
            # Release 0.3.0 stored numbers such as `grace=0` in the manifest without checking them.
            numbers: dict[str, Any] = {
                name: value
                for name, value in self._for_draft.items()
                if name in _MANIFEST_FIELDS and isinstance(value, Real)
            }
            others = {name: value for name, value in self._for_draft.items() if name not in numbers}
            stated = SwarmDraft(cast(CreateKeywords, others))
            draft = replace(stated.build(founders[0]), **numbers)
            warn_deprecated("An in-memory swarm with a setting that `create` refuses", str(refusal))
        if draft.rewards is not None:
            raise ConfigError(
                "`draft` has a [rewards] section, but an in-memory swarm has no token.",
                "Remove that section for this test, or use `SwarmPeer.create` with a chain.",
            )
        draft = replace(draft, founders=tuple(founders), rpc=("memory:",), bootstrap=())
        if self.founder_options.get("settings") is not None:
            draft = replace(draft, settings=self.founder_options["settings"])
        return stated, replace(draft, **self._fields)
