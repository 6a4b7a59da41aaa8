"""Checks that members in one process do not train the same objects, which would silently mix their training."""

import os
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


@dataclass(eq=False, slots=True)
class ModelClaim:
    """An open peer's use of a model."""

    model: object
    member: Address
    process: int
    has_ended: Callable[[], bool] = lambda: False
    """A function that returns whether the peer's swarm has stopped, so that another peer may take the model."""


_claims: list[ModelClaim] = []
_lock = threading.Lock()


@contextmanager
def claim_model(learner: object, member: Address) -> Iterator[ModelClaim]:
    """Reserve a learner's model for one member until the block ends. Peers run concurrently, so they cannot share one.

    Raises:
        ConfigError: If another member's peer in this process is training that model.
    """
    claim = ModelClaim(LearnerCapabilities(learner).trained_model, member, os.getpid())
    with _lock:
        rivals = (each for each in _claims if each.model is claim.model and each.process == claim.process)
        if learner is not None and any(each.member != member and not each.has_ended() for each in rivals):
            raise ConfigError(
                f"Another open peer in this program uses the same {type(claim.model).__name__} object, so each would "
                "overwrite the other's training.",
                "Build the learner, its model and its optimizer separately for each member.",
            )
        _claims.append(claim)
    try:
        yield claim
    finally:
        with _lock:
            _claims.remove(claim)


class LocalStateOwners:
    """The simulated members that own optimizers and personal layers.

    Such members take turns, and each turn loads the shared weights again. So they may share a model, but no other state.
    """

    def __init__(self) -> None:
        self._owners: dict[int, tuple[Callable[[], object], str]] = {}
        """The members' names by the `id` of an object. References are weak, so that unused learners can be freed."""

    def claim(self, member: str, learner: object, *, has_personal_layers: bool) -> None:
        """Record the objects in which a learner keeps its own state after training.

        Raises:
            ConfigError: If another member has trained one of them.
        """
        capabilities = LearnerCapabilities(learner)
        if (optimizer := capabilities.stateful_optimizer) is not None:
            self._claim(member, optimizer, "optimizer state")
        if has_personal_layers and capabilities.trained_model is not learner:
            self._claim(member, capabilities.trained_model, "personal layers")

    def _claim(self, member: str, holder: object, state: str) -> None:
        reference, owner = self._owners.get(id(holder), (None, member))
        if reference is not None and reference() is holder and owner != member:
            name = type(holder).__name__
            raise ConfigError(
                f"The members {owner} and {member} use the same {name} object, so each would train with the other's {state}.",
                f"Create the {name} inside `make_learner`, so that each member has its own.",
            )
        try:
            self._owners[id(holder)] = weakref.ref(holder), member
        except TypeError:  # A dict of arrays allows no weak reference.
            self._owners[id(holder)] = (lambda: holder), member
