"""The conditions that all systems share, and what the benchmark measures of each."""

from dataclasses import dataclass
from pathlib import Path

WARM_UP_ROUNDS = 2
"""The rounds that are not timed, because they include the start and leave a system time to adapt."""


@dataclass(frozen=True)
class Trial:
    """The size and settings of a run. The defaults are those for which the aims hold."""

    members: int = 6
    mib: float = 4
    rounds: int = 6
    codec: str | None = None
    secure_aggregation: bool = False
    delay: float = 0
    """The one-way delay between members, in seconds."""
    code: Path | None = None
    """Another revision of swarmp2p to run instead of the checkout."""

    @property
    def model_bytes(self) -> float:
        """The size of the model in float32, which is the unit of traffic with every codec."""
        return self.mib * 2**20


@dataclass(frozen=True)
class Measurement:
    """One system's mean round on one network."""

    seconds: float
    bytes_sent: list[float]
    """The traffic of each member's host, starting with the founder's."""
    peak_memory: int | None = None
    """The largest peak of a peer's anonymous memory without its learner's, in bytes."""
    irregularity: str | None = None
    """The reason why the rounds are not comparable with complete ones, if there is one."""
