"""A swarm's immutable configuration (docs/reference/protocol.md, section 2), and each peer's local settings."""

from dataclasses import dataclass, field, replace
from typing import Any

from swarmp2p.core.types import CHUNK_SIZE, Address, Digest

UNLIMITED_ROUNDS = 2**32 - 1
"""The round limit of a swarm that trains until its members stop it. It is the largest one that the contract stores."""
LATEST_CONTRACT_VERSION = 3
"""The contract version with which new swarms are founded (docs/reference/protocol.md, section 12)."""

MAX_FULLY_CONNECTED_MEMBERS = 7
"""The largest swarm in which each member stays connected to every other. A larger one is sparse."""
MAX_PEERS_FOR_FULL_MESH = 16
"""The number of other members above which a swarm is large: it sends fewer notices, and waits longer before it repeats work.

The deployed grace period and the vote on a model depend on it, so all releases must use the same number.
"""


def large_swarm_extra_peer_delay_factor(other_members: int) -> float:
    """Return the factor by which a member of a large swarm waits longer before it contacts an additional peer.

    The factor is 1 for up to `MAX_PEERS_FOR_FULL_MESH` other members, and grows linearly above that. When compute is scarce,
    duplicated work makes the shortage worse.
    """
    return max(1.0, other_members / MAX_PEERS_FOR_FULL_MESH)


@dataclass(frozen=True, slots=True)
class Config:
    """The immutable parameters with which the swarm's contract was deployed (docs/reference/protocol.md, section 2).

    The fields mirror `ISwarm.Config`. Times are in seconds and sizes in bytes.
    """

    genesis: Digest
    size: int
    schema: Digest
    """The SHA-256 of the genesis file's safetensors header, including its 8-byte length prefix."""
    update_size: int
    update_schema: Digest
    rule: Digest
    """The SHA-256 of the merge rule's ID, which includes the rule's parameters and kernel version."""
    purpose: Digest
    manifest: Digest
    initial_members: int
    f: int
    """The number of colluding members that the swarm tolerates."""
    k_max: int
    """The maximum number of slices in a round."""
    min_updates: int
    frac_bps: int
    """The share of the awaited members whose updates a round needs, in basis points."""
    collect_timeout: int
    """Seconds after which a round that has `min_updates` updates may lower its threshold to the number received."""
    grace: int
    """Seconds for which a round that has enough updates still waits for the remaining members."""
    merge_timeout: int
    max_missed: int
    """The number of consecutive missed rounds after which a member can be marked as IDLE."""
    max_rounds: int
    patience: int
    """The number of merged rounds without improvement after which the swarm stops, or 0 to disable early stopping."""
    abandon_after: int
    """Seconds without a merge after which anyone may stop the swarm."""
    k_invite: int
    """The number of founders' signatures that an invitation needs."""
    treasury: Address
    """The address of the contract that holds stakes and rewards, or the zero address if there is none."""
    founders: tuple[Address, ...]
    min_stake: int = 0
    """The minimum stake of every member, regardless of the amount in its invitation."""
    mask_group: int = 0
    """The group size for secure aggregation.

    With 0, updates are not masked. With 1, all members that joined a round form one group. A larger value is the
    minimum size of each group.
    """
    contracts: int = LATEST_CONTRACT_VERSION
    """The version of the smart contracts that the swarm runs on."""

    @property
    def q(self) -> int:
        """The quorum: how many members must aggregate each slice of the model, one more than the `f` tolerated
        colluders.
        """
        return self.f + 1

    @property
    def min_decision_signatures(self) -> int:
        """The minimum number of signatures that a vote of the members needs to pass, however few voters are left."""
        return self.q if self.contracts > 1 else 1

    @property
    def chunks(self) -> int:
        """The number of chunks in a model file. An empty file has one empty chunk."""
        return max(1, -(-self.size // CHUNK_SIZE))

    @property
    def update_chunks(self) -> int:
        """The number of chunks in an update file."""
        return max(1, -(-self.update_size // CHUNK_SIZE))


@dataclass(frozen=True, slots=True)
class PeerSettings:
    """A peer's local settings, which may differ between members. Times are in seconds.

    Args:
        leader_timeout: The time without enough signed merge results after which twice as many members work on a slice
            of the model.
        fetch_timeout: How long to try to fetch an update before reporting it as unavailable.
        slack: How long to wait after a contract deadline before treating it as passed.
        stagger: The delay between two members that would send the same transaction.
        announce_interval: The interval at which this peer repeats its signed merge results while a round merges.
        linger: How long to keep serving other members after the swarm has stopped.
        keep_rounds: The number of extra rounds for which models and updates are kept.
        confirmations: The number of blocks after which a block is final.
        speculative: Whether to train from a merged model before the contract has accepted it.
        overlap: Whether to continue training while a round merges, or None to decide automatically.
        max_gas_price: The highest acceptable gas price in gwei.
        relay_rate: The relay bandwidth in Mbit/s for each member that others cannot dial.
        sign_invitations: The largest weight in an invitation that a founder's peer co-signs automatically.
        round_trip: The round-trip time to the farthest member or chain node.
        gossip: Whether to send round messages over the GossipSub mesh instead of directly to each member.
        limit_updates: Whether to scale down this member's oversized updates. Only False turns that off.
        hole_punching: Whether to try a direct connection to a member that was reached through a relay.
        mdns: Whether to find members on the local network by multicast DNS, after their addresses have changed.
        merge: Whether this member takes part in merging. If not, it only trains.
    """

    leader_timeout: float = 10.0
    """Seconds without enough claims or attestations after which twice as many members work on a slice."""
    fetch_timeout: float = 5.0
    """Seconds spent trying to fetch an update before objecting to it."""
    slack: float = 2.0
    """Seconds to wait after a contract deadline before treating it as passed."""
    stagger: float = 1.0
    """Seconds between two members that would send the same transaction."""
    announce_interval: float = 1.0
    """Seconds between two announcements of this peer's claims and attestations while a round merges."""
    linger: float = 60.0
    """Seconds for which the peer keeps serving other members after the swarm has stopped."""
    keep_rounds: int = field(default=0, kw_only=True)
    """The number of rounds for which models and updates are kept longer than the protocol needs, for deep audits."""
    confirmations: int = field(default=0, kw_only=True)
    """The number of blocks after which a block is final.

    Files are kept for this many additional blocks, because a chain reorganization can make them necessary again. Use 0
    where blocks are final immediately (QBFT or a single node), and floor(validators / 2) + 1 on Clique.
    """
    speculative: bool = field(default=False, kw_only=True)
    """Whether to train from the merged model before the contract has accepted it.

    The peer discards that training if a different model becomes the head (docs/reference/protocol.md, section 5).
    """
    overlap: bool | None = field(default=None, kw_only=True)
    """Whether to continue training from this member's update while the others train and the round merges.

    The additional progress is applied on top of the merged model (docs/reference/protocol.md, section 5). None enables
    this when links are slow and the swarm allows it.
    """
    max_gas_price: float = field(default=1000.0, kw_only=True)
    """The highest gas price (base fee plus tip) to pay, in gwei. The peer waits while the price is higher."""
    relay_rate: float = field(default=1000.0, kw_only=True)
    """The bandwidth in Mbit/s that this peer relays for each member that others cannot dial. 0 disables relaying."""
    sign_invitations: int = field(default=0, kw_only=True)
    """The largest weight for which a founder's peer automatically co-signs another founder's invitation.

    0 disables automatic signing.
    """
    round_trip: float = field(default=0.0, kw_only=True)
    """The round-trip time in seconds to the farthest member or chain node.

    All timeouts for remote parties are lengthened to allow for it (docs/guides/operations/scale-and-latency.md).
    """
    gossip: bool = field(default=False, kw_only=True)
    """Whether to send round messages over the GossipSub mesh instead of directly to each member, which is faster."""
    limit_updates: bool | None = field(default=None, kw_only=True)
    """Whether to scale down an update of this member that is far larger than the others'. Only False turns that off."""
    hole_punching: bool = field(default=True, kw_only=True)
    """Whether to try a direct connection through both sides' NATs to a member that was reached through a relay."""
    mdns: bool = field(default=False, kw_only=True)
    """Whether to announce this member on the local network by multicast DNS, and to find the others there."""
    merge: bool = field(default=True, kw_only=True)
    """Whether this member takes part in merging. If not, it only trains, and no round waits for it to merge."""

    def in_force(self) -> "PeerSettings":
        """Return the effective settings, with each time lengthened to suit `round_trip`.

        Returns:
            A copy in which no time is shorter than its number of round trips in `MIN_LOCAL_TIMEOUTS_IN_ROUND_TRIPS`.
        """
        scaled: dict[str, Any] = {
            name: max(getattr(self, name), n * self.round_trip) for name, n in MIN_LOCAL_TIMEOUTS_IN_ROUND_TRIPS.items()
        }
        return replace(self, **scaled)


SWARM_FACTS = ("round_trip", "confirmations")
"""The local settings that describe the swarm's links and chain, and that a ticket's holder gets from the founder.

Each defaults to 0, and a larger value is more cautious. All other local settings are a member's private choices.
"""


def with_swarm_facts(own: PeerSettings, swarm: PeerSettings) -> PeerSettings:
    """Return `own`, with each of the `SWARM_FACTS` raised to its value in `swarm`."""
    return replace(own, **{name: max(getattr(own, name), getattr(swarm, name)) for name in SWARM_FACTS})


MIN_LOCAL_TIMEOUTS_IN_ROUND_TRIPS = {
    "leader_timeout": 16,
    "fetch_timeout": 12,
    "slack": 1,
    "stagger": 2,
    "announce_interval": 2,
    "linger": 60,
}
"""The minimum duration of each local time setting, in network round trips."""
MIN_SWARM_WIDE_TIMEOUTS_IN_RTTS = {"grace": 24, "collect_timeout": 144, "merge_timeout": 72, "abandon_after": 1440}
"""The minimum duration of each time that the members agree on, in network round trips.

These times are signed, so they cannot be lengthened later.
"""
