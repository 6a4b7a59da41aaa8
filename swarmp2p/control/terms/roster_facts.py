"""The facts that founders sign about members and orders (docs/reference/protocol/network.md, "The roster").

Whose signatures a fact needs depends on its kind. `signing_rule` explains that.
"""

import hashlib
import re
from dataclasses import dataclass, fields
from typing import Any, ClassVar, Self

from swarmp2p.common.experiment_names import EXPERIMENT_NAME_PATTERN
from swarmp2p.common.identity import Key
from swarmp2p.control.terms.signed_json import canonical_json, recover_json_signer, sign_json
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address

_SIGNATURE_DOMAIN = b"swarmp2p roster 1\0"
_COFOUNDER_DOMAIN = b"swarmp2p roster cofounder 1\0"
"""The hosting founder's address follows, so that a co-founder's signature is of no use in another roster."""
_ID_DIGITS = 16
_MAX_INTEGER = 2**53
_DIGEST_PATTERN = re.compile("[0-9a-f]{64}")
_CONTRACTS_PATTERN = re.compile("[0-9a-f]{40}( [0-9a-f]{40})*")

STOP, ROLLBACK, CONTINUE = "stop", "rollback", "continue"
RETURN = "return"
"""The order to continue from a best model of an earlier contract. It needs a handover, and so nobody votes on it."""
UNBOUND = -1
"""The ballot of an order that the founder's peer has not seen yet."""


@dataclass(frozen=True, slots=True)
class Fact:
    """A statement that stays true. Fields of type `bytes` are addresses, and times are Unix seconds."""

    KIND: ClassVar[str] = ""

    @property
    def version(self) -> tuple[object, int] | None:
        """A subject and a number, if the fact with the highest number makes all others on that subject redundant."""
        return None

    @property
    def is_decision(self) -> bool:
        """Whether the fact grants or takes a right, or gives an order, so that it needs a quorum of the founders."""
        if isinstance(self, SeatOffer):
            return not self.is_taken
        return isinstance(
            self, Admission | Renewal | Revocation | VoteOrder | RoundLimit | Release | Deletion | WeightLimit
        )


@dataclass(frozen=True, slots=True)
class Admission(Fact):
    """A key has used a ticket, and may enroll until `expires`."""

    KIND = "admission"
    name: str
    key: bytes
    ticket: str
    """The SHA-256 digest of the ticket's secret."""
    seat: bool
    max_weight: int
    duration: int
    """The seconds of membership that the ticket granted."""
    is_renewable: bool
    """Whether the ticket left its duration to the swarm."""
    time: int
    expires: int


@dataclass(frozen=True, slots=True)
class Renewal(Fact):
    """A key may be a member until `expires`."""

    KIND = "renewal"
    key: bytes
    expires: int

    @property
    def version(self) -> tuple[object, int]:
        return self.key, self.expires


@dataclass(frozen=True, slots=True)
class AutomaticRenewal(Fact):
    """The founder renews memberships for as long as it runs the swarm with this contract."""

    KIND = "automatic-renewal"
    contract: bytes


@dataclass(frozen=True, slots=True)
class HelpingFounder(Fact):
    """The founder of the experiment that began with this contract receives updates, even if it does not train."""

    KIND = "helping-founder"
    contract: bytes


@dataclass(frozen=True, slots=True)
class Revocation(Fact):
    """A key is refused for good, and so is any key that has used a ticket. An unknown one of the two is empty."""

    KIND = "revocation"
    name: str
    key: bytes
    ticket: str


@dataclass(frozen=True, slots=True)
class Withdrawal(Fact):
    """A ticket admits no further key. One that has used it stays a member."""

    KIND = "withdrawal"
    ticket: str


@dataclass(frozen=True, slots=True)
class PrivateUpdates(Fact):
    """A key has spent a privacy budget on at least `count` updates in one swarm."""

    KIND = "private-updates"
    contract: bytes
    key: bytes
    count: int


@dataclass(frozen=True, slots=True)
class Relays(Fact):
    """The founder's swarms use these standalone relays. The passes are hexadecimal, and separated by spaces."""

    KIND = "relays"
    id: int
    """The time of the change, or a higher number. It supersedes the lists with lower ones."""
    passes: str
    retiring: str
    """The earlier relays that stay in use, because some member may not have this list yet."""


@dataclass(frozen=True, slots=True)
class VoteOrder(Fact):
    """The members should vote for `action`. It holds for one ballot of one contract, so it cannot be replayed."""

    KIND = "order"
    id: int
    """A number that is higher for a later order, which supersedes the earlier ones."""
    contract: bytes
    action: str
    arg: int
    """The round to roll back to, or the new limit on merged rounds."""
    round: int
    """The round of the model to discard, or the round in which the swarm stopped."""
    ballot: int

    @property
    def version(self) -> tuple[object, int]:
        return self.id, self.ballot


@dataclass(frozen=True, slots=True)
class Restoration(VoteOrder):
    """An order to `RETURN` to a given model, which also becomes the best one."""

    KIND = "restoration"
    digest: str
    contract_round: int
    """The round of `contract` that merged the model, or 0 if it is from an earlier swarm."""
    training_round: int
    """The model's round as people count it, or 0 if that is unknown."""
    release: str
    """The name by which the founder has chosen the model, or empty for the members' last good one."""


@dataclass(frozen=True, slots=True)
class Release(Fact):
    """A name stands for a merged model, which all members keep. Of several facts with one name, the lowest `id` counts."""

    KIND = "release"
    id: int
    name: str
    contract: bytes
    """The swarm from which the model was taken."""
    digest: str
    size: int
    rule: str
    """That swarm's merge rule, without which the file cannot be read."""
    contract_round: int
    """The round of `contract` that merged the model, or 0 if it is from an earlier swarm."""
    round: int
    """The `Round.number` that merged the model."""
    training_round: int
    """The model's round as people count it, or 0 if that is unknown."""
    is_public: bool


@dataclass(frozen=True, slots=True)
class GoodModel(Fact):
    """A member finds the best model far worse than the one with `digest`, which the founder holds. Empty withdraws that."""

    KIND = "good-model"
    id: int
    contract: bytes
    key: bytes
    digest: str
    contract_round: int
    training_round: int

    @property
    def version(self) -> tuple[object, int]:
        return self.key, self.id


@dataclass(frozen=True, slots=True)
class Growth(Fact):
    """The experiment that began with this contract has other tensors, classes or tokens than its source."""

    KIND = "growth"
    contract: bytes
    needs_training: bool
    """Whether so much starts untrained that the initial model is no substitute for the source's."""


@dataclass(frozen=True, slots=True)
class Deletion(Fact):
    """The members should delete the experiment `name`, whose swarms are the hexadecimal `contracts`, separated by spaces."""

    KIND = "deletion"
    id: int
    name: str
    contracts: str


@dataclass(frozen=True, slots=True)
class DeletionReceipt(Fact):
    """A member has told the founder that it has executed the `Deletion` with this `id`."""

    KIND = "deletion-receipt"
    id: int
    key: bytes


@dataclass(frozen=True, slots=True)
class WeightLimit(Fact):
    """A key's updates count at most `max_weight`, in place of the limit in its admission."""

    KIND = "weight-limit"
    id: int
    key: bytes
    max_weight: int

    @property
    def version(self) -> tuple[object, int]:
        return self.key, self.id


@dataclass(frozen=True, slots=True)
class Completion(Fact):
    """An order has ended. `subject` is its ID in decimal, or a revoked key in hexadecimal."""

    KIND = "completion"
    subject: str
    took_effect: bool


@dataclass(frozen=True, slots=True)
class RoundLimit(Fact):
    """A swarm should continue from its latest model until it has merged `rounds` times. The highest `id` counts."""

    KIND = "round-limit"
    id: int
    contract: bytes
    rounds: int
    round: int
    """The round in which the swarm had stopped, or 0 if it was still running."""


@dataclass(frozen=True, slots=True)
class Move(Fact):
    """The founder has left the swarm `previous` for the swarm `contract`, which is its experiment `name`."""

    KIND = "move"
    id: int
    previous: bytes
    contract: bytes
    name: str
    terms: str
    """The digest of the new swarm's manifest."""
    is_ordered: bool
    """Whether the members should follow by themselves."""


@dataclass(frozen=True, slots=True)
class Origin(Fact):
    """A swarm's initial model comes from the swarm `source`, which had merged `merges` times."""

    KIND = "origin"
    contract: bytes
    source: bytes
    merges: int
    start_from: str = ""
    """The founder's argument of that name, or empty if the swarm is the next part of the same experiment."""
    earlier_merges: int = 0
    """The merges in the experiment's earlier parts, which count toward its `rounds`."""
    earlier_rounds: int = 0
    """The round of the initial model, counted over all earlier parts."""
    ancestors: str = ""
    """The digests of the models before the initial one, newest first and separated by spaces."""


@dataclass(frozen=True, slots=True)
class Handover(Fact):
    """The state that a swarm inherits besides its initial model. `handover_format` converts it."""

    KIND = "handover"
    contract: bytes
    merges: int
    """The merges since the start of the training, across all experiments."""
    initial: str
    best: str
    """The description of the best model, or empty if there is none by this swarm's metric."""
    needs_vote: bool
    has_strict_votes: bool


@dataclass(frozen=True, slots=True)
class Pause(Fact):
    """The members should not train or merge in a swarm before `until`, because the founder is handing it over."""

    KIND = "pause"
    id: int
    contract: bytes
    until: int

    @property
    def version(self) -> tuple[object, int]:
        return self.contract, self.id


@dataclass(frozen=True, slots=True)
class StatedSettings(Fact):
    """The terms that were chosen for the experiment that began with this contract, as JSON. The others were derived."""

    KIND = "stated-settings"
    contract: bytes
    by_user: str
    by_adapter: str


@dataclass(frozen=True, slots=True)
class SeatOffer(Fact):
    """A member whose ticket had no seat may take one, or has done so."""

    KIND = "seat"
    key: bytes
    is_taken: bool


@dataclass(frozen=True, slots=True)
class InvitationSignature(Fact):
    """A co-founder's signature on an invitation to a membership that the roster grants."""

    KIND = "invitation-signature"
    founder: bytes
    contract: bytes
    key: bytes
    term: int
    max_weight: int
    expires: int
    signature: str

    @property
    def version(self) -> tuple[object, int]:
        return (self.founder, self.contract, self.key, self.max_weight), self.term * _MAX_INTEGER + self.expires


_FACT_TYPES: dict[str, type[Fact]] = {
    kind.KIND: kind
    for kind in (
        Admission,
        Renewal,
        AutomaticRenewal,
        HelpingFounder,
        Revocation,
        Withdrawal,
        PrivateUpdates,
        Relays,
        VoteOrder,
        Restoration,
        Release,
        GoodModel,
        Growth,
        Deletion,
        DeletionReceipt,
        WeightLimit,
        Completion,
        RoundLimit,
        Move,
        Origin,
        Handover,
        Pause,
        StatedSettings,
        SeatOffer,
        InvitationSignature,
    )
}


@dataclass(frozen=True, slots=True)
class Entry:
    """One founder's signature on a fact. One of a later release's kinds is a plain `Fact`, which is only passed on.

    Attributes:
        subject: The SHA-256 digest of the fact, which all entries on that fact share.
        cofounder: The signer, or an empty value if that is the hosting founder.
    """

    subject: str
    fact: Fact
    content: dict[str, Any]
    signature: str
    cofounder: Address = b""

    @property
    def id(self) -> str:
        if not self.cofounder:
            return self.subject[:_ID_DIGITS]
        return hashlib.sha256(bytes.fromhex(self.subject) + self.cofounder).hexdigest()[:_ID_DIGITS]

    @classmethod
    def sign(cls, fact: Fact, key: Key, host: Address | None = None) -> Self:
        """Sign a fact as the hosting founder, or as a co-founder of `host`."""
        values = {field.name: getattr(fact, field.name) for field in fields(fact)}
        content = {name: value.hex() if isinstance(value, bytes) else value for name, value in values.items()}
        content["kind"] = fact.KIND
        return cls.sign_content(content, key, host)

    @classmethod
    def sign_content(cls, content: dict[str, Any], key: Key, host: Address | None = None) -> Self:
        """Sign the `content` of another entry, with the arguments of `sign`."""
        serialized = canonical_json(content)
        if host is None or host == key.address:
            return cls.parse({"fact": content, "signature": sign_json(serialized, key, _SIGNATURE_DOMAIN)})
        signature = sign_json(serialized, key, _COFOUNDER_DOMAIN + host)
        return cls.parse({"fact": content, "signature": signature, "cofounder": key.address.hex()})

    @classmethod
    def parse(cls, value: Any, host: Address | None = None) -> Self:
        """Read the result of `to_json`. With a `host`, verify that the entry was signed for that founder's roster.

        Whether its `cofounder` is one is left to the `SigningRule`.

        Raises:
            MessageRefused: If the entry is malformed, or its signature is not its signer's.
        """
        try:
            content, signature = value["fact"], value["signature"]
            cofounder = _read_field(value.get("cofounder", ""), bytes)
            serialized = canonical_json(content)
            if host is not None:
                domain = _COFOUNDER_DOMAIN + host if cofounder else _SIGNATURE_DOMAIN
                if recover_json_signer(serialized, signature, domain) != (cofounder or host):
                    raise MessageRefused("An entry of the roster is not signed by the swarm's founder.")
            kind = _FACT_TYPES.get(content["kind"], Fact)
            fact = kind(*(_read_field(content[field.name], field.type) for field in fields(kind)))
            _require_safe_names(fact)
        except (LookupError, TypeError, ValueError, RecursionError):
            raise MessageRefused("An entry of the roster is malformed.") from None
        return cls(hashlib.sha256(serialized).hexdigest(), fact, content, signature, cofounder)

    def to_json(self) -> dict[str, Any]:
        signer = {"cofounder": self.cofounder.hex()} if self.cofounder else {}
        return {"fact": self.content, "signature": self.signature, **signer}


def _require_safe_names(fact: Fact) -> None:
    """Raise `ValueError` unless the texts from which members derive file names are well formed."""
    is_valid: object
    match fact:
        case Release():
            is_valid = _DIGEST_PATTERN.fullmatch(fact.digest) and EXPERIMENT_NAME_PATTERN.fullmatch(fact.name)
        case Restoration() | GoodModel():
            is_valid = _DIGEST_PATTERN.fullmatch(fact.digest) or (isinstance(fact, GoodModel) and not fact.digest)
        case Deletion():
            is_valid = _CONTRACTS_PATTERN.fullmatch(fact.contracts)
        case _:
            return
    if not is_valid:
        raise ValueError


def _read_field(value: Any, kind: object) -> Any:
    if kind is bytes and len(value) in (0, 40):
        return bytes.fromhex(value)
    is_valid = type(value) is kind
    if is_valid and kind is int:
        is_valid = UNBOUND <= value < _MAX_INTEGER
    if is_valid and kind is str:
        is_valid = value.isprintable()
    if not is_valid:
        raise ValueError
    return value
