"""Nested swarms on this machine for testing: several inner swarms whose delegates are invited to an outer swarm."""

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.home import key_of
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.admin.founding import invite
from swarmp2p.control.terms.manifest import Metric
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.nested import Outer, create_delegate
from swarmp2p.testing.local_swarm import LocalSwarm, local_swarm

LOCAL_SWARM_REPRESENTATIVE_TIMEOUT = 5.0
"""Seconds to wait for an inner swarm's speaker when all peers run on one machine."""


@dataclass(frozen=True, slots=True)
class LocalSwarms:
    """A two-level hierarchy of swarms created by `local_swarms`, whose members are invited but have not joined yet.

    Args:
        outer: The top-level swarm, whose members are the inner swarms.
        inner: The lower-level swarms by name.
    """

    outer: LocalSwarm
    """The outer swarm, whose members are the inner swarms by name. Its `invitation` method gives their delegates'
    invitations.
    """
    inner: Mapping[str, LocalSwarm]

    def options(self, swarm: str, member: str, **outer: Any) -> dict[str, Any]:
        """Return a member's keyword arguments for `NestedPeer.open`, apart from the learner and the weight.

        Args:
            swarm: The name of the inner swarm.
            member: The member's name in that swarm.
            **outer: Additional fields of `Outer`.

        Returns:
            The values of `manifest`, `outer`, `home`, `invitation` and `listen`.
        """
        outer = {"listen": ["/ip4/127.0.0.1/tcp/0"], "patience": LOCAL_SWARM_REPRESENTATIVE_TIMEOUT, **outer}
        outer_options = Outer(self.outer.manifest, self.outer.invitation(swarm), **outer)
        return {"manifest": self.inner[swarm].manifest, "outer": outer_options, **self.inner[swarm].options(member)}


@contextlib.contextmanager
def local_swarms(
    weights: Learner | Mapping[str, Any] | str | Path,
    swarms: Mapping[str, Sequence[str]],
    *,
    rounds: int = 3,
    inner_rounds: int = 1,
    sync_interval: int = 1,
    metric: str | Metric | None = None,
    folder: str | Path | None = None,
    rpc: str | None = None,
    inner: Mapping[str, Any] | None = None,
    outer: Mapping[str, Any] | None = None,
) -> Iterator[LocalSwarms]:
    """Create several inner (lower-level) swarms, and an outer swarm that has them as its members, on this machine, for
    the duration of a `with` block.

    Args:
        weights: The founder's learner, the initial weights, or the path of their file, as in `local_swarm`.
        swarms: The member names of each inner swarm, by swarm name.
        rounds: The number of outer merges after which all swarms stop.
        inner_rounds: The number of inner merges per outer merge.
        sync_interval: The number of batches that each member trains between inner merges.
        metric: The metric that members report for each merged model, as in `local_swarm`.
        folder: The directory for all files. By default, a temporary directory that is removed at the end.
        rpc: The URL of a test chain to use. By default, an embedded chain is started.
        inner: Additional `Manifest` fields for the inner swarms, such as `rule`.
        outer: Additional `Manifest` fields for the outer swarm.

    Yields:
        The founded swarms.

    Raises:
        ConfigError: If `swarms` is not a mapping, is empty, or contains a swarm without members.

    Example:
        ```python
        with local_swarms(weights, {"north": ["ann", "bob"], "south": ["cy", "di"]}) as swarms:
            options = swarms.options("north", "ann")
        ```
    """
    if not isinstance(swarms, Mapping) or not swarms or not all(swarms.values()):
        raise ConfigError(
            f"Invalid value for `swarms`: {swarms!r:.60}.",
            'Pass a dict that maps each swarm name to its member names, for example: {"north": ["ann", "bob"], …}.',
        )
    with contextlib.ExitStack() as stack:
        # The long grace period lets an outer round wait for an inner swarm that loses a member or replaces its speaker.
        terms = {"name": "the outer swarm", "grace": 30, "sync_interval": inner_rounds * sync_interval, **(outer or {})}
        outer_swarm = stack.enter_context(
            local_swarm(weights, [*swarms], rounds=rounds, metric=metric, folder=folder, rpc=rpc, **terms)
        )
        inner_swarms = {}
        for name, members in swarms.items():
            terms = {"name": name, "rounds": rounds * inner_rounds, "sync_interval": sync_interval, **(inner or {})}
            directory = outer_swarm.folder / f"{name}.swarm"
            inner_swarms[name] = stack.enter_context(
                local_swarm(weights, members, metric=metric, folder=directory, rpc=outer_swarm.rpc, **terms)
            )
        nested = LocalSwarms(outer_swarm, inner_swarms)
        with simplify_user_facing_errors():
            trio.run(_invite_inner_swarms_to_outer_swarm, nested, inner_rounds)
        yield nested


async def _invite_inner_swarms_to_outer_swarm(swarms: LocalSwarms, rounds: int) -> None:
    """Create a delegate for each inner swarm (the contract that acts as its member account in the outer swarm), and
    replace the invitations that `local_swarm` wrote with invitations for the delegates.

    The first of the originally invited keys belongs to the outer swarm's founder, which runs no peer.
    """
    outer, founder = swarms.outer, swarms.outer.home(next(iter(swarms.inner)))
    manifest = load_manifest(outer.manifest)
    for name, inner in swarms.inner.items():
        delegate = await create_delegate(inner.manifest, outer.manifest, founder, rounds)
        invitation = await invite(manifest, key_of(founder), delegate, max_weight=2**32 - 1, days=365.0)
        invitation.save(outer.invitation(name))
