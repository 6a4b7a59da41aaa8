"""Complete peers in one process and one trio event loop, with an in-memory contract, network and content store.

All code above those layers is the production code. Tests can drop messages, partition the network or close a peer at
any chosen moment, and a round takes milliseconds.
"""

import time
from collections.abc import AsyncIterator, Callable, Collection, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.deprecation import warn_deprecated
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import KEY_FILE, Home
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.admin.founding import complete_draft_manifest, store_initial_model_and_terms_file
from swarmp2p.control.terms.invitation import Invitation, new_invitation_payload
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.aliases import accepts_old_names
from swarmp2p.core.config import PeerSettings
from swarmp2p.core.messages import Invite
from swarmp2p.dataplane.content.interface import ContentStore
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.network.interface import Host
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.events import StepHook
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.startup import open_on
from swarmp2p.peer.swarm_peer import SwarmPeer
from swarmp2p.peer.transfers import TlsConnectionManager, open_tls_connection_manager
from swarmp2p.testing.fake_control_plane import MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS, MemoryChain
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS, local_draft
from swarmp2p.testing.memory_content import MemoryStore
from swarmp2p.testing.memory_network import MemoryNetwork, open_memory_network

SHORT_TIMEOUT_PEER_SETTINGS = PeerSettings(
    leader_timeout=0.5, fetch_timeout=0.3, slack=0.2, stagger=0.05, announce_interval=0.2, linger=20.0
)
"""Local settings with very short timeouts, for peers that are microseconds apart."""
SECONDS_PER_YEAR = 365 * 86_400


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
        max_weight: The largest aggregation weight that the founders' default invitations allow.
        chain: The in-memory chain. The contract model is `chain.model`.
    """

    network: MemoryNetwork
    manifest: Manifest
    keys: Mapping[str, Key]
    stores: dict[str, ContentStore]
    folder: Path
    real_layers: bool = False
    invitations: dict[str, Invitation] = field(default_factory=dict)
    max_weight: int = 2**32 - 1
    chain: MemoryChain = field(init=False)

    def __post_init__(self) -> None:
        self.chain = MemoryChain(self.manifest.config(), time.time)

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
        until = int(time.time()) + SECONDS_PER_YEAR
        member = self.chain.model.member_of(self.keys[name].address)
        return self._sign_as_founders(new_invitation_payload(member, config.purpose, self.max_weight, until, until))

    def _sign_as_founders(self, body: Invite) -> Invitation:
        invitation = Invitation(MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS, body)
        for key in self.keys.values():
            if key.address in self.chain.model.config.founders:
                invitation = invitation.signed(key, self.chain.domain)
        return invitation

    async def renew(self, body: Invite) -> None:
        """Enroll an account again with an invitation that the founders sign. This method is deprecated.

        Args:
            body: The content of the invitation.
        """
        warn_deprecated("MemorySwarm.renew", "Call `enrol` on `swarm.chain.control(address)`.")
        control = self.chain.control(body.invitee)
        await control.enrol(body, self._sign_as_founders(body).signatures, (await control.addresses())[body.invitee])

    @asynccontextmanager
    async def peer(
        self,
        name: str,
        learner: Learner | None,
        *,
        weight: int | Callable[[], int] = 10,
        on_step: StepHook | None = None,
        **options: Any,
    ) -> AsyncIterator[SwarmPeer]:
        """Run a member's peer for the duration of the block. Opening the same name again resumes that member.

        Args:
            name: The member's name.
            learner: The member's learner, or None for a peer that does not train.
            weight: The weight of the member's updates, or a function that returns it.
            on_step: A callback that is called just before each protocol step of a round, for example to inject a fault.
            **options: Additional options of `SwarmPeer.open`.

        Yields:
            The running peer.
        """
        options = {"invitation": self.invitation(name), "content": self.stores.get(name), **options}
        options |= {"weight": weight, "on_step": on_step}
        with Home.open(self.folder / name) as home:
            control = self.chain.control(home.key.address)
            async with (
                self._open_network(home.key.secret) as (host, tls),
                open_on(
                    self.manifest, self.chain.model.config, home, control, host, tls=tls, learner=learner, **options
                ) as context,
                SwarmPeer.running(context) as peer,
            ):
                yield peer

    @asynccontextmanager
    async def _open_network(self, secret: bytes) -> AsyncIterator[tuple[Host, TlsConnectionManager | None]]:
        if self.real_layers:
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


@accepts_old_names("knobs")
@asynccontextmanager
async def open_memory_swarm(
    weights: Mapping[str, Any],
    members: Sequence[str],
    *,
    rounds: int,
    folder: str | Path,
    seed: int = 0,
    settings: PeerSettings | None = None,
    real_layers: bool = False,
    founders: int = 1,
    **overrides: Any,
) -> AsyncIterator[MemorySwarm]:
    """Create an in-memory swarm for the duration of an `async with` block.

    Args:
        weights: The initial model, as returned by a learner's `get_weights`.
        members: The members' names. The first is a founder and holds the initial model.
        rounds: The number of merged rounds after which the swarm stops.
        folder: The directory for the members' data directories and scratch files. It may contain those of an earlier
            swarm with the same seed.
        seed: The seed for the members' keys and for message loss.
        settings: The local settings of all members. By default, settings that suit the network.
        real_layers: Whether members connect through libp2p and TLS and keep content in their data directories, as they
            would on separate machines. Only the chain is then simulated.
        founders: The number of members, from the start of `members`, that are founders (they sign the swarm's
            configuration and first invitations).
        **overrides: Additional `Manifest` fields.

    Yields:
        The founded swarm.

    Example:
        ```python
        async with open_memory_swarm(weights, ["ann", "bob"], rounds=2, folder=tmp_path) as swarm:
            heads = await run_all(swarm, {"ann": ann_learner, "bob": bob_learner})
        ```
    """
    require_trio("open_memory_swarm")
    folder = expand_user(folder)
    keys = {name: Key.from_seed(f"memory swarm {seed} {name}") for name in members}
    for name, key in keys.items():
        if not (folder / name / KEY_FILE).exists():
            save_key(key, folder / name / KEY_FILE)
    model = folder / "genesis.safetensors"
    write_initial_model(weights, model)
    draft = local_draft(
        tuple(keys[name].address for name in members[:founders]), len(members), rounds, ("memory:",), **overrides
    )
    stores: dict[str, ContentStore] = {} if real_layers else {name: MemoryStore() for name in members}
    manifest = complete_draft_manifest(draft, model)
    with Home.open(folder / members[0]) as founder:
        store_initial_model_and_terms_file(founder, draft, manifest.digest, model, stores.get(members[0]))
    settings = settings or (LOCAL_SETTINGS if real_layers else SHORT_TIMEOUT_PEER_SETTINGS)
    manifest = replace(manifest.with_contract(MEMORY_CHAIN_ID, MEMORY_CONTRACT_ADDRESS), settings=settings)
    async with open_memory_network(seed) as network:
        try:
            yield MemorySwarm(network, manifest, keys, stores, folder, real_layers=real_layers)
        finally:
            for store in stores.values():
                store.close()


async def run_all(swarm: MemorySwarm, learners: Mapping[str, Learner], names: Collection[str] = ()) -> dict[str, str]:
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
