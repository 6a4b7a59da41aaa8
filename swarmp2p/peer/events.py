"""The records through which a peer reports progress: rounds, results, status, events and step hooks."""

import json
import math
from collections.abc import Callable, Mapping
from dataclasses import asdict, dataclass, field, fields
from pathlib import Path
from typing import Any

import trio
from multiformats import CID

from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.contributions import Contribution
from swarmp2p.core.pickles import accepts_older_pickles
from swarmp2p.core.types import Phase
from swarmp2p.peer.cid_serialization import SerializableCID


class _JsonMixin:
    __slots__ = ()

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as values that `json.dumps` accepts, with CIDs and paths as strings."""
        return dict(json.loads(json.dumps(asdict(self), default=str)))  # type: ignore[call-overload]


class _CidReprMixin:
    """A mixin whose `repr` shows CID fields in their usual string form."""

    __slots__ = ()

    def __repr__(self) -> str:
        values = {data_field.name: getattr(self, data_field.name) for data_field in fields(self)}  # type: ignore[arg-type]
        parts = (f"{name}={value if isinstance(value, CID) else repr(value)}" for name, value in values.items())
        return f"{type(self).__name__}({', '.join(parts)})"


@accepts_older_pickles
@dataclass(frozen=True, slots=True, repr=False)
class Round(_CidReprMixin, _JsonMixin):
    """The summary of a completed training round whose merged model this peer has loaded."""

    number: int
    """The number of the round in its experiment, which is 1 for the first one after `start_from`, unlike `total_rounds`.

    Rounds that merged nothing also have a number.
    """
    phase: Phase
    """The phase of the swarm at the time this peer applied the merge."""
    leaders: tuple[str, ...]
    """The Ethereum address of each slice's leader (the worker of rank 0)."""
    merged: SerializableCID
    """The CID of the merged model."""
    included: int
    """The number of updates that were merged."""
    metric: float | None
    """The swarm's metric for the merged model, measured on this peer's validation data."""
    metrics: Mapping[str, float] = field(default_factory=dict, hash=False)
    """All metrics that the learner's `evaluate` returned for the merged model, by name."""
    reports: Mapping[str, float] = field(default_factory=dict, hash=False, compare=False)
    """The metric that each member reported for the merged model, by address.

    Members report with their next update. The mapping is therefore empty when the round is yielded, and is filled in
    when the next round is sealed. It stays empty in swarms whose members report only votes.
    """
    seconds: float = 0.0
    """Seconds since the previous merged model, or since the peer was opened if this is its first."""
    training: float = 0.0
    """Seconds spent in the learner's `train` during this round."""
    merged_rounds: int = 0
    """The number of rounds that the swarm has merged so far."""
    max_rounds: int = 0
    """The number of merged rounds after which the swarm stops."""
    total_rounds: int = 0
    """The same as `merged_rounds`, but with the rounds before any `start_from`."""

    def __str__(self) -> str:
        metrics_text = "".join(f", {name} {value:.3g}" for name, value in self.metrics.items())
        earlier = max(0, self.total_rounds - self.merged_rounds)
        limit = "" if self.max_rounds == UNLIMITED_ROUNDS else f" of {earlier + self.max_rounds}"
        return f"merged model {earlier + self.merged_rounds}{limit}, from {self.included} updates{metrics_text}"


@accepts_older_pickles
@dataclass(frozen=True, slots=True, repr=False)
class BestModel(_CidReprMixin, _JsonMixin):
    """The merged model that most members found best, and the file to which it was written."""

    cid: SerializableCID
    round: int
    """The `Round.number` that merged the model, or 0 if it is from the experiment that `start_from` names."""
    path: Path
    training_round: int | None = field(default=None, compare=False)
    """The round as results and commands count it, from the start of the training. It is None if it is unknown."""


@accepts_older_pickles
@dataclass(frozen=True, slots=True, repr=False)
class MergedModel(_CidReprMixin):
    """A merged model in memory."""

    cid: CID
    round: int
    """The `Round.number` that merged the model, or 0 if it is from the experiment that `start_from` names."""
    weights: dict[str, Any] = field(compare=False)
    """NumPy arrays or PyTorch tensors by name, which the caller may keep and change."""
    training_round: int | None = field(default=None, compare=False)
    """The round as results and commands count it, from the start of the training. It is None if it is unknown."""
    release: str | None = field(default=None, compare=False)
    """The release's name, if the model was asked for as a release."""

    @property
    def classes(self) -> list[str] | None:
        """The names of the model's classes in the order of its outputs, or None if its founder has not stated them."""
        text = getattr(self.weights, "metadata", {}).get("swarmp2p.classes")
        return None if text is None else [*json.loads(text)]

    def __repr__(self) -> str:
        release = "" if self.release is None else f", release={self.release!r}"
        return f"MergedModel(cid={self.cid}, round={self.round}{release})"


@accepts_older_pickles
@dataclass(frozen=True, slots=True, repr=False)
class Result(_CidReprMixin, _JsonMixin):
    """The outcome of a stopped swarm: why it stopped, its final and best models, and its number of rounds."""

    reason: str
    """The reason for the stop: "target", "patience" (early stopping), "max_rounds", "vote" or "abandoned"."""
    head: SerializableCID
    """The CID of the final merged model."""
    best: SerializableCID
    """The CID of the best merged model by the members' reports, or of the final one unless `is_best_judged`."""
    rounds: int
    """The number of merged rounds in this experiment, including any that a rollback has discarded."""
    without_final_model: tuple[str, ...] = field(default=(), compare=False)
    """The names or addresses of the other members that have not confirmed that they have the final model.

    They can fetch it while this peer, or another one that has it, runs and the chain is up.
    """
    contributions: tuple[Contribution, ...] = field(default=(), compare=False)
    """Each member's part in the merges that lead to `head`, sorted by name. It is empty if this peer lacks the history."""
    is_best_judged: bool = field(default=True, compare=False)
    """Whether enough members have validated a model for the swarm to choose the best one."""
    model_warning: str = field(default="", compare=False)
    """An explanation if `best` or `head` is clearly worse on this member's validation data than the other, or else empty."""
    total_rounds: int = field(default=0, compare=False)
    """The number of merged rounds since the start of the training. Unlike `rounds`, it includes those before `start_from`."""
    head_round: int | None = field(default=None, compare=False)
    """Which of the `total_rounds` merged `head`, or None if this peer lacks the history."""
    best_round: int | None = field(default=None, compare=False)
    """Which of the `total_rounds` merged `best`, or None if this peer lacks the history."""
    ended_by: tuple[str, ...] = field(default=(), compare=False)
    """The members whose training loops ran out, so that the swarm stopped before the model could forget their data.

    It is empty if the swarm stopped for another reason, or before this peer started.
    """


@accepts_older_pickles
@dataclass(frozen=True, slots=True, repr=False)
class Status(_CidReprMixin, _JsonMixin):
    """A snapshot of what a peer is doing and which members it is waiting for.

    The fields are also JSON keys. Read four of them as `actions`, `dialing`, `last_error` and `diagnosis`.
    """

    round: int
    phase: str
    """The phase of the round: "collecting", "merging" or "stopped"."""
    head: SerializableCID
    best: SerializableCID
    waits_for: tuple[str, ...]
    """Addresses of the members that the round waits for."""
    doing: tuple[str, ...]
    connected: tuple[str, ...]
    """The Ethereum addresses of the other members that are online."""
    trying: tuple[str, ...]
    trouble: str | None
    merged_rounds: int = 0
    max_rounds: int = 0
    """The number of merged rounds after which the swarm stops."""
    trained: int = 0
    """The number of local batches trained since the last update.

    While `train` is running, the value is estimated from the most recent time per batch.
    """
    interval: int = 0
    """The number of local batches between two merges."""
    received: int = 0
    """Bytes of models and updates received from members since the peer was opened."""
    sent: int = 0
    """Bytes of models and updates sent to others since the peer was opened."""
    relayed: int = 0
    """Bytes that this peer has relayed between members that cannot dial each other."""
    unreached: tuple[str, ...] = ()
    awaited_members: int = 0
    """The number of members that must still join before the first round can end."""
    unused_tickets: tuple[str, ...] = ()
    """At the founder, the names on the tickets that nobody has joined with, while `awaited_members` is not 0."""
    relayed_members: tuple[str, ...] = ()
    """Those of the `connected` members whose traffic passes through a relay.

    The others are connected directly, or in a swarm of eight or more, may not have needed a connection.
    """
    round_seconds: Mapping[str, float] | None = field(default=None, hash=False)
    """The seconds that this member spent "training", "transferring" and "waiting" in the last finished round, or None.

    They add up to the round's duration. Training includes validation, and any transfers that overlap with it.
    """
    wait_reason: str | None = None
    """Whom or what this peer waits for, such as "east (training)", or None while it works itself and once it is done."""
    pending_orders: tuple[str, ...] = ()
    """A sentence for each of the founder's orders that has not taken effect, which says what it waits for."""
    pace_setter: Mapping[str, Any] | None = field(default=None, hash=False)
    """The member that was clearly the slowest in the last round, or None. Swarms with a deadline have none.

    The keys are "name", "address", "seconds" and "phase". The seconds are those that it reports for "downloading",
    "validating" and "training", and the phase is the longest of the three.
    """
    sit_out_reason: str | None = None
    """Why this member has too few rows to send an update, and how it can consent, or None if it has enough."""
    names: Mapping[str, str] = field(default_factory=dict, hash=False, compare=False)
    """The name of each member by its address, in a swarm whose members have joined with tickets."""
    devices: Mapping[str, Any] | None = field(default=None, hash=False)
    """The light devices of all gateways at the founder, and a gateway's own elsewhere, or None. It lags by some seconds.

    The keys "count", "heard", "heard_last_hour", "heard_last_day" and "readers" have numbers, "last_heard" has a Unix
    time, and "gateways" has the number of devices by gateway. "clipped" counts the devices whose last difference was
    clipped, "silent" those that were last heard over a day ago, and "unheard" those that never were. "clipped_names",
    "silent_names" and "unheard_names" name up to ten of each.
    """

    @property
    def actions(self) -> tuple[str, ...]:
        """The class names of the running actions, such as "Train" or "Merge"."""
        return self.doing

    @property
    def dialing(self) -> tuple[str, ...]:
        """The addresses that are being dialed, each with its latest failure."""
        return self.trying

    @property
    def last_error(self) -> str | None:
        """The latest error of an action that is being retried, or None."""
        return self.trouble

    @property
    def diagnosis(self) -> tuple[str, ...]:
        """A diagnosis that appears once no other member has been reachable for about ten seconds.

        The strings first describe the connection attempts and their results, and then suggest remedies.
        """
        return self.unreached


@dataclass(frozen=True, slots=True)
class Event(_JsonMixin):
    """A notification of something that happened in a peer. docs/reference/events.md lists the kinds and their data."""

    kind: str
    """The name of the event, such as "phase", "applied" or "trouble" (an action failed)."""
    round: int
    """The round that the event is about, or else the current round."""
    time: float
    """The Unix time of the event."""
    data: dict[str, Any] = field(default_factory=dict)
    """The details, which depend on `kind`. All values are JSON-serializable."""


StepHook = Callable[[str, int, int | None], None]
"""A callback that is called just before a step of a round takes effect, for example to inject faults.

It receives the step's name (train, publish, mask, submit, fetch, claim, object, attest, finalize or apply, or execute
for a ballot), the round number, and this member's rank for slice 0. The rank is None unless the round is merging and
this member is in its roster. A speculative peer applies a merge before it is final, and passes the next round's number
while it trains from that merge.
"""

ROUND_STEP_DESCRIPTIONS: Mapping[str, str] = {
    "train": "training",
    "mask": "masking the update for secure aggregation",
    "publish": "writing the update",
    "submit": "submitting the update",
    "fetch": "fetching updates to merge",
    "claim": "announcing an aggregated model slice",
    "attest": "signing the merged model",
    "object": "reporting an unavailable or invalid update",
    "finalize": "submitting the merged model",
    "apply": "loading the merged model",
    "execute": "executing an approved proposal",
}
"""The description of each step of a round, by the name that a `StepHook` receives."""


class EventBroadcaster:
    """A fan-out of events to any number of subscribers.

    Sending never blocks. A subscriber that falls behind loses its oldest events.
    """

    MAX_BUFFERED_EVENTS = 4096

    def __init__(self) -> None:
        self._subscribers: list[tuple[trio.MemorySendChannel[Event], trio.MemoryReceiveChannel[Event]]] = []

    def send(self, event: Event) -> None:
        """Send an event to all subscribers without blocking."""
        for sender, receiver in self._subscribers:
            if sender.statistics().current_buffer_used >= self.MAX_BUFFERED_EVENTS:
                receiver.receive_nowait()
            sender.send_nowait(event)

    def subscribe(self) -> trio.MemoryReceiveChannel[Event]:
        """Return a channel that receives all events from now on."""
        sender, receiver = trio.open_memory_channel[Event](math.inf)
        self._subscribers.append((sender, receiver))
        return receiver.clone()

    def close(self) -> None:
        """End each subscriber's iteration once it has read its buffered events."""
        for sender, receiver in self._subscribers:
            sender.close()
            receiver.close()
        self._subscribers.clear()
