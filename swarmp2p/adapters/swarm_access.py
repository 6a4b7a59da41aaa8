"""How a callback reaches its swarm: through a manifest, with a ticket, by creating it, or as a project's script."""

import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from swarmp2p.adapters.keywords import NewSwarm
from swarmp2p.adapters.script_host import find_script_host, require_script_host
from swarmp2p.adapters.tensor_selection import require_callable
from swarmp2p.common.experiment_names import DEFAULT_EXPERIMENT, current_experiment, require_valid_experiment_name
from swarmp2p.common.file_names import MANIFEST_FILE
from swarmp2p.common.files import anchor_path, expand_user, write_atomically
from swarmp2p.control.terms.draft import Draft
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.hosting.keywords import DraftWithDefaults
from swarmp2p.peer.options import DEFAULT_PEER_DATA_DIR, require_known_keywords
from swarmp2p.peer.runtime.path_arguments import anchor_path_arguments

if TYPE_CHECKING:
    from swarmp2p.peer import BlockingSwarmPeer


def has_ticket_or_create(options: Mapping[str, Any]) -> bool:
    """Return whether a callback's keyword arguments make it join or create its swarm."""
    return options.get("ticket") is not None or options.get("create") is not None


def load_swarm_manifest_for_script(manifest: str | Path | None) -> Manifest:
    """Load the file `manifest`. With `None`, return the terms of the swarm for which this training script runs.

    Raises:
        ConfigError: If the manifest is invalid, or is `None` outside a project's training script.
    """
    return require_script_host().terms if manifest is None else load_manifest(Path(manifest).expanduser())


class SwarmAccess:
    """The swarm that a callback's arguments select.

    Args:
        manifest: The callback's first argument.
        options: Its keyword arguments, such as `ticket`, `create` and `home`.

    Raises:
        ConfigError: If the arguments contradict each other, or `create` is invalid.
    """

    def __init__(self, manifest: str | Path | None, options: Mapping[str, Any]) -> None:
        manifest, options = anchor_path(manifest), anchor_path_arguments(options)
        self._ticket = options.get("ticket")
        self._approve = options.get("approve")
        self._experiment = options.get("experiment")
        self.uses_tickets = has_ticket_or_create(options)
        """Whether the member creates or joins its swarm, so that the manifest exists only once the peer has started."""
        self.manifest = manifest
        """The manifest's path, or None in a project's training script."""
        self._create: dict[str, Any] = {}
        if not self.uses_tickets:
            if self._approve is not None:
                raise ConfigError("`approve` applies only to a ticket.", "Pass `ticket` as well, or omit `approve`.")
            if self._experiment is not None:
                raise ConfigError(
                    "`experiment` applies only to `ticket` and `create`.", "Pass one of them, or omit `experiment`."
                )
            return
        has_manual_setup = any(value is not None for value in (manifest, *map(options.get, ("invitation", "network"))))
        if has_manual_setup or find_script_host() is not None:
            raise ConfigError(
                "`ticket` and `create` cannot be used with a manifest, `invitation` or `network`, or in a project's script.",
                "The first positional argument is the manifest, so use names, as in SwarmCallback(model=model, ticket=…).",
            )
        if (create := options.get("create")) is not None:
            _require_valid_new_swarm(create)
            self._create = dict(create) if self._ticket is None else {}
        self._experiment = self._create.get("experiment", self._experiment)
        if self._experiment is not None:
            require_valid_experiment_name(self._experiment)
        self._home = expand_user(self._create.get("home") or options.get("home") or DEFAULT_PEER_DATA_DIR)
        self.manifest = self._create.get("manifest") or self._home / MANIFEST_FILE

    @property
    def lacks_metric(self) -> bool:
        """Whether the member is a founder whose settings name no metric, so that `evaluate` must supply the name."""
        if not self._create or self._create.get("metric") is not None:
            return False
        source = DraftWithDefaults.of(self._create.get("draft"))
        try:
            return Draft.read(source.draft).with_defaults(source.defaults).value("metric") is None
        except ConfigError:  # `create` reports this.
            return False

    def terms(self) -> Manifest:
        """Read the swarm's manifest."""
        return load_swarm_manifest_for_script(self.manifest)

    def current_experiment(self) -> str:
        """Return the name of the experiment that the manifest belongs to, once the peer has started."""
        return current_experiment(self._home) if self.uses_tickets else DEFAULT_EXPERIMENT

    def create_with_defaults(self, **defaults: Any) -> dict[str, Any] | None:
        """Return a founder's `create` argument with an adapter's `defaults`, which are keywords of `create`."""
        if not self._create:
            return None
        draft = DraftWithDefaults.of(self._create.get("draft"), **defaults)
        return self._create | {"experiment": self._experiment, "draft": draft}

    def make_peer(self, **options: Any) -> "BlockingSwarmPeer":
        """Return a peer that has not been started, given the keyword arguments of `BlockingSwarmPeer.open`."""
        from swarmp2p.peer import BlockingSwarmPeer  # This imports libp2p, which a sandboxed script cannot do.

        if self._ticket is not None:
            options |= {"approve": self._approve, "experiment": self._experiment}
            return BlockingSwarmPeer.join(self._ticket, **options)
        options.pop("allow_validator", None)  # One script serves all members, and a founder has its seat anyway.
        others = len(self._create.get("invite", ())) + len(self._create.get("cofounders", ()))
        if settings := self.create_with_defaults(members=1 + others):
            del settings["invite"]
            settings["on_ticket"] = settings.get("on_ticket") or self._save_ticket
            if (own := options.get("sync_interval")) is not None and isinstance(settings.get("sync_interval"), int):
                # `create` has one argument for both intervals, in which a function applies only to the founder.
                settings["draft"] = DraftWithDefaults.of(settings["draft"], sync_interval=settings["sync_interval"])
                settings["sync_interval"] = own if callable(own) or isinstance(own, str) else lambda _: own
            return BlockingSwarmPeer.create(**options | settings)
        assert self.manifest is not None
        return BlockingSwarmPeer.open(self.manifest, **options)

    def issue_tickets(self, peer: "BlockingSwarmPeer") -> None:
        """Hand out a founder's tickets. A resumed founder hands out the same ones."""
        invite = self._create.get("invite", ())
        deliver = self._create.get("on_ticket") or self._save_ticket
        for name in invite:
            deliver(name, peer.ticket(name, **invite[name] if isinstance(invite, Mapping) else {}))

    def _save_ticket(self, name: str, ticket: str) -> None:
        """Write a ticket to a private file, because a training job's output often ends up in shared logs."""
        path = self._home / "tickets" / f"{name}.ticket"
        path.parent.mkdir(mode=0o700, exist_ok=True)
        write_atomically(path, f"{ticket}\n".encode())
        sys.stderr.write(f"The ticket for {name} is in {path}\n")


def _require_valid_new_swarm(create: Any) -> None:
    invite = create.get("invite") if isinstance(create, Mapping) else None
    if isinstance(invite, str) or not isinstance(invite, Sequence | Mapping) or len({*map(str, invite)}) < len(invite):
        raise ConfigError(
            "`create` must be a dict whose key `invite` lists each of the other members once.",
            'For example, pass create={"invite": ["south", "east"], "rounds": 20}.',
        )
    try:
        require_known_keywords("create", create, NewSwarm)
    except TypeError as error:
        raise ConfigError(
            str(error), "`create` takes `invite`, `on_ticket` and the keywords of SwarmPeer.create."
        ) from None
    require_callable("on_ticket", create.get("on_ticket"))
