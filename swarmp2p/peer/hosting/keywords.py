"""The keyword arguments of `SwarmPeer.create` and `SwarmPeer.join`, for type checkers and editors."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any, TypedDict

from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.summary import review
from swarmp2p.dataplane.dialing.relay_access import RelayArgument
from swarmp2p.peer.hosting.ticket_messages import MAX_MEMBER_AGGREGATION_WEIGHT
from swarmp2p.peer.options import MemberKeywords

_ORDERS_TEXT = (
    "At the founder's request, your peer renews its membership, and votes to expel a member, to return to the best model "
    "or to stop. You are asked again before it trains for more rounds than these, or follows to another experiment."
)


@dataclass(frozen=True, slots=True)
class Terms:
    """The conditions on which a ticket admits its holder. `str` describes them in plain language.

    Attributes:
        manifest: The settings that the founder has signed, such as `purpose`, `max_rounds`, `rule` and `epsilon`.
        name: The name on the ticket.
        days: The duration of the membership.
        max_weight: The largest weight that the member may give its updates.
        seat: Whether the member will run one of the blockchain's validators.
        validators: The identity of the blockchain if the members run it together, and otherwise an empty string.
    """

    manifest: Manifest
    name: str
    days: float
    max_weight: int
    seat: bool
    validators: str = ""

    def __str__(self) -> str:
        is_limited = self.max_weight < MAX_MEMBER_AGGREGATION_WEIGHT
        limit = f", with a weight of at most {self.max_weight:,}" if is_limited else ""
        own = f"You join as {self.name} for {self.days:g} days{limit}."
        if self.seat:
            own += " This machine runs a validator."
        lines = [*review(self.manifest), own, _ORDERS_TEXT]
        if (founders := len(self.manifest.founders)) > 1:
            lines.append(f"Such a request counts only if {self.manifest.k_invite} of the {founders} founders sign it.")
        return "\n".join(lines)


@dataclass(frozen=True, slots=True)
class DraftWithDefaults:
    """The form of the argument `draft` in which an adapter passes on the user's draft, unread, with its own defaults."""

    draft: object
    defaults: Mapping[str, Any]

    @classmethod
    def of(cls, draft: object, **defaults: Any) -> "DraftWithDefaults":
        """Add keywords of `create` as `defaults` to a draft, which may already have some."""
        if isinstance(draft, DraftWithDefaults):
            return cls(draft.draft, {**defaults, **draft.defaults})
        return cls(draft, defaults)


class _HostingKeywords(MemberKeywords, total=False):
    manifest: str | Path
    experiment: str | None
    on_message: Callable[[str], object]


class JoinKeywords(_HostingKeywords, total=False):
    """The optional arguments of `SwarmPeer.join`."""

    approve: Callable[[Terms], bool]
    allow_validator: bool


class CreateKeywords(_HostingKeywords, total=False):
    """The optional arguments of `SwarmPeer.create`."""

    members: int
    rounds: int | None
    every: float | timedelta | None
    name: str
    purpose: str
    metric: str
    maximize: bool
    target: float
    patience: int
    rule: str
    codec: str | None
    apply: str
    leaders: int
    colluders: int
    min_updates: int
    grace: int
    public: bool
    epsilon: float
    initial_model: str | Path
    draft: str | Path | Mapping[str, Any]
    cofounders: Sequence[str]
    on_ticket: Callable[[str, str], object]
    validators: bool
    start_from: str | None
    recover: bool
    rpc: str | Sequence[str]
    relay: RelayArgument


class TicketKeywords(TypedDict, total=False):
    """The optional arguments of `SwarmPeer.ticket`."""

    seat: bool | None
    max_weight: int | None
    days: float | None
    ticket_days: int | None
    renew: bool
