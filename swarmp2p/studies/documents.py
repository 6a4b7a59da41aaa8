"""The signed documents that the sites of a consortium exchange (docs/reference/studies.md).

A document is two lines: canonical JSON, and its author's signature. Its ID is the SHA-256 digest of the first line.
"""

import hashlib
import re
from dataclasses import dataclass
from typing import Annotated, Any, ClassVar, Literal, Self, TypeAlias

from pydantic import (
    BaseModel,
    ConfigDict,
    Field,
    JsonValue,
    SerializerFunctionWrapHandler,
    ValidationError,
    field_validator,
    model_serializer,
    model_validator,
)

from swarmp2p.common.identity import Key
from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.control.terms.signed_json import canonical_json, recover_json_signer, sign_json
from swarmp2p.control.validator.program import GENESIS_PATTERN, MIN_VALIDATORS
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.peer.evaluation.signed_results import EvaluationResult
from swarmp2p.programs.study_parameters import VALIDATION_PARAMETER

DOCUMENT_FORMAT_VERSION = 1
MAX_STUDY_BYTES, MAX_DOCUMENT_BYTES = 1 << 20, 1 << 16
"""The maximum sizes of a study proposal and of any other document."""
MAX_SITES, MAX_RUNS, MAX_ATTEMPTS = 64, 200, 1000
"""The maximum numbers of sites in a roster, of runs in a study, and of attempts at one run."""
MAX_CHAINS = 1000
MAX_REASON_LENGTH = 1000
NAME_PATTERN = r"^[A-Za-z0-9][A-Za-z0-9_.=,+-]{0,79}$"
"""The pattern of study names, dataset names and run labels, all of which become directory names."""
ROSTER_ITEM_PATTERN = r"roster-([0-9]{1,9})(?:-([0-9a-f]{8}))?"
"""The pattern of the names under which the inbox lists changes of the roster."""
MAX_ROSTER_LIFETIME = 8 * 86_400
"""The seconds within which a proposed roster must expire, because a signature binds a site until then."""
MAX_CLOCK_DIFFERENCE = 300.0
"""Seconds by which the clocks of two sites may differ."""
_SIGNATURE_DOMAIN = b"swarmp2p consortium document\0"

SiteId: TypeAlias = Annotated[str, Field(pattern=r"^0x[0-9a-f]{40}$")]
"""The address of a key, as lowercase hexadecimal text."""
HexDigest: TypeAlias = Annotated[str, Field(pattern=r"^[0-9a-f]{64}$")]
HexSignature: TypeAlias = Annotated[str, Field(pattern=r"^[0-9a-f]{130}$")]
Name: TypeAlias = Annotated[str, Field(pattern=NAME_PATTERN)]
Reason: TypeAlias = Annotated[str, Field(max_length=MAX_REASON_LENGTH)]
Timestamp: TypeAlias = Annotated[int, Field(ge=0, lt=2**37)]
RunIndex: TypeAlias = Annotated[int, Field(ge=0, lt=MAX_RUNS)]


def site_id(address: bytes) -> SiteId:
    """Format a key's address as documents write it."""
    return f"0x{address.hex()}"


def address_of(site: SiteId) -> bytes:
    """Convert a site's ID back to the 20 bytes of its address."""
    return bytes.fromhex(site[2:])


def is_reserved_study_name(name: str) -> bool:
    """Return whether commands would take `name` for a change of the roster or for a study's ID."""
    return re.fullmatch(f"{ROSTER_ITEM_PATTERN}|[0-9a-f]{{64}}", name) is not None


class StrictModel(BaseModel):
    """An immutable model that rejects unknown keys."""

    model_config = ConfigDict(frozen=True, extra="forbid", allow_inf_nan=False)


class Body(StrictModel):
    """The content of a document. An author has at most one document per kind, `subject` and `variant`."""

    REPLACEABLE: ClassVar[bool] = False
    """Whether a later document replaces the author's earlier one. Otherwise, the first one is final."""
    OPTIONAL_KEYS: ClassVar[tuple[str, ...]] = ()
    """The keys that are left out when empty, because stored documents were signed without them."""

    @model_serializer(mode="wrap")
    def _omit_unused_keys(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        return {key: value for key, value in serialize(self).items() if value or key not in self.OPTIONAL_KEYS}

    @property
    def subject(self) -> str:
        """The key under which documents of this kind are looked up."""
        return ""

    @property
    def variant(self) -> str:
        """The value that distinguishes one author's documents about the same subject."""
        return ""

    @property
    def digest(self) -> str:
        """The SHA-256 digest of the content, which is the same whoever signs it."""
        return hashlib.sha256(canonical_json(self.model_dump(mode="json"))).hexdigest()


# The consortium


class SiteAddress(Body):
    """The hosts and ports at which the author accepts connections, which may be none."""

    REPLACEABLE = True
    kind: Literal["address"] = "address"
    endpoints: tuple[
        tuple[Annotated[str, Field(pattern=r"^[A-Za-z0-9_.:-]{1,253}$")], Annotated[int, Field(ge=1, le=65535)]], ...
    ] = Field(max_length=8)


class Roster(Body):
    """The author's vote for the next list of sites. It takes effect once enough sites have signed the same content."""

    kind: Literal["roster"] = "roster"
    number: int = Field(ge=0)
    previous: HexDigest
    """The digest of the previous roster. For roster 0, it is the consortium's ID."""
    sites: dict[SiteId, Annotated[str, Field(max_length=80)]] = Field(min_length=1, max_length=MAX_SITES)
    """The sites' names by key."""
    expires: Timestamp
    """The time after which no site adds its signature."""

    @property
    def variant(self) -> str:
        return self.digest


class RosterChange(Body):
    """A proposal to add a key to the roster, remove one, or both. It does not count as the author's vote."""

    REPLACEABLE = True
    kind: Literal["roster-change"] = "roster-change"
    name: Annotated[str, Field(min_length=1, max_length=80)]
    """The name of the added site, or else the removed key."""
    add: SiteId | None
    remove: SiteId | None
    expires: Timestamp

    @property
    def variant(self) -> str:
        return self.name.casefold()


class ChainChoice(Body):
    """The author's consent to run a node of one chain, which the first such document also proposes to the others."""

    REPLACEABLE = True
    kind: Literal["chain"] = "chain"
    number: int = Field(ge=1, le=MAX_CHAINS)
    """A chain that is meant to replace others has a higher number."""
    genesis: Annotated[str, Field(pattern=GENESIS_PATTERN)]


class ChainDeparture(Body):
    """The author's request to be voted out of a chain. Without a `genesis`, it takes back an earlier request."""

    REPLACEABLE = True
    kind: Literal["chain-departure"] = "chain-departure"
    genesis: Annotated[str, Field(pattern=GENESIS_PATTERN)] | None


# Documents about chains of evmd nodes. They have no effect, but are part of the signed record of stored consortia.


class ValidatorProposal(Body):
    """A proposal that every site in the roster runs a CometBFT validator. The document's ID identifies their chain."""

    kind: Literal["validators"] = "validators"
    number: int = Field(ge=1, le=1000)
    """The proposal's number. Its chain replaces those of proposals with lower numbers once all sites have set it up."""
    sites: tuple[SiteId, ...] = Field(min_length=MIN_VALIDATORS, max_length=MAX_SITES)
    evmd_version: Annotated[str, Field(pattern=r"^[0-9][0-9A-Za-z.+-]{0,63}$")]

    @property
    def variant(self) -> str:
        return str(self.number)


class AboutValidators(Body):
    """A document that only the sites of one proposal of validators may write."""

    proposal: HexDigest

    @property
    def subject(self) -> str:
        return self.proposal


class ValidatorKeys(AboutValidators):
    """The author's consent to run a validator, with the parts of its signed staking transaction (gentx) that may vary.

    Every site rebuilds the transaction from these fields, so a site cannot put anything else into the genesis file.
    """

    kind: Literal["validator-keys"] = "validator-keys"
    node_id: Annotated[str, Field(pattern=r"^[0-9a-f]{40}$")]
    account: Annotated[str, Field(pattern=r"^cosmos1[02-9ac-hj-np-z]{38}$")]
    operator: Annotated[str, Field(pattern=r"^cosmosvaloper1[02-9ac-hj-np-z]{38}$")]
    account_key: Annotated[str, Field(pattern=r"^[A-Za-z0-9+/]{44}$")]
    consensus_key: Annotated[str, Field(pattern=r"^[A-Za-z0-9+/]{43}=$")]
    signature: Annotated[str, Field(pattern=r"^[A-Za-z0-9+/]{87}=$")]

    @model_validator(mode="after")
    def _check_addresses(self) -> Self:
        if self.account[-38:-6] != self.operator[-38:-6]:  # Bech32 addresses end with a checksum of six characters.
            raise ValueError("the validator's operator address and staking address must belong to the same account")
        return self


class ValidatorGenesis(AboutValidators):
    """The SHA-256 digest of the genesis file that the author has derived from all sites' keys."""

    kind: Literal["validator-genesis"] = "validator-genesis"
    sha256: HexDigest


# Studies


class PlannedRun(StrictModel):
    """One training run of a study."""

    label: Name
    params: dict[str, JsonValue] = Field(default_factory=dict)
    """The values that the training script reads with `swarmp2p.run_config()`."""
    held_out: SiteId | None = None
    """The site that does not train, and evaluates the final model instead."""
    not_before: Timestamp = 0
    start_from: RunIndex | None = None
    """The index of the earlier run from whose best model this one starts."""


class Study(Body):
    """A proposal of a finite list of runs. The author is the proposer, and the document's ID identifies the study."""

    OPTIONAL_KEYS = ("validation_sites",)
    kind: Literal["study"] = "study"
    nonce: Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]
    name: Name
    program: HexDigest
    """The digest of the training script's bundle."""
    sites: tuple[SiteId, ...] = Field(min_length=2, max_length=MAX_SITES)
    validation_sites: tuple[SiteId, ...] = Field(default=(), max_length=MAX_SITES)
    """Those of `sites` that train in no run, and only evaluate each run's best model."""
    dataset: Name
    tell: Literal["numbers", "table", "exact"] | None
    lend: bool
    terms: dict[Annotated[str, Field(pattern=r"^[1-9][0-9]?$")], str]
    """A complete draft manifest for each number of sites with which a run may train. Use it through `StudyTerms`."""
    continue_after: int = Field(ge=1, le=10**7)
    """The seconds of a site's absence after which the others continue without it."""
    expires: Timestamp
    """The time after which no run starts."""
    max_model_size: int = Field(ge=1)
    """The limit in bytes on the model of any run."""
    chain: Literal["embedded", "validators"] = "embedded"
    runs: tuple[PlannedRun, ...] = Field(min_length=1, max_length=MAX_RUNS)

    @property
    def variant(self) -> str:
        return self.nonce

    def training_sites(self, index: int) -> tuple[SiteId, ...]:
        """Return the sites that are planned to train in a run."""
        return tuple(
            site for site in self.sites if site != self.runs[index].held_out and site not in self.validation_sites
        )

    def evaluating_sites(self, index: int) -> tuple[SiteId, ...]:
        """Return the sites that evaluate a run's best model without having trained it."""
        training = self.training_sites(index)
        return tuple(site for site in self.sites if site not in training)

    def params_at(self, site: SiteId, index: int) -> dict[str, JsonValue]:
        """Return what `swarmp2p.run_config()` gives the script of one site in a run."""
        return self.runs[index].params | ({VALIDATION_PARAMETER: True} if site in self.validation_sites else {})

    def permits(self, index: int, sites: tuple[SiteId, ...]) -> bool:
        """Return whether a run may train with exactly `sites`, which must be a majority in the planned order."""
        planned = self.training_sites(index)
        is_subset = sites == tuple(site for site in planned if site in sites)
        return is_subset and 2 * len(sites) > len(planned) and str(len(sites)) in self.terms

    @model_validator(mode="after")
    def _check_consistency(self) -> Self:
        if len({*self.sites}) != len(self.sites):
            raise ValueError("a site is listed twice")
        if len({*self.validation_sites} & {*self.sites}) != len(self.validation_sites):
            raise ValueError("a validation site is listed twice, or is not in the study")
        if len({run.label.casefold() for run in self.runs}) != len(self.runs):
            raise ValueError("two runs have the same label")
        if any(int(count) < 2 for count in self.terms):
            raise ValueError("a run needs at least two sites")
        for index, run in enumerate(self.runs):
            if run.held_out not in (None, *self.sites):
                raise ValueError(f"the run {run.label} holds out a site that is not in the study")
            if run.start_from is not None and run.start_from >= index:
                raise ValueError(f"the run {run.label} must be listed after the run that provides its initial model")
            if not self.permits(index, self.training_sites(index)):
                raise ValueError(
                    f"the run {run.label} would train at {len(self.training_sites(index))} sites, but the study "
                    f"has no swarm settings for that many sites"
                )
        return self


class AboutStudy(Body):
    """A document that only the sites of one study may write and read."""

    study: HexDigest

    @property
    def subject(self) -> str:
        return self.study


class Approval(AboutStudy):
    """The author's consent to all runs of a study."""

    kind: Literal["approval"] = "approval"


class Refusal(AboutStudy):
    """The author's refusal of a study, or its withdrawal after an approval. Either ends the study."""

    kind: Literal["refusal"] = "refusal"
    reason: Reason


class Resumption(AboutStudy):
    """A request to continue a study that was paused after consecutive failures."""

    REPLACEABLE = True
    kind: Literal["resumption"] = "resumption"
    after_run: RunIndex
    """The last run whose failure no longer counts toward a pause."""


# Runs


class AboutRun(AboutStudy):
    """A document about one run of a study."""

    run: RunIndex

    @property
    def subject(self) -> str:
        return f"{self.study}/{self.run}"


class Start(AboutRun):
    """The beginning of an attempt, which is one swarm. The author hosts its chain, and the document's ID identifies it."""

    kind: Literal["start"] = "start"
    number: int = Field(ge=1, le=MAX_ATTEMPTS)
    """The attempt's number. It supersedes all attempts at the same run with lower numbers."""
    sites: tuple[SiteId, ...] = Field(max_length=MAX_SITES)
    previous: HexDigest | None
    """The attempt that this one continues."""
    rounds_done: int = Field(ge=0)
    """The number of rounds that earlier attempts have merged into `model`."""
    model: HexDigest
    model_size: int = Field(ge=1)

    @property
    def variant(self) -> str:
        return str(self.number)


class Failure(AboutRun):
    """The author's report that a run cannot be completed, which ends the run at all sites."""

    kind: Literal["failure"] = "failure"
    reason: Reason


class Evaluation(AboutRun):
    """The metric of a run's best model at a site that did not train it, or None if the site discloses none."""

    OPTIONAL_KEYS = ("result",)
    kind: Literal["evaluation"] = "evaluation"
    model: HexDigest
    metric: float | None
    result: EvaluationResult | None = None
    """A validation site's results, as far as the study's `tell` discloses them."""

    @field_validator("result", mode="before")
    @classmethod
    def _parse_result(cls, value: object) -> object:
        return EvaluationResult.model_validate_json(canonical_json(value)) if isinstance(value, dict) else value


class AboutAttempt(AboutStudy):
    """A document that only the sites of one attempt may write."""

    attempt: HexDigest

    @property
    def subject(self) -> str:
        return self.attempt


class Join(AboutAttempt):
    """The author's commitment to an attempt, with the key that acts for it in that swarm alone."""

    kind: Literal["join"] = "join"
    key: SiteId


class Abort(AboutAttempt):
    """The author's refusal to join or continue an attempt. The run is then attempted again."""

    kind: Literal["abort"] = "abort"
    reason: Reason


class ManifestSignature(AboutAttempt):
    """The founder's signature of the manifest that the author has derived from the study."""

    kind: Literal["signature"] = "signature"
    signature: HexSignature


class Deployment(AboutAttempt):
    """The manifest of the attempt's only contract, as TOML. Only the host writes it."""

    kind: Literal["deployment"] = "deployment"
    manifest: str


class InvitationSignatures(AboutAttempt):
    """The author's signatures of the invitations to an attempt's swarm, by invited key."""

    kind: Literal["invitations"] = "invitations"
    signatures: dict[SiteId, HexSignature] = Field(max_length=MAX_SITES)


class Completion(AboutAttempt):
    """The author's report that the swarm has stopped and that it has the results."""

    kind: Literal["completion"] = "completion"


class Closure(AboutAttempt):
    """The host's report that it has shut down a finished attempt's chain."""

    kind: Literal["closure"] = "closure"


BODY_TYPES: dict[str, type[Body]] = {
    body_type.model_fields["kind"].default: body_type
    for body_type in (
        Roster, RosterChange, SiteAddress, ChainChoice, ChainDeparture, ValidatorProposal, ValidatorKeys, ValidatorGenesis,
        Study, Approval, Refusal, Resumption, Start, Join, Abort, ManifestSignature, Deployment,
        InvitationSignatures, Completion, Closure, Failure, Evaluation,
    )
}  # fmt: skip
"""The body types by kind. A document only refers to documents of kinds that come earlier."""


class _Envelope(StrictModel):
    version: int
    consortium: HexDigest
    author: SiteId
    time: Timestamp
    body: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Document[BodyT: Body]:
    """A document whose signature has been verified. `time` is its author's Unix time of signing."""

    id: str
    author: SiteId
    time: int
    body: BodyT
    size: int

    @property
    def sort_key(self) -> tuple[int, int, int, str]:
        """A key that sorts a document after those that it refers to."""
        number = self.body.number if isinstance(self.body, Roster | Start) else 0
        return [*BODY_TYPES.values()].index(type(self.body)), number, self.time, self.id


def sign_document(body: Body, key: Key, consortium: str, time: int) -> bytes:
    """Sign `body` for one consortium, and return the serialized document."""
    envelope = {
        "version": DOCUMENT_FORMAT_VERSION,
        "consortium": consortium,
        "author": site_id(key.address),
        "time": time,
    }
    content = canonical_json(envelope | {"body": body.model_dump(mode="json")})
    return b"%s\n%s\n" % (content, sign_json(content, key, _SIGNATURE_DOMAIN).encode())


def parse_document(data: bytes, consortium: str) -> Document[Body]:
    """Parse an untrusted document and verify its signature. Whether the author may write it is not checked.

    Raises:
        MessageRefused: If the document is too large, malformed, forged or meant for another consortium.
    """
    _require_size(data, MAX_STUDY_BYTES)
    try:
        content, signature = data.removesuffix(b"\n").split(b"\n")
        signer = recover_json_signer(content, signature.decode("latin-1"), _SIGNATURE_DOMAIN)
        fields = parse_untrusted_json(content)
        if isinstance(fields, dict) and fields.get("version") != DOCUMENT_FORMAT_VERSION:
            raise MessageRefused("The document has an unknown format version.", "Upgrade swarmp2p at this site.")
        envelope = _Envelope.model_validate(fields)
        if signer != address_of(envelope.author):
            raise MessageRefused("The document was not signed by the site that it names as its author.")
        if envelope.consortium != consortium:
            raise MessageRefused("The document belongs to another consortium.")
        body_type = BODY_TYPES.get(str(envelope.body.get("kind")))
        if body_type is None:
            raise MessageRefused("The document is of an unknown kind.", "Upgrade swarmp2p at this site.")
        body = body_type.model_validate(envelope.body)
        if canonical_json(envelope.model_dump() | {"body": body.model_dump(mode="json")}) != content:
            raise ValueError("its JSON encoding is not in canonical form")
    except ValidationError as error:
        raise MessageRefused(f"The document is malformed: {describe_validation_error(error)}.") from None
    except (ValueError, RecursionError) as error:
        raise MessageRefused(f"The document is malformed: {escape_to_single_line(str(error)[:200])}.") from None
    if not isinstance(body, Study):
        _require_size(data, MAX_DOCUMENT_BYTES)
    return Document(hashlib.sha256(content).hexdigest(), envelope.author, envelope.time, body, len(data))


def describe_validation_error(error: ValidationError) -> str:
    """Describe the first problem that validation found, on one line and with the key that it concerns."""
    first = error.errors()[0]
    location, problem = ".".join(map(str, first["loc"])), first["msg"].removeprefix("Value error, ")
    return escape_to_single_line(f"{location}: {problem}" if location else problem)[:300]


def _require_size(data: bytes, limit: int) -> None:
    if len(data) > limit:
        raise MessageRefused(f"The document is too large: {len(data):,} bytes (limit: {limit:,} bytes).")
