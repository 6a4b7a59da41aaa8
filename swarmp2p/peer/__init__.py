"""The peer, which opens the layers and drives the rounds: `SwarmPeer` (async) and `BlockingSwarmPeer`.

All exported names are imported lazily, because founding, inviting and paying do not need libp2p, which is slow to
import.
"""

from typing import TYPE_CHECKING

from swarmp2p.common.lazy_exports import make_lazy_module_getattr_and_dir

__all__ = [
    "BestModel",
    "BlockingSwarmPeer",
    "Contribution",
    "Event",
    "Learner",
    "Result",
    "Round",
    "Status",
    "StepHook",
    "SwarmPeer",
]

if TYPE_CHECKING:
    from swarmp2p.core.contributions import Contribution
    from swarmp2p.peer.blocking import BlockingSwarmPeer
    from swarmp2p.peer.events import BestModel, Event, Result, Round, Status, StepHook
    from swarmp2p.peer.learner import Learner
    from swarmp2p.peer.swarm_peer import SwarmPeer
else:
    __getattr__, __dir__ = make_lazy_module_getattr_and_dir(
        __name__,
        {
            "blocking": ["BlockingSwarmPeer"],
            "events": ["BestModel", "Contribution", "Event", "Result", "Round", "Status", "StepHook"],
            "learner": ["Learner"],
            "swarm_peer": ["SwarmPeer"],
        },
    )
