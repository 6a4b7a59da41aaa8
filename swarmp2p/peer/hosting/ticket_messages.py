"""The routes and messages that the ticket server and its clients share (see `ticket_server`).

The schema is a plain table, because importing pydantic would cost a small device too much memory.
"""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import MISSING, asdict, dataclass, field, fields
from typing import TYPE_CHECKING, Any

from swarmp2p.common.experiment_names import EXPERIMENT_NAME_PATTERN
from swarmp2p.control.validator.program import GENESIS_PATTERN
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.core.version import UNNUMBERED_PROTOCOL

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

MEMBERSHIP_OFFER_ROUTE, FILE_DOWNLOAD_ROUTE = b"/ticket/step", b"/ticket/file"
STANDING_ROUTE = b"/ticket/standing"
HISTORY_ROUTE = b"/ticket/history"
UPLOAD_ROUTE = b"/ticket/upload"
UPLOAD_CHUNK_BYTES = 2**18
ROSTER_UPLOAD, RECORD_UPLOAD = "roster", "record"
FILE_DOWNLOAD_CHUNK_BYTES = 4 * 2**20
"""The largest number of bytes of a file that one response contains."""
MODEL_HEADER_FILE = "header"
"""The name under which a member with its own learner is offered the safetensors header of the swarm's model."""
MAX_MEMBERSHIP_DAYS = 36_500
MAX_MEMBER_AGGREGATION_WEIGHT = 2**32 - 1
MEMBER_NAME_PATTERN = re.compile(r"\w[\w.-]{0,39}")
"""The pattern of a valid member name, which has at most 40 characters."""
OTHER_PROTOCOL_STATUS = 426
"""The status with which an inviter answers another protocol number. The body is a `ProtocolRefusal`."""


@dataclass(frozen=True, slots=True)
class StandingRequest:
    """A member's question about its membership in the swarm with this contract, in hexadecimal."""

    contract: str
    observer: bool = False
    round: int = 0
    model: str = ""
    """The digest of the newest merged model that the member knows, which `round` has produced."""
    merges: int = 0
    """The number of merges that it knows."""
    roster: list[dict[str, Any]] = field(default_factory=list)
    """Its admission, which a restored founder may lack."""
    release: str = ""
    """The name of a release that it does not know, or "release" for any."""


@dataclass(frozen=True, slots=True)
class StandingResponse:
    """The value of the member's `Standing`, and its invitation as JSON if it needs one to enroll or renew."""

    standing: str
    invitations: list[str] = field(default_factory=list)
    experiment: str = ""
    """The name of the founder's current experiment, if the member has asked about another one."""
    roster: list[dict[str, Any]] = field(default_factory=list)
    """The roster's revocations and moves, which come with `experiment`. Such a member has no other link to the founder.

    Without `experiment`, they are the entries of the `release` that the member has asked for.
    """
    contract: str = ""
    """The contract of `experiment`."""
    wants_history: bool = False
    """Whether the member seems to know more than the founder, and should send a `HistoryRequest`."""
    proposes: str = ""
    """For a co-founder, the name of the experiment whose next contract waits for its signatures."""


@dataclass(frozen=True, slots=True)
class HistoryRequest:
    """What a member can upload to a restored founder. Models are named by their digests."""

    terms: str
    experiment: str
    roster_digest: str
    recorded: list[str]
    """The last merged model and the head in the member's record, if it has one."""
    models: list[str]
    """The models whose files it has."""
    round: int = 0
    model: str = ""
    """The latest model that it has received, which `round` has produced."""
    merges: int = 0
    has_late_verdict: bool = False
    """Whether its record has an expulsion or an acquittal after the last merge."""


@dataclass(frozen=True, slots=True)
class HistoryResponse:
    """The file to upload before asking again, if any, and whether the founder has verified that it is out of date."""

    file: str
    is_outdated: bool
    is_recovering: bool = False
    """Whether a recovery has been ordered, so that nobody needs to act."""


@dataclass(frozen=True, slots=True)
class UploadRequest:
    """The bytes of the wanted file from the offset `at`, in Base64."""

    at: int
    data: str


@dataclass(frozen=True, slots=True)
class FileRequest:
    """A ticket holder's request for the bytes of an offered file, from the offset `at`."""

    proof: str
    file: str
    at: int


@dataclass(frozen=True, slots=True)
class StepRequest:
    """A ticket holder's request for the current offer, with its decision and its signatures so far."""

    proof: str
    yes: bool = False
    declined: bool = False
    agreement: list[str] | None = None
    """The CID of the draft that the holder has signed as a founder, and the signature in hexadecimal."""
    invitations: list[str] = field(default_factory=list)
    """The founders' invitations that the holder has signed, as JSON."""
    protocol: int | None = None
    """The holder's protocol number. A minimal client states none, and neither does a release with protocol 1."""
    can_validate: bool = False
    """The key by which such a release differs from a minimal client."""
    observer: bool = False
    """Whether the holder asks to join without training, so that no round waits for it."""
    seat: bool = False
    """Whether the holder takes a seat that the founder has offered apart from the ticket."""
    table_answer: str = ""
    """Whether the holder `trains` a table without consent, `consents` or `stays_out`."""
    roster: list[dict[str, Any]] = field(default_factory=list)
    """A co-founder's entries that the last proposal's roster lacked."""


@dataclass(frozen=True, slots=True)
class ProtocolRefusal:
    """The inviter's response to a holder with another protocol number."""

    protocol: int


@dataclass(frozen=True, slots=True)
class MembershipOffer:
    """The inviter's response to a prospective member: the swarm's configuration, member names, files to download and
    invitations.
    """

    terms: str
    """The text of `swarm.toml`. Before the founding, it is a draft with placeholders for founders who have not
    presented a ticket.
    """
    you: str
    """The name on the partner's ticket."""
    names: dict[str, str]
    """The members' names, keyed by their addresses in `terms`."""
    days: float
    max_weight: int
    files: dict[str, tuple[int, str]]
    """The size and digest of "program" and "model", and optionally of "parties.toml" and a document such as "purpose.pdf".

    A member with its own learner is offered only "header".
    """
    change: str | None = None
    """The signed change, as JSON, that made the offered training script current. It is None for the original script."""
    waits_for: list[str] = field(default_factory=list)
    """The names of the founders whose signatures may still be missing, on the terms or on the holder's admission."""
    invitations: list[str] = field(default_factory=list)
    """The partner's own invitation as JSON. A founder receives the invitations of all founders."""
    genesis: str | None = None
    """The `Genesis` of the swarm's chain, if the members run it together."""
    seat: bool = False
    """Whether the holder, which has its own learner, is to run a validator of that chain."""
    experiment: str = ""
    """The name of the swarm among its founder's experiments."""
    roster: list[dict[str, Any]] = field(default_factory=list)
    """The entries of that founder's roster, which come with the invitation."""
    merges: int = 0
    """The merges in the experiment's earlier parts, which `terms` does not count."""
    is_proposal: bool = False
    """Whether `terms` wait for the holder's signatures as a co-founder. Until they are deployed, their contract is zero."""
    salt: str = ""
    """The salt of a deployed proposal's EIP-712 domain, in hexadecimal."""
    protocol: int = UNNUMBERED_PROTOCOL
    """The inviter's protocol number."""

    def encode(self) -> bytes:
        return json.dumps(asdict(self)).encode()


_Check = Callable[[Any], bool]
_MAX_FOUNDERS = 64


def _of_type(*types: type) -> _Check:
    return lambda value: type(value) in types


def _is_count(value: object) -> bool:
    return type(value) is int and 0 <= value < 2**32


def _matching(pattern: str | re.Pattern[str]) -> _Check:
    return lambda value: isinstance(value, str) and re.fullmatch(pattern, value) is not None


def _optional(check: _Check) -> _Check:
    return lambda value: value is None or check(value)


def _pair_of(first: _Check, second: _Check) -> _Check:
    return lambda value: isinstance(value, list) and len(value) == 2 and first(value[0]) and second(value[1])


def _list_of(entry: _Check) -> _Check:
    return lambda value: isinstance(value, list) and len(value) <= _MAX_FOUNDERS and all(map(entry, value))


def _object_of(entry: _Check) -> _Check:
    return lambda value: isinstance(value, dict) and all(_TEXT(key) and entry(item) for key, item in value.items())


_TEXT = _matching("[^\ud800-\udfff]*")
_FIELD_CHECKS: Mapping[str, _Check] = {
    "proof": _matching("[0-9a-f]{64}"),
    "file": _TEXT,
    "at": lambda value: type(value) is int and value >= 0,
    "yes": _of_type(bool),
    "can_validate": _of_type(bool),
    "protocol": _is_count,
    "observer": _of_type(bool),
    "table_answer": _TEXT,
    "seat": _of_type(bool),
    "experiment": _matching(f"({EXPERIMENT_NAME_PATTERN.pattern})?"),
    "proposes": _matching(f"({EXPERIMENT_NAME_PATTERN.pattern})?"),
    "release": _matching(f"({EXPERIMENT_NAME_PATTERN.pattern})?"),
    "is_proposal": _of_type(bool),
    "salt": _matching("([0-9a-f]{64})?"),
    "roster": lambda value: isinstance(value, list) and all(isinstance(entry, dict) for entry in value),
    "contract": _matching("([0-9a-f]{40})?"),
    "round": _is_count,
    "merges": _is_count,
    "model": _matching("([0-9a-f]{64})?"),
    "models": _list_of(_matching("[0-9a-f]{64}")),
    "recorded": _list_of(_matching("[0-9a-f]{64}")),
    "roster_digest": _matching("[0-9a-f]{64}"),
    "has_late_verdict": _of_type(bool),
    "wants_history": _of_type(bool),
    "is_recovering": _of_type(bool),
    "is_outdated": _of_type(bool),
    "data": _of_type(str),
    "standing": _TEXT,
    "declined": _of_type(bool),
    "agreement": _optional(_pair_of(_TEXT, _matching("[0-9a-f]{130}"))),
    "invitations": _list_of(_TEXT),
    "terms": _TEXT,
    "you": _matching(MEMBER_NAME_PATTERN),
    "names": _object_of(_TEXT),
    "days": _of_type(int, float),
    "max_weight": _of_type(int),
    "files": _object_of(_pair_of(_of_type(int), _TEXT)),
    "genesis": _optional(_matching(GENESIS_PATTERN)),
    "change": _optional(_TEXT),
    "waits_for": _list_of(_matching(MEMBER_NAME_PATTERN)),
}


def parse_ticket_message[MessageT: DataclassInstance](kind: type[MessageT], body: bytes) -> MessageT:
    """Parse a message from the other side of a ticket, ignoring fields that a later release may have added.

    Raises:
        ValueError: If the body is not a JSON object, or a field is missing or has the wrong form.
    """
    document = parse_untrusted_json(body)
    if not isinstance(document, dict):
        raise ValueError("the message is not a JSON object")
    values: dict[str, Any] = {}
    for spec in fields(kind):
        if spec.name in document or (spec.default is MISSING and spec.default_factory is MISSING):
            values[spec.name] = document.get(spec.name)
            if not _FIELD_CHECKS[spec.name](values[spec.name]):
                raise ValueError(f"`{spec.name}` is missing or invalid")
    return kind(**values)
