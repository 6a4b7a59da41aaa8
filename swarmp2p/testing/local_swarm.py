"""A real swarm on this machine for trying out learners, with a chain, a contract and invited members."""

import contextlib
import os
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from types import EllipsisType
from typing import Any

import trio

from swarmp2p.common.home import KEY_FILE, Home
from swarmp2p.common.identity import Key, load_key, save_key
from swarmp2p.common.platform_support import usable_cpu_count
from swarmp2p.common.tracebacks import simplify_user_facing_errors
from swarmp2p.control.admin.founding import deploy_swarm, invite
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.embedded.process import chain_process
from swarmp2p.control.terms.draft import APP_DEFAULTS, Draft, warn_of_unused
from swarmp2p.control.terms.manifest import (
    Manifest,
    Metric,
    colluders_by_default,
    default_min_updates_to_merge,
)
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID
from swarmp2p.ml.privacy.trial import Trial
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.method_choice import save_founders_model
from swarmp2p.peer.metric_choice import list_metric_names, preview_evaluation, with_metric_from
from swarmp2p.testing.memory_arguments import MemoryArguments

LOCAL_SETTINGS = PeerSettings(
    leader_timeout=2.0, fetch_timeout=1.0, slack=0.5, stagger=0.2, announce_interval=0.5, linger=10.0
)
"""Local settings with short timeouts, for peers that run on one machine.

`linger` must cover the slowest member's last validation, which can change the best model.
"""
DEFAULT_ROUNDS = 3
_REPLACED_KEYS = (
    "chain.*", "initial_model", "members.founders", "members.invite_signatures", "timing.*", "rewards.*", "local.*",
)  # fmt: skip
"""The settings of a draft that do not suit a trial on one machine."""
_TRIAL_KEYS = ("name", "purpose", "members", "members.founders", "sync_interval", "timing.*")
"""The settings that default to their values in `local_draft`."""


@dataclass(frozen=True, slots=True)
class LocalSwarm:
    """A swarm created by `local_swarm`, whose members are invited but have not joined yet.

    Args:
        folder: The directory that holds the members' home directories and invitations.
        manifest: The path of the swarm's `swarm.toml`.
        rpc: The URL of the chain's RPC endpoint.
    """

    folder: Path
    manifest: Path
    rpc: str

    def home(self, name: str) -> Path:
        """Return the path of a member's home directory, which contains its key.

        Args:
            name: The member's name.
        """
        return self.folder / name

    def invitation(self, name: str) -> Path:
        """Return the path of a member's invitation file.

        Args:
            name: The member's name.
        """
        return self.folder / f"{name}.invitation.json"

    def options(self, name: str) -> dict[str, Any]:
        """Return a member's keyword arguments for `SwarmPeer.open`, apart from the learner and the weight.

        Args:
            name: The member's name.

        Returns:
            The values of `home`, `invitation` and `listen`.
        """
        return {"home": self.home(name), "invitation": self.invitation(name), "listen": ["/ip4/127.0.0.1/tcp/0"]}


@contextlib.contextmanager
def _share_cpu_cores(members: int) -> Iterator[None]:
    """Limit processes started inside the block to an equal share of the cores, unless `OMP_NUM_THREADS` is already set.

    By default, PyTorch and NumPy use all cores in every process, which makes training many times slower.
    """
    if "OMP_NUM_THREADS" in os.environ:
        yield
        return
    os.environ["OMP_NUM_THREADS"] = str(max(1, usable_cpu_count() // members))
    try:
        yield
    finally:
        os.environ.pop("OMP_NUM_THREADS", None)


@contextlib.contextmanager
def local_swarm(
    weights: Learner | Mapping[str, Any] | str | Path,
    members: Sequence[str],
    *,
    rounds: int | EllipsisType | None = ...,
    sync_interval: int | None = None,
    metric: str | Metric | None = None,
    folder: str | Path | None = None,
    rpc: str | None = None,
    draft: str | Path | Mapping[str, Any] | None = None,
    observers: Sequence[str] = (),
    **settings: Any,
) -> Iterator[LocalSwarm]:
    """Create (found) a swarm on this machine and invite its members, for the duration of a `with` block.

    An embedded chain is stopped when the block exits. Member processes that are started inside the block share the
    machine's cores through `OMP_NUM_THREADS`. Without `folder`, members in this process spend no real privacy budget.

    Args:
        weights: The founder's learner, which supplies the initial model and the training method. Otherwise, the initial
            weights, or the path of their file.
        members: The members' names, which are also the names of their home directories in `folder`. The first member is
            the founder.
        rounds: The number of merged rounds after which the swarm stops. Defaults to 3, unless `draft` is a file.
        sync_interval: The number of batches that each member trains between merges. Defaults to 1.
        metric: The metric that members report for each merged model. Lower is better if its name denotes a loss or an
            error. By default, it follows from the founder's learner, as in `SwarmPeer.create`.
        folder: The directory for all files. By default, a temporary directory that is removed at the end.
        rpc: The URL of a test chain to use. By default, an embedded chain is started.
        draft: A draft to try out, as a path or a dict. The other arguments take precedence over it. Its founders, chain,
            initial model, timing, rewards and local settings do not apply, and a warning names them.
        observers: The names of additional members that only follow the swarm.
        **settings: The keywords of `SwarmPeer.create` that describe a swarm, such as `codec`, or fields of `Manifest`.

    Yields:
        The founded swarm.

    Raises:
        ConfigError: If `weights` is a path that does not exist.

    Example:
        ```python
        with local_swarm(learner, ["ann", "bob"], rounds=3) as swarm:
            print(swarm.manifest, swarm.options("ann"))
        ```
    """
    with contextlib.ExitStack() as stack:
        directory = Path(folder or stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmp2p-")))
        directory.mkdir(parents=True, exist_ok=True)
        model = directory / "genesis.safetensors"
        with simplify_user_facing_errors():
            _write_first_model(weights, model)
        url = rpc or stack.enter_context(chain_process(directory / "chain"))
        for name in (*members, *observers):
            if not (directory / name / KEY_FILE).exists():
                save_key(Key.generate(), directory / name / KEY_FILE)
        founder = load_key(directory / members[0] / KEY_FILE)
        given = {"sync_interval": sync_interval, "metric": metric, "draft": draft}
        settings |= {name: value for name, value in given.items() if value is not None}
        if rounds is not ...:
            settings["rounds"] = rounds
        learner = weights if isinstance(weights, Learner) else None
        with simplify_user_facing_errors():
            terms = local_terms(founder.address, len(members), url, settings, learner)
        swarm = trio.run(create_local_swarm, directory, terms, model, members, observers)
        if folder is None:
            contract = f"0x{load_manifest(swarm.manifest).contract.hex()}"
            stack.enter_context(Trial().activate_for_swarm(contract))
        stack.enter_context(_share_cpu_cores(len(members)))
        yield swarm


def _write_first_model(weights: Learner | Mapping[str, Any] | str | Path, model: Path) -> None:
    if isinstance(weights, Learner):
        save_founders_model(weights, model)
        return
    if isinstance(weights, str | Path) and not Path(weights).exists():
        raise ConfigError(f"The initial model file {weights} does not exist.", "Create it with save_initial_model().")
    write_initial_model(Path(weights) if isinstance(weights, str) else weights, model)


def local_draft(
    founders: tuple[Address, ...], members: int, rounds: int, rpc: tuple[str, ...], **settings: Any
) -> Manifest:
    """Return a draft manifest (the configuration of a swarm that is yet to be created) with timeouts that suit a swarm
    on one machine.

    Args:
        founders: The founders' addresses.
        members: The number of initial members.
        rounds: The number of merged rounds after which the swarm stops.
        rpc: The URLs of the chain's RPC endpoints.
        **settings: `Manifest` fields that override the defaults.

    Returns:
        The manifest of a swarm that is not founded yet.
    """
    f = settings.pop("f", colluders_by_default(members))
    fields: dict[str, Any] = {
        "name": "a swarm on one machine",
        "purpose": "trying out",
        "k_invite": 1,
        "min_updates": default_min_updates_to_merge(members, f, settings.get("rule", DEFAULT_RULE_ID)),
        "fraction": 0.5,
        "k_max": 16,
        "max_missed": 3,
        "patience": 0,
        "sync_interval": 1,
        "interval_seconds": 1.0,
        "collect_timeout": 60,
        "grace": 2,
        "merge_timeout": 60,
        "metric": Metric("accuracy", True, None, 0.0),
        "max_abs": 1e30,
        "rule": DEFAULT_RULE_ID,
        "settings": LOCAL_SETTINGS,
    }
    return Manifest(
        founders=founders, initial_members=members, f=f, max_rounds=rounds, rpc=rpc, **{**fields, **settings}
    )


def local_terms(
    founder: Address, members: int, url: str, given: Mapping[str, Any], learner: Learner | None = None
) -> Manifest:
    """Return the draft manifest that the keyword arguments of `local_swarm` describe."""
    arguments = MemoryArguments(given, "local_swarm")
    local = local_draft((founder,), members, DEFAULT_ROUNDS, (url,))
    draft = Draft.read(arguments.for_draft.get("draft"))
    options = [name for name in arguments.founder_options if name not in ("settings", "sync_interval")]
    options += [*arguments.ignored, *arguments.for_draft.keys() & {"initial_model"}]
    if draft.value("timing.interval", local.interval_seconds) != local.interval_seconds:
        options.append("timing.interval")
    warn_of_unused(
        [*draft.labels(*_REPLACED_KEYS), *(f"`{name}`" for name in options)],
        "`local_swarm` sets up its own trial on one machine, and starts no peers",
    )
    draft = draft.without(*_REPLACED_KEYS).with_arguments(arguments.for_draft).scaled_down_to(members)
    draft = draft.with_defaults(APP_DEFAULTS).with_stored(local, *_TRIAL_KEYS)
    if draft.file is None:  # A file describes a whole swarm, which runs as long as it would with `swarmp2p found`.
        draft = draft.with_stored(local, "rounds")
    if learner is not None and draft.value("metric") is None and "metric" not in arguments.fields:
        draft = with_metric_from(draft, list_metric_names(preview_evaluation(learner)))
    return replace(draft.build(), rpc=local.rpc, settings=given.get("settings") or local.settings, **arguments.fields)


async def create_local_swarm(
    directory: Path, draft: Manifest, model: Path, members: Sequence[str], observers: Sequence[str] = ()
) -> LocalSwarm:
    """Create a swarm on a running chain from the configuration `draft`, and invite its members and observers (members
    that do not train).

    Their home directories and keys must already exist in `directory`. The first member is the founder.
    """
    with Home.open(directory / members[0]) as home:
        manifest = (await deploy_swarm(draft, home, model)).manifest
    swarm = LocalSwarm(directory, directory / "swarm.toml", draft.rpc[0])
    swarm.manifest.write_text(render(manifest), encoding="utf-8")
    founder = load_key(swarm.home(members[0]) / KEY_FILE)
    async with RpcClient(manifest.rpc) as rpc:
        for name in (*members, *observers):
            address, max_weight = load_key(swarm.home(name) / KEY_FILE).address, 2**32 - 1 if name in members else 0
            await fund(rpc, address)
            invitation = await invite(manifest, founder, address, max_weight=max_weight, days=365.0)
            invitation.save(swarm.invitation(name))
    return swarm
