"""The conditions that all systems share, and what the benchmark measures of each."""

from dataclasses import dataclass, field
from pathlib import Path
from typing import Literal, NamedTuple

Hub = Literal["member", "idle-founder", "relay"]
"""The program on the first host: a founder that trains, a founder without a learner, or a standalone relay."""
WARM_UP_ROUNDS = 2
"""The rounds that are not timed, because they include the start and leave a system time to adapt."""


@dataclass(frozen=True)
class Trial:
    """The size and settings of a run."""

    members: int = 6
    """The number of hosts, including the hub."""
    hub: Hub = "member"
    mib: float = 4
    rounds: int = 6
    own_learner: bool = False
    """Whether members have a learner of their own, which sends float32, instead of a ready-made one."""
    codec: str | None = None
    secure_aggregation: bool = False
    validators: bool = False
    """Whether the members run the chain together, instead of the founder alone."""
    seats: int | None = None
    """The number of validators, or None to leave that to the tickets' default."""
    delay: float = 0
    """The one-way delay between members, in seconds."""
    link_factor: float = 1
    """The factor by which all links are faster than those of the network."""
    code: Path | None = None
    """Another revision of swarmp2p to run instead of the checkout."""

    @property
    def trainers(self) -> int:
        return self.members - (self.hub != "member")

    @property
    def model_bytes(self) -> float:
        """The size of the model in float32, which is the unit of traffic with every codec."""
        return self.mib * 2**20


class Costs(NamedTuple):
    """The costs of one round for a host."""

    sockets: float
    """The most established TCP connections to other hosts at the end of a round."""
    messages: float
    """The members' messages that it received, on all topics."""
    packets: float
    """The packets that it sent."""
    cpu_seconds: float

    def __str__(self) -> str:
        return "{:.0f} sockets, {:.0f} messages, {:.0f} packets, {:.2f} CPU s".format(*self)


@dataclass(frozen=True)
class Measurement:
    """One system's mean round on one network."""

    seconds: float
    bytes_sent: list[float]
    """The traffic of each member's host, starting with the founder's."""
    peak_memory: int | None = None
    """The largest peak of a peer's anonymous memory without its learner's, in bytes."""
    link_seconds: float | None = None
    """The time that the busiest link needs for the bytes of a round, in its busier direction."""
    cpu_seconds: list[float] = field(default_factory=list)
    """The CPU time of each host, including its validator."""
    timeline: dict[str, float] = field(default_factory=dict)
    """For each step of a round, the median seconds after the start of a member's training."""
    irregularity: str | None = None
    """The reason why the rounds are not comparable with complete ones, if there is one."""
    costs: dict[str, Costs] = field(default_factory=dict)
    """Those of the "hub", and of the mean "member"."""
