"""Signed statements about members' evaluations, and their storage in a home (docs/reference/protocol.md, section 14).

Each statement is a file that is identified by its CID. Nothing in a file is trusted until this module has validated it.
"""

import json
import logging
import threading
import time
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Annotated, Any, Literal, TypeAlias

from coincurve import PublicKey
from pydantic import AfterValidator, BaseModel, ConfigDict, Field, SerializerFunctionWrapHandler, model_serializer

from swarmp2p.common.files import open_atomic_write
from swarmp2p.common.home import shared_evaluations_folder
from swarmp2p.common.identity import Key, address_from_public_key, keccak256, recover_public_key
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import MessageRefused
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json
from swarmp2p.dataplane.content.unixfs import cid_text, hash_bytes
from swarmp2p.dataplane.network.messages import MAX_SIGNED_EVALUATION_REPORT_BYTES
from swarmp2p.ml.detailed_results import DetailedResults
from swarmp2p.ml.metrics import MAX_CLASS_OR_METRIC_NAME_LENGTH, ClassifierTestResults, is_valid_class_or_metric_name

_log = logging.getLogger(__name__)

MAX_BROADCAST_STATEMENT_BYTES = 1 << 24
"""The maximum size in bytes of a statement that is sent to all members."""
RETAINED_FILES_PER_MEMBER_BY_KIND = {"table": 1, "request": 16, "answer": 32}
"""The number of each member's newest statements that are kept, by kind."""
RECENT_ROUNDS_IN_RESULTS_TABLE = 3
"""The number of recent rounds whose models appear in a table, in addition to the best model."""
MAX_RESULTS_PER_TABLE, MAX_METRICS_PER_RESULT = 300, 100


def _validate_single_line(text: str) -> str:
    if not text.isprintable():
        raise ValueError("the value must be a single line of printable text")
    return text


def _validate_single_line_name(text: str) -> str:
    if not is_valid_class_or_metric_name(text):
        raise ValueError(
            f"a class or metric name must be a single line of 1 to {MAX_CLASS_OR_METRIC_NAME_LENGTH} characters"
        )
    return text


def _validate_public_key(text: str) -> str:
    PublicKey(bytes.fromhex(text))
    return text


SingleLineName: TypeAlias = Annotated[str, AfterValidator(_validate_single_line_name)]
Cid: TypeAlias = Annotated[str, Field(pattern=r"^b[a-z2-7]{58}$")]
AccountAddressHex: TypeAlias = Annotated[str, Field(pattern=r"^0x[0-9a-f]{40}$")]
PublicKeyHex: TypeAlias = Annotated[str, Field(pattern=r"^[0-9a-f]{66}$"), AfterValidator(_validate_public_key)]
SecureSumNonceHex: TypeAlias = Annotated[str, Field(pattern=r"^[0-9a-f]{32}$")]


class EvaluationStatementBaseModel(BaseModel):
    """The base class of the pydantic models that make up the members' signed evaluation files (statements). It ignores
    keys that a later release adds.
    """

    model_config = ConfigDict(frozen=True, strict=True, allow_inf_nan=False)


class EvaluatedModel(EvaluationStatementBaseModel):
    """The identity of an evaluated model, which is either a merged model or a member's local model."""

    model: Cid
    round: int = Field(default=0, ge=0, lt=2**64)
    """The round that merged the model, or, for a local model, the round in which the swarm stopped."""
    trained_by: AccountAddressHex | None = None
    """The node key of the member that trained a local model, or None for a merged model."""
    alone: bool = False
    """Whether the member trained its local model without the swarm. Otherwise, the model is its last update."""


class EvaluationResult(EvaluatedModel):
    """A member's evaluation result for one model."""

    numbers: dict[SingleLineName, float] = Field(default={}, max_length=MAX_METRICS_PER_RESULT)
    """The metrics that the learner's `evaluate` returned, by name."""
    scores: ClassifierTestResults | None = None
    correlations: dict[SingleLineName, Annotated[float, Field(ge=-1, le=1)]] = Field(
        default={}, max_length=MAX_METRICS_PER_RESULT
    )
    """The correlation of this model's errors with those of the best merged model, by metric."""
    details: DetailedResults | None = None
    """Calibration, subgroups and per-case scores, for the best merged model only."""
    is_redacted: bool = False
    """Whether the member has withheld its counts and some metrics, because they would reveal a small count."""

    @model_serializer(mode="wrap")
    def _omit_unused_keys(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Leave out the keys that an exact result does not use. A study's signed documents must serialize as stored."""
        fields: dict[str, Any] = serialize(self)
        details = fields.get("details") or {}
        for owner, key in ((fields, "is_redacted"), (details, "omits_subgroups"), (details.get("risks"), "merged")):
            if owner and not owner.get(key):
                owner.pop(key, None)
        return fields


def select_reportable_metrics(numbers: Mapping[str, float]) -> dict[str, float]:
    """Return the metrics with valid names, up to the number that an `EvaluationResult` can hold."""
    valid = [(name, value) for name, value in numbers.items() if is_valid_class_or_metric_name(name)]
    return dict(valid[:MAX_METRICS_PER_RESULT])


class SecureSumContribution(EvaluationStatementBaseModel):
    """A member's masked test results for one model, which reveal only their sum over all sites. See
    `peer.evaluation.masked_sums`.
    """

    model: Cid
    round: int = Field(ge=0, lt=2**64)
    classes: tuple[SingleLineName, ...]
    nonce: SecureSumNonceHex
    roster: dict[AccountAddressHex, SecureSumNonceHex] = {}
    """The nonce of each member in the masking group, including this one. It is empty until the group is known."""
    masked: str = ""


class ResultsTable(EvaluationStatementBaseModel):
    """All evaluation results that a member discloses. A later table replaces an earlier one.

    `tells` is the disclosure level: "numbers" for plain metrics, "table" for metrics with counts and correlations, or
    "sums" for only a masked contribution (`share`) to a sum over all sites. `loan` identifies the local model that the
    member shares for evaluation.
    """

    kind: Literal["table"] = "table"
    tells: Literal["numbers", "table", "sums"]
    results: tuple[EvaluationResult, ...] = Field(default=(), max_length=MAX_RESULTS_PER_TABLE)
    lends: bool = False
    """Whether the member will share its local model for evaluation once the swarm has stopped."""
    loan: EvaluatedModel | None = None
    share: SecureSumContribution | None = None
    final: Cid | None = None
    """The final model of the stopped swarm, set once this member has nothing left to evaluate."""
    packages: dict[SingleLineName, SingleLineName] = Field(default={}, max_length=MAX_METRICS_PER_RESULT)


class PredictionRequest(EvaluationStatementBaseModel):
    """A request that the members send their predictions for each test example. It gives its purpose (`why`) and the
    public keys of the readers, who may decrypt them.
    """

    kind: Literal["request"] = "request"
    why: Annotated[str, Field(min_length=1, max_length=500), AfterValidator(_validate_single_line)]
    readers: tuple[PublicKeyHex, ...] = Field(min_length=1, max_length=16)

    @property
    def accounts(self) -> list[Address]:
        """The Ethereum addresses of the readers' node keys, which may decrypt the requested predictions."""
        return [address_from_public_key(PublicKey(bytes.fromhex(reader))) for reader in self.readers]


class EncryptedPredictionsResponse(EvaluationStatementBaseModel):
    """A member's encrypted predictions for each of its test examples, in response to a request for them. See
    `peer.evaluation.predictions`.
    """

    kind: Literal["answer"] = "answer"
    request: Cid
    sender: PublicKeyHex
    """An ephemeral public key that was generated for this answer only."""
    keys: dict[AccountAddressHex, Annotated[str, Field(max_length=200)]] = Field(max_length=16)
    """The key that decrypts `sealed`, encrypted separately for each reader."""
    sealed: str
    """The encrypted predictions, in Base64."""


class _SignedStatementContent(EvaluationStatementBaseModel):
    chain: int
    contract: AccountAddressHex
    time: int = Field(ge=0, lt=2**45)
    says: ResultsTable | PredictionRequest | EncryptedPredictionsResponse = Field(discriminator="kind")


@dataclass(frozen=True, slots=True)
class Statement[StatementBodyT: (ResultsTable, PredictionRequest, EncryptedPredictionsResponse)]:
    """A member's evaluation results, request for predictions, or answer to one, read from a file with a valid
    signature. `says` is that content.
    """

    cid: str
    public: bytes
    """The public key that signed the statement."""
    member: Address
    time: int
    """The signing time in Unix milliseconds, according to the signer's clock."""
    says: StatementBodyT

    def is_for(self, member: Address) -> bool:
        """Return whether `member` may receive this signed evaluation file. One with encrypted predictions is only for
        their intended readers and its author.
        """
        return (
            not isinstance(self.says, EncryptedPredictionsResponse)
            or format_address_as_hex(member) in self.says.keys
            or member == self.member
        )


format_address_as_hex = to_hex
"""Format an address as a lowercase hexadecimal string with a `0x` prefix."""


def statements_of_kind[StatementBodyT: (ResultsTable, PredictionRequest, EncryptedPredictionsResponse)](
    statements: Iterable[Statement[Any]], kind: type[StatementBodyT]
) -> list[Statement[StatementBodyT]]:
    """Return the signed evaluation files (statements) whose content has the type `kind`, such as `ResultsTable`, oldest
    first.
    """
    return sorted(
        (statement for statement in statements if isinstance(statement.says, kind)),
        key=lambda statement: (statement.time, statement.cid),
    )


def _canonical_json(value: Any) -> bytes:
    return json.dumps(value, sort_keys=True, separators=(",", ":"), allow_nan=False).encode()


def _signing_digest(content: bytes) -> bytes:
    """Return the EIP-191 digest of a text, as wallets sign it, so that any Ethereum library can verify a statement."""
    return keccak256(b"\x19Ethereum Signed Message:\n%d%s" % (len(content), content))


def _cid_of_bytes(data: bytes) -> str:
    return cid_text(hash_bytes(data).digest, len(data))


def parse_and_verify_signed_statement(data: bytes, manifest: Manifest) -> Statement[Any]:
    """Parse a signed file with evaluation results, a request for predictions, or an answer to one (a statement), and
    verify its signature. This does not check that the signer is a member.

    Raises:
        MessageRefused: If the data is not a valid statement of this swarm, or is too large.
    """
    try:
        document = parse_untrusted_json(data)
        content, signature = _canonical_json(document["statement"]), bytes.fromhex(document["signature"])
        if data != _canonical_json({"version": 1, "statement": document["statement"], "signature": signature.hex()}):
            raise ValueError("the file is not in the expected format (canonical JSON, format version 1)")
        parsed: Any = _SignedStatementContent.model_validate_json(content)
    except (ValueError, KeyError, TypeError) as error:
        raise MessageRefused(
            f"Could not parse the signed evaluation file: {' '.join(str(error).split())!r:.200}."
        ) from None
    public = recover_public_key(_signing_digest(content), signature)
    if public is None or (parsed.chain, parsed.contract) != (
        manifest.chain_id,
        format_address_as_hex(manifest.contract),
    ):
        raise MessageRefused("The evaluation file has an invalid signature or belongs to another swarm.")
    if len(data) > (
        MAX_SIGNED_EVALUATION_REPORT_BYTES
        if isinstance(parsed.says, EncryptedPredictionsResponse)
        else MAX_BROADCAST_STATEMENT_BYTES
    ):
        raise MessageRefused(f"The signed evaluation file ({len(data):,} bytes) exceeds the size limit.")
    return Statement(_cid_of_bytes(data), public.format(), address_from_public_key(public), parsed.time, parsed.says)


class EvaluationStatementStore:
    """The directory in which a peer keeps one swarm's statements: the members' signed evaluation results, requests for
    predictions, and answers to them.

    CLI commands may add statements while a peer is running. All methods block and are thread-safe.
    """

    def __init__(self, home: Path, manifest: Manifest) -> None:
        self.folder, self._manifest = shared_evaluations_folder(home, manifest.contract), manifest
        self._cache: dict[Path, Statement[Any] | None] = {}
        self._lock = threading.Lock()

    def path(self, cid: str) -> Path:
        """Return the path at which the signed evaluation file (statement) with the given content ID is stored."""
        return self.folder / f"{cid}.json"

    def statements(self) -> list[Statement[Any]]:
        """Return the stored signed evaluation files (statements) that no newer ones have replaced.

        Encrypted predictions (the `sealed` field) are omitted. Use `read_full` to get them.
        """
        with self._lock:
            paths = sorted(self.folder.glob("b*.json"))
            self._cache = {
                path: self._cache[path] if path in self._cache else self._read_or_skip(path) for path in paths
            }
            return [*_newest_statements(filter(None, self._cache.values()))]

    def _read_or_skip(self, path: Path) -> Statement[Any] | None:
        try:
            statement = self.read_full(path.stem)
        except FileNotFoundError:
            return None
        except (MessageRefused, OSError) as error:
            _log.warning("Skipped the signed evaluation file %s: %s", path, error)
            return None
        return _without_ciphertext(statement)

    def read_full(self, cid: str) -> Statement[Any]:
        """Read and verify the signed evaluation file (statement) with the given content ID, including any encrypted
        predictions.

        Raises:
            OSError: If the file cannot be read.
            MessageRefused: If the file is not a valid statement with that CID.
        """
        statement = parse_and_verify_signed_statement(self.path(cid).read_bytes(), self._manifest)
        if statement.cid != cid:
            raise MessageRefused("The content of the signed evaluation file does not match the hash in its file name.")
        return statement

    def add(self, data: bytes, verified: Statement[Any] | None = None) -> None:
        """Store an evaluation file (statement) whose signature is already verified, and delete the older ones that it
        replaces.

        Raises:
            QuotaExceeded: If the disk is full.
            OSError: If the file cannot be written.
        """
        self.folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        added = self.path(_cid_of_bytes(data) if verified is None else verified.cid)
        with open_atomic_write(added) as file:
            file.write(data)
        if verified is not None:
            with self._lock:
                self._cache[added] = _without_ciphertext(verified)
        self.statements()  # This adds other processes' files to the cache.
        with self._lock:  # Choose and delete in one step, because another thread may have added a statement.
            current_cids = {statement.cid for statement in _newest_statements(filter(None, self._cache.values()))}
            for path, cached in self._cache.items():
                if cached is not None and cached.cid not in current_cids:
                    path.unlink(missing_ok=True)

    def sign_and_add(
        self, body: ResultsTable | PredictionRequest | EncryptedPredictionsResponse, key: Key
    ) -> Statement[Any]:
        """Sign `body` (evaluation results, a request for predictions, or an answer to one) with `key`, and store and
        return the resulting statement.

        Raises:
            MessageRefused: If the statement is too large.
            QuotaExceeded: If the disk is full.
            OSError: If the file cannot be written.
        """
        latest_time = max(
            (existing.time for existing in self.statements() if existing.member == key.address), default=0
        )
        swarm_id = {"chain": self._manifest.chain_id, "contract": format_address_as_hex(self._manifest.contract)}
        content = swarm_id | {
            "time": max(latest_time + 1, int(time.time() * 1000)),
            "says": body.model_dump(mode="json"),
        }
        signature = key.sign(_signing_digest(_canonical_json(content)))
        data = _canonical_json({"version": 1, "statement": content, "signature": signature.hex()})
        statement = parse_and_verify_signed_statement(data, self._manifest)
        self.add(data, statement)
        return statement


def _without_ciphertext(statement: Statement[Any]) -> Statement[Any]:
    if isinstance(statement.says, EncryptedPredictionsResponse):
        return replace(statement, says=statement.says.model_copy(update={"sealed": ""}))
    return statement


def _newest_statements(statements: Iterable[Statement[Any]]) -> Iterator[Statement[Any]]:
    counts: dict[tuple[Address, str], int] = {}
    for statement in sorted(statements, key=lambda statement: (statement.time, statement.cid), reverse=True):
        group = statement.member, statement.says.kind
        counts[group] = counts.get(group, 0) + 1
        if counts[group] <= RETAINED_FILES_PER_MEMBER_BY_KIND[statement.says.kind]:
            yield statement
