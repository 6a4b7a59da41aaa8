"""The keyword arguments that all callbacks accept, for type checkers and editors. `TrainingLoop` documents them."""

from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, Required, TypeAlias, TypedDict

from swarmp2p.adapters.script_host import PredictFunction
from swarmp2p.peer.events import Round
from swarmp2p.peer.hosting.keywords import CreateKeywords, Terms, TicketKeywords
from swarmp2p.peer.options import OpenKeywords

PostTrainingParticipationMode: TypeAlias = Literal["stop", "active", "snapshot", "inactive", "leave"]
"""The values of `on_train_end`, which says what happens if a member's training ends before the swarm does."""


class NewSwarm(CreateKeywords, total=False):
    """A callback's `create` argument: the keywords of `SwarmPeer.create`, and the tickets to issue.

    Attributes:
        invite: The names of the other members, or each one's keywords of `SwarmPeer.ticket` by name.
        on_ticket: A function that receives each name and ticket. By default, they go to `HOME/tickets/NAME.ticket`.
    """

    invite: Required[Sequence[str] | Mapping[str, TicketKeywords]]
    on_ticket: Callable[[str, str], object]


class _HpeKeywords(TypedDict, total=False):
    syncFrequency: int
    nodeWeightage: int
    checkinModelOnTrainEnd: str
    useAdaptiveSync: bool
    minPeers: int
    mergeMethod: str
    trainingContract: str


class LoopKeywords(OpenKeywords, _HpeKeywords, total=False):
    """The keyword arguments of `TrainingLoop` other than `evaluate`, whose parameters depend on the framework."""

    ticket: str | Path | None
    create: NewSwarm | None
    approve: Callable[[Terms], bool] | None
    experiment: str | None
    allow_validator: bool
    extra_state: Any
    predict: PredictFunction | None
    timeout: float | None
    on_train_end: PostTrainingParticipationMode | None
    restore_best_weights: bool | None
    on_round: Callable[[Round], object] | None
    on_reset: Callable[[], object] | None
    columns: Collection[Any] | None
    classes: Collection[Any] | None
    vocabulary: Any
    send_small_groups: bool
    after_end: Literal["load"] | None


class CallbackKeywords(LoopKeywords, total=False):
    """All keyword arguments of `TrainingLoop`."""

    evaluate: Callable[[], Any] | None


def select_declared_classes(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return a callback's keyword `classes`, if it was passed, which replaces the classes that an adapter discovers."""
    return {"classes": options["classes"]} if "classes" in options else {}
