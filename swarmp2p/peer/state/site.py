"""The state that lives as long as the member, whichever swarm it takes part in."""

from dataclasses import dataclass

from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.core.types import Address
from swarmp2p.peer.files.roster_file import RosterFile
from swarmp2p.peer.learner import LearnerThread
from swarmp2p.peer.options import AggregationWeightProvider, BatchesPerRoundProvider, EvaluationDisclosureSettings


@dataclass(frozen=True)
class Site:
    """A member's home, its learner, and the choices that its operator has made."""

    home: Home
    roster: RosterFile
    """The founder's roster. It is empty in a swarm that was set up with the manual commands."""
    learner: LearnerThread
    trains: bool
    """Whether the peer trains. A peer without a learner only follows the swarm."""
    weight: AggregationWeightProvider
    local_interval: BatchesPerRoundProvider
    disclosure: EvaluationDisclosureSettings
    """The evaluation results that this member discloses to the others."""
    max_storage_mb: int | None

    @property
    def key(self) -> Key:
        """The private key with which this peer signs its messages and transactions (the member's node key)."""
        return self.home.key

    @property
    def revoked(self) -> frozenset[Address]:
        return self.roster.current.revoked
