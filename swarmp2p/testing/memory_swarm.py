"""Complete peers in one process and one trio event loop, with an in-memory contract, network and content store.

All code above those layers is the production code, which includes the meaning of `create`'s arguments. Tests can drop
messages, partition the network or close a peer at any chosen moment, and a round takes milliseconds.
"""

import shutil
import tempfile
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import AsyncExitStack, ExitStack, asynccontextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from types import EllipsisType
from typing import Any, Unpack, cast

import trio

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.file_names import INITIAL_MODEL_FILE
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import (
    INVITATIONS_AND_BALLOTS_FOLDER,
    JOURNAL_FILE,
    KEY_FILE,
    PERSONAL_WEIGHTS_FOLDER,
    RECORD_FOLDER,
    Home,
)
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.tracebacks import simplify_user_facing_errors, unwrapped
from swarmp2p.control.admin.founding import complete_draft_manifest, store_initial_model_and_terms_file
from swarmp2p.control.terms.draft import Draft
from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.errors import ConfigError, SwarmWaiting
from swarmp2p.core.messages import Invite
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.network.interface import Host, OpenHost
from swarmp2p.ml.privacy.trial import Trial
from swarmp2p.ml.rng import IsolatedRng
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.connections.transfers import TlsConnectionManager, open_tls_connection_manager
from swarmp2p.peer.events import Result, StepHook
from swarmp2p.peer.hosting.creating import prepare_initial_model
from swarmp2p.peer.hosting.hosted_member import MemberSetup
from swarmp2p.peer.hosting.keywords import CreateKeywords, DraftWithDefaults
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT
from swarmp2p.peer.learner import Learner, LearnerThread
from swarmp2p.peer.options import PeerOptions, require_known_keywords
from swarmp2p.peer.startup import OpenedPeerResources, open_content_store, open_on_layers
from swarmp2p.peer.state.hooks import PeerHooks
from swarmp2p.peer.swarm_peer import SwarmPeer
from swarmp2p.testing.fake_control_plane import MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS, MemoryChain
from swarmp2p.testing.memory_arguments import MemoryArguments
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_network import MemoryNetwork, open_memory_network
from swarmp2p.testing.running import describe_peers, run_blocking
from swarmp2p.testing.virtual_time import VirtualTime, swarm_time, time_limit

SHORT_TIMEOUT_PEER_SETTINGS = PeerSettings(
    leader_timeout=0.5, fetch_timeout=0.3, slack=0.2, stagger=0.05, announce_interval=0.2, linger=20.0
)
"""Local settings with very short timeouts, for peers that are microseconds apart."""
SECONDS_PER_YEAR = 365 * 86_400
PACED_CHAIN_LATENCY = 0.001
"""The virtual seconds before a transaction of a swarm with a pace is mined.

All members begin such a round at the same instant, and the clock moves only when none can do more. So no race decides
whether a member has the merged model when a test cuts it off, or whether its first update afterward is in time.
"""


@dataclass
class MemorySwarm:
    """A swarm for tests whose chain runs in memory and already has its contract. Create it with `open_memory_swarm`.

    Attributes:
        network: The network, on which a test can drop messages or create partitions.
        manifest: The swarm's manifest.
        keys: The members' keys by name.
        stores: The members' content stores by name. A store outlives its peer, as a disk does, and a test may replace
            it. A member without an entry keeps its content in its home directory.
        folder: The directory that holds the members' home directories.
        real_layers: Whether the members connect through libp2p and TLS instead of `network`.
        invitations: Invitations to use instead of the founders' default ones, by member name.
        max_weight: The largest aggregation weight that the founders' default invitations allow. With None, there is
            no limit.
        observers: The names of the members that are invited only to follow the swarm.
        options: The default options of `peer`, by member name.
        saves_models: Whether peers save their models for `load_weights`.
        seed: The seed of the first member's random numbers on virtual time. Each further member has the next one.
        keeps_models: Whether the homes outlast the swarm, so that private training spends the real budgets.
        chain: The in-memory chain. The contract model is `chain.model`.
    """

    network: MemoryNetwork
    manifest: Manifest
    keys: Mapping[str, Key]
    stores: dict[str, ContentStore]
    folder: Path
    real_layers: bool = False
    invitations: dict[str, Invitation] = field(default_factory=dict)
    max_weight: int | None = None
    observers: Collection[str] = ()
    options: dict[str, dict[str, Any]] = field(default_factory=dict)
    saves_models: bool = True
    seed: int = 0
    keeps_models: bool = True
    chain: MemoryChain = field(init=False)

    def __post_init__(self) -> None:
        self._virtual_time = VirtualTime.current()
        self._now = time.time if self._virtual_time is None else self._virtual_time.now
        self.chain = MemoryChain(self.manifest.config(), self._now)
        if self._virtual_time is not None and self.manifest.every:
            self.chain.latency = PACED_CHAIN_LATENCY
        self._rngs: dict[str, IsolatedRng] = {}
        self._trials: defaultdict[str, Trial] = defaultdict(Trial)

    def invitation(self, name: str) -> Invitation:
        """Return a member's invitation.

        Args:
            name: The member's name.

        Returns:
            The entry in `invitations`, or else a new invitation that the founders have signed.
        """
        if name in self.invitations:
            return self.invitations[name]
        config = self.chain.model.config
        until = int(self._now()) + SECONDS_PER_YEAR
        member = self.chain.model.member_of(self.keys[name].address)
        max_weight = self._max_weight_of(name)
        return self._sign_as_founders(new_invitation_payload(member, config.purpose, max_weight, until, until))

    def _max_weight_of(self, name: str) -> int:
        if name in self.observers:
            return 0
        return MAX_MEMBER_AGGREGATION_WEIGHT if self.max_weight is None else self.max_weight

    def _sign_as_founders(self, body: Invite) -> Invitation:
        invitation = Invitation(MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS, body)
        for key in self.keys.values():
            if key.address in self.chain.model.config.founders:
                invitation = invitation.signed(key, self.chain.domain)
        return invitation

    @asynccontextmanager
    async def peer(
        self,
        name: str,
        learner: Learner | None,
        *,
        weight: int | Callable[[], int] | None = None,
        on_step: StepHook | None = None,
        **options: Any,
    ) -> AsyncIterator[SwarmPeer]:
        """Run a member's peer for the duration of the block. Opening the same name again resumes that member.

        Args:
            name: The member's name.
            learner: The member's learner, or None for a peer that does not train.
            weight: The weight of the member's updates, or a function that returns it. The default is `learner.weight`.
            on_step: A callback that is called just before each protocol step of a round, for example to inject a fault.
            **options: Additional options of `SwarmPeer.open`.

        Yields:
            The running peer.
        """
        options = {"content": self.stores.get(name), **self.options.get(name, {}), **options}
        if weight is not None:
            options["weight"] = weight
        if on_step is not None:
            options["on_step"] = on_step
        options.setdefault("invitation", self.invitation(name))
        virtual = self._virtual_time
        hooks = PeerHooks(member_names=lambda: {key.address: each for each, key in self.keys.items()})
        trial = nullcontext() if self.keeps_models else self._trials[name].activate()
        with unwrapped(), trial, Home.open(self.folder / name) as home:
            control = self.chain.control(home.key.address)
            async with (
                self._open_network(home.key.secret, options.get("network")) as (host, tls),
                open_on_layers(
                    OpenedPeerResources(self.manifest, self.chain.model.config, home, control, host, tls),
                    PeerOptions(learner=learner, **options),
                    None if virtual is None else virtual.now,
                    hooks,
                ) as context,
            ):
                self._isolate_random_numbers(name, context.site.learner)
                async with SwarmPeer.running(context) as peer, self._save_models(peer):
                    with nullcontext() if virtual is None else virtual.waiting_for(context.site.learner):
                        yield peer

    def _isolate_random_numbers(self, name: str, learner: LearnerThread) -> None:
        virtual = self._virtual_time
        notices_blocked_learners = virtual is not None and virtual.follows_real_time
        if virtual is not None and notices_blocked_learners and not learner.capabilities.is_subprocess:
            rng = self._rngs.setdefault(name, IsolatedRng(self.seed + [*self.keys].index(name)))
            learner.take_turn = partial(virtual.turns.take, rng)

    @asynccontextmanager
    async def _save_models(self, peer: SwarmPeer) -> AsyncIterator[None]:
        if not self.saves_models:
            yield
            return
        async with trio.open_nursery() as nursery:
            nursery.start_soon(peer._models.keep_saving)
            yield
            nursery.cancel_scope.cancel()

    @asynccontextmanager
    async def _open_network(
        self, secret: bytes, custom: OpenHost | None
    ) -> AsyncIterator[tuple[Host, TlsConnectionManager | None]]:
        if custom is not None:
            async with custom(secret) as own:
                yield own, None
        elif self.real_layers:
            async with open_host(secret) as host, open_tls_connection_manager(host, secret) as tls:
                yield host, tls
        else:
            async with self.network.open_host(secret) as in_memory:
                yield in_memory, None

    def cut_off(self, *names: str) -> None:
        """Partition the network between the named members and all the others.

        Args:
            *names: The members on one side of the partition.
        """
        isolated = {self.keys[name].address for name in names}
        self.network.partition(isolated, {key.address for key in self.keys.values()} - isolated)


@asynccontextmanager
async def open_memory_swarm(
    weights: Learner | Mapping[str, Any] | None,
    members: Sequence[str],
    *,
    rounds: int | EllipsisType | None = ...,
    folder: str | Path | None = None,
    observers: Sequence[str] = (),
    seed: int = 0,
    settings: PeerSettings | None = None,
    real_layers: bool = False,
    founders: int = 1,
    **overrides: Any,
) -> AsyncIterator[MemorySwarm]:
    """Create an in-memory swarm for the duration of an `async with` block. This requires trio.

    The swarm has the settings that `SwarmPeer.create` would give it. Start its members with `MemorySwarm.peer`.

    If the event loop has a jumping `trio.testing.MockClock`, such as pytest-trio's `autojump_clock`, time is virtual:
    pauses are skipped, and computing takes no time. With `real_layers`, `content` or `ipfs`, time is always real.

    Args:
        weights: The founder's learner, whose weights become the initial model, or only those weights. With None, pass
            `initial_model`.
        members: The names of the members for which the first round waits. The first is a founder.
        rounds: The number of merged rounds after which the swarm stops, or None for no limit. The default is that of
            `create`.
        folder: The directory for the members' homes, which have the members' names. It may contain those of an earlier
            swarm with the same seed. By default, a temporary directory. Only a swarm with a `folder` spends real privacy
            budgets.
        observers: The names of the members that only follow the swarm, and for which no round waits. They may include
            the founder.
        seed: The seed for the members' keys and for message loss. On virtual time, member n also draws the random
            numbers of a process that starts with `torch.manual_seed(seed + n)`, and likewise for NumPy and `random`.
        settings: The local settings of all members.
        real_layers: Whether members connect through libp2p and TLS and keep content in their data directories, as they
            would on separate machines. Only the chain is then simulated.
        founders: The number of members, from the start of `members`, that are founders (they sign the swarm's
            configuration and first invitations).
        **overrides: The arguments of `SwarmPeer.create`, such as `metric` and `codec`, with the same
            defaults. As there, a peer's options such as `weight` apply to the founder. Nothing connects to `rpc`, and
            `home`, `manifest`, `experiment`, `listen`, `announce`, `mdns`, `relay`, `validators`, `on_message`,
            `start_from`, `recover`, `cofounders` and `on_ticket` have no effect, as a warning says. Other fields of
            `Manifest` are accepted too, and are not validated.

    Yields:
        The founded swarm.

    Raises:
        ConfigError: If an argument is invalid, or the draft has rewards.

    Example:
        ```python
        async with open_memory_swarm(ann_learner, ["ann", "bob"], rounds=2, metric="loss") as swarm:
            heads = await run_all(swarm, {"ann": ann_learner, "bob": bob_learner})
        ```
    """
    require_trio("open_memory_swarm", "run_memory_swarm")
    if isinstance(members, int) or not members:
        raise ConfigError(
            f"Invalid value for `members`: {members!r:.60}.", 'Pass their names, such as ["north", "south"].'
        )
    if rounds is not ...:
        overrides["rounds"] = rounds
    keys = {name: Key.from_seed(f"memory swarm {seed} {name}") for name in (*members, *observers)}
    arguments = MemoryArguments({"settings": settings, **overrides})
    options = arguments.founder_options
    founder = members[0]
    has_own_store = any(options.get(each) is not None for each in ("content", "ipfs"))
    with unwrapped(), swarm_time(has_real_io=real_layers or has_own_store), ExitStack() as stack:
        if hasattr(weights, "get_weights"):
            await arguments.take_metric_from(cast(Learner, weights))
        stated, draft = arguments.build(
            [keys[name].address for name in members[:founders]], len(keys.keys() - {*observers}), weights
        )
        keeps_models = folder is not None
        if folder is None:
            folder = stack.enter_context(tempfile.TemporaryDirectory(prefix="swarmp2p-"))
        folder = expand_user(folder).absolute()
        stores: dict[str, ContentStore] = {}
        for name, key in keys.items():
            if (folder / name / KEY_FILE).exists():
                _forget_earlier_swarm(folder / name, key)
            else:
                save_key(key, folder / name / KEY_FILE)
            if not (real_layers or (name == founder and has_own_store)):
                stores[name] = MemoryStore()
        stack.callback(_close_stores, stores)
        with Home.open(folder / founder) as home:
            model = await _write_first_model(home, weights, stated, draft, options)
            manifest = complete_draft_manifest(draft, model)
            async with open_content_store(stores.get(founder, options.get("content")), home) as store:
                await trio.to_thread.run_sync(
                    store_initial_model_and_terms_file, home, draft, manifest.digest, model, store
                )
        manifest = manifest.with_contract(MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS)
        own = {name: value for name, value in options.items() if value is not None and name != "settings"}
        async with open_memory_network(seed) as network:
            yield MemorySwarm(
                network,
                manifest,
                keys,
                stores,
                folder,
                real_layers,
                observers=observers,
                options={founder: own},
                seed=seed,
                keeps_models=keeps_models,
            )


def _forget_earlier_swarm(path: Path, key: Key) -> None:
    """Remove what an earlier in-memory swarm has left of its rounds and votes in a home that has the test's key.

    All these swarms have the same contract address. After the same updates, the members would finalize a round with their
    old attestations, and never compute its model. An old ballot would stop the new swarm.
    """
    with Home.open(path) as home:
        if home.key.address != key.address:
            return
    for folder in (INVITATIONS_AND_BALLOTS_FOLDER, PERSONAL_WEIGHTS_FOLDER):
        shutil.rmtree(path / folder, ignore_errors=True)
    for file in (*path.glob(f"{JOURNAL_FILE}*"), *(path / RECORD_FOLDER).glob("*.roles.json")):
        file.unlink()


def _close_stores(stores: Mapping[str, ContentStore]) -> None:
    for store in stores.values():
        store.close()


async def _write_first_model(
    home: Home,
    weights: Learner | Mapping[str, Any] | None,
    stated: Draft,
    draft: Manifest,
    options: Mapping[str, Any],
) -> Path:
    if weights is None or hasattr(weights, "get_weights"):
        setup = MemberSetup.of(PeerOptions(learner=cast(Learner | None, weights), home=home.path, **options), None)
        await prepare_initial_model(home, setup, draft, stated.initial_model)
        return home.path / INITIAL_MODEL_FILE
    if stated.initial_model is not None:
        return stated.initial_model
    model = home.path.parent / "genesis.safetensors"
    write_initial_model(weights, model)
    return model


async def run_all(
    swarm: MemorySwarm, learners: Mapping[str, Learner | None], names: Collection[str] = ()
) -> dict[str, str]:
    """Run members of an in-memory swarm concurrently until the swarm stops.

    Args:
        swarm: The swarm.
        learners: The learner of each member, by name.
        names: The members to run. By default, all members in `learners`.

    Returns:
        The CID of each member's final model, by name.
    """
    heads: dict[str, str] = {}

    async def run(name: str) -> None:
        async with swarm.peer(name, learners[name]) as peer:
            async for _ in peer.rounds():
                pass
            heads[name] = str(peer.head)

    async with trio.open_nursery() as nursery:
        for name in names or learners:
            nursery.start_soon(run, name)
    return heads


def run_memory_swarm(
    learners: Mapping[str, Learner | None],
    *,
    folder: str | Path | None = None,
    timeout: float = 120.0,
    **options: Unpack[CreateKeywords],
) -> Result:
    """Train learners in an in-memory swarm until it stops. This call blocks, and needs no event loop, chain or port.

    The learners end with the model that they would get from `SwarmPeer.create` and `SwarmPeer.join`. Time is
    virtual, so a slow or busy machine gives the same result. Each learner has its own state of the global random
    number generators, which starts from its position in `learners` as the seed.

    Args:
        learners: The learner of each member by name, or None for a member that only follows. The first is the founder.
        folder: A directory in which to keep the members' homes, for `load_weights(folder / name)`. Only then does the
            swarm spend real privacy budgets.
        timeout: The seconds after which a swarm that has not stopped fails the test. Skipped pauses and CPU time
            count, but waiting for a CPU does not.
        **options: The arguments of `SwarmPeer.create`, with the same defaults. `members` defaults to the number of
            learners. `open_memory_swarm` lists those that have no effect in memory.

    Returns:
        The founder's result.

    Raises:
        ConfigError: If `create` or `join` would refuse an argument or a learner, or `members` exceeds the learners.
        LearnerFailed: If a learner raises an exception.
        SchemaMismatch: If a learner's tensors do not match the founder's.
        SwarmWaiting: If the swarm has not stopped within `timeout`.

    Example:
        ```python
        result = run_memory_swarm({"north": north, "south": south}, rounds=3, metric="loss")
        assert result.reason == "max_rounds"
        ```
    """
    require_known_keywords("run_memory_swarm", options, CreateKeywords)
    hint = 'Pass them by name, as in {"north": learner, "south": other}.'
    if not isinstance(learners, Mapping):
        raise ConfigError(f"`learners` must be a dict, not {type(learners).__name__}.", hint)
    observers = [name for name, learner in learners.items() if learner is None]
    trainers = len(learners) - len(observers)
    if not trainers:
        raise ConfigError("`learners` has no learner.", hint)
    stated = SwarmDraft({**options, "draft": DraftWithDefaults.of(options.get("draft"), members=trainers)})
    awaited = stated.build(bytes(20)).initial_members
    if "members" in options and awaited > trainers:
        raise ConfigError(
            f"`members` is {awaited}, so the first round would wait forever for more than {trainers} learners.",
            "Pass a learner for each member, or omit `members`.",
        )
    founder, *others = learners
    for name in others:
        PeerOptions(learner=learners[name])  # This refuses what `join` refuses.
    arguments: dict[str, Any] = {**options}
    if "members" in arguments:
        arguments["initial_members"] = arguments.pop("members")
    peers: dict[str, SwarmPeer] = {}
    events = {}

    async def run() -> Result:
        async with (
            open_memory_swarm(learners[founder], [*learners], folder=folder, observers=observers, **arguments) as swarm,
            AsyncExitStack() as stack,
        ):
            for name, learner in learners.items():
                peers[name] = await stack.enter_async_context(swarm.peer(name, learner))
                events[name] = peers[name].events()
            with time_limit(trio.current_time() + timeout):
                results = [await peer.run() for peer in peers.values()]
                return results[0]
            raise SwarmWaiting(
                f"The in-memory swarm has not stopped after {timeout:g} s. {describe_peers(peers, events)}",
                "Pass fewer `rounds`, or a larger `timeout`.",
            )

    with simplify_user_facing_errors():
        return run_blocking(run)
