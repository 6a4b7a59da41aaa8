"""Checks that members in one process do not train the same objects, which would silently mix their training."""

import os
import threading
import weakref
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

from swarmp2p.core.errors import ConfigError, LearnerFailed
from swarmp2p.core.types import Address
from swarmp2p.ml.torch_step_hook import watch_next_steps
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities, TensorChecksums
from swarmp2p.peer.training.shared_weights import WeightWatch, checksum_tensors

_COPY_HINT = (
    "Pass anything that several members start from, such as an optimizer's `state_dict`, through `copy.deepcopy`."
)
SHARED_MODEL_WARNING = (
    "Several members' learners train the same model object. The weights of `get_weights` are loaded again for each "
    "member, but optimizer state and any other layers pass from one member to the next, which gives a wrong result. If "
    "there are any, build the model and its optimizer inside `make_learner`."
)


@dataclass(eq=False, slots=True)
class ModelClaim:
    """An open peer's use of a model."""

    model: object
    member: Address
    process: int
    has_ended: Callable[[], bool] = lambda: False
    """A function that returns whether the peer's swarm has stopped, so that another peer may take the model."""
    watch: WeightWatch | None = None
    """The check for weights that are shared in a way that `model` does not reveal, or None if it does not apply."""
    optimizer_state: dict[int, tuple[object, TensorChecksums | None]] = field(default_factory=dict)
    """The objects that hold the optimizer's state by their `id`, each with the first result of `_checksum_state`."""

    def list_others(self) -> list["ModelClaim"]:
        """Return the claims of the other members in this process."""
        return [each for each in [*_claims] if each.process == self.process and each.member != self.member]

    @contextmanager
    def observe_training(self, learner: object) -> Iterator[None]:
        """Check the optimizer with which the block trains. Use this in the learner's thread.

        Raises:
            LearnerFailed: If another member has trained with the same state.
        """
        if self.watch is not None:
            self.watch.note_training()
        find_stepped = watch_next_steps() if self.list_others() else None
        yield
        holders = [] if find_stepped is None else _list_optimizer_state(learner, find_stepped())
        self.optimizer_state = {
            id(holder): self.optimizer_state.get(id(holder)) or (holder, _checksum_state(holder)) for holder in holders
        }
        if any(
            key in self.optimizer_state and not other.has_ended() and _may_have_changed(*entry)
            for other in self.list_others()
            for key, entry in other.optimizer_state.items()
        ):
            raise LearnerFailed(
                "Another open peer in this program trains with the same optimizer state in memory, so each has changed "
                "the other's training.",
                f"Build the model and its optimizer separately for each member, and train again. {_COPY_HINT}",
            )


def _list_optimizer_state(learner: object, stepped: object | None) -> list[object]:
    """Return the objects that carry a learner's optimizer state. `stepped` is a PyTorch optimizer that it has just used."""
    declared = LearnerCapabilities(learner).stateful_optimizer
    # A shallow copy of a scikit-learn network keeps the optimizer, and PyTorch's `load_state_dict` copies no tensor.
    holders = [declared, getattr(declared, "_optimizer", None)]
    for optimizer in (declared, stepped):
        if isinstance(state := getattr(optimizer, "state", None), Mapping):
            values = (value for each in state.values() if isinstance(each, Mapping) for value in each.values())
            holders += (value for value in values if hasattr(value, "data_ptr"))
    return [holder for holder in holders if holder is not None]


def _checksum_state(holder: object) -> TensorChecksums | None:
    """Return the checksum of a dense tensor, or None for any other object."""
    with suppress(Exception):
        return checksum_tensors({type(holder).__name__: holder}) or None
    return None


def _may_have_changed(holder: object, checksum: TensorChecksums | None) -> bool:
    """Return False for a tensor that is still the same, because optimizers also keep constants, such as masks."""
    return checksum is None or checksum != _checksum_state(holder)


_claims: list[ModelClaim] = []
_lock = threading.Lock()


@contextmanager
def claim_model(learner: object, member: Address) -> Iterator[ModelClaim]:
    """Reserve a learner's model for one member until the block ends. Peers run concurrently, so they cannot share one.

    Raises:
        ConfigError: If another member's peer in this process is training that model.
    """
    capabilities = LearnerCapabilities(learner)
    is_watched = not (learner is None or capabilities.is_subprocess or capabilities.manages_rounds)
    claim = ModelClaim(
        capabilities.trained_model, member, os.getpid(), watch=WeightWatch(learner) if is_watched else None
    )
    with _lock:
        rivals = [each for each in claim.list_others() if not each.has_ended()]
        if learner is not None and any(each.model is claim.model for each in rivals):
            raise ConfigError(
                f"Another open peer in this program uses the same {type(claim.model).__name__} object, so each would "
                "overwrite the other's training.",
                "Build the learner, its model and its optimizer separately for each member.",
            )
        _claims.append(claim)
    try:
        with claim.watch.compared_with(each.watch for each in rivals if each.watch) if claim.watch else nullcontext():
            yield claim
    finally:
        with _lock:
            _claims.remove(claim)


def may_hide_shared_model(learner: object) -> bool:
    """Return whether only its weights can reveal that a simulated member's learner shares its model."""
    capabilities = LearnerCapabilities(learner)
    return not (capabilities.declares_trained_model or capabilities.is_subprocess or capabilities.shares_statistics)


class LocalStateOwners:
    """The simulated members that own optimizers and personal layers.

    Such members take turns, and each turn loads the shared weights again. So they may share a model, but no other state.
    """

    def __init__(self) -> None:
        self._owners: dict[int, tuple[Callable[[], object], str, TensorChecksums | None]] = {}
        """Each object's owner and first checksum, by its `id`. References are weak, so that unused learners can be freed."""
        self.first_trained_values: set[tuple[str, bytes]] = set()
        """The checksums of what each member's first training has produced, if its learner may hide a shared model."""

    def train(self, member: str, batches: int, learner: Any) -> None:
        """Train a member's learner, and record the objects that hold its optimizer's state.

        Raises:
            ConfigError: If another member has trained with one of them.
        """
        find_stepped = watch_next_steps()
        learner.train(batches)
        for holder in _list_optimizer_state(learner, find_stepped()):
            self._claim(member, holder, "optimizer state")

    def claim_personal_layers(self, member: str, learner: object) -> None:
        """Record the objects that hold a learner's personal layers.

        Raises:
            ConfigError: If another member has trained one of them.
        """
        capabilities = LearnerCapabilities(learner)
        if capabilities.declares_trained_model:
            for holder in (capabilities.trained_model, *capabilities.personal_tensors):
                self._claim(member, holder, "personal layers")

    def _claim(self, member: str, holder: object, state: str) -> None:
        reference, owner, checksum = self._owners.get(id(holder), (lambda: None, member, None))
        if reference() is not holder:
            try:
                self._owners[id(holder)] = weakref.ref(holder), member, _checksum_state(holder)
            except TypeError:  # A dict of arrays allows no weak reference.
                self._owners[id(holder)] = (lambda: holder), member, None
        elif owner != member and _may_have_changed(holder, checksum):
            name = type(holder).__name__
            raise ConfigError(
                f"The members {owner} and {member} use the same {name} object, so each would train with the other's {state}.",
                f"Create the model and its optimizer inside `make_learner`. {_COPY_HINT}",
            )
