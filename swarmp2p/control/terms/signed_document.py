"""The base class of documents that several people sign, such as invitations and ballots (docs/reference/protocol.md,
section 7).
"""

import json
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path
from typing import Any, ClassVar, Self

from swarmp2p.common.files import describe_json_error, expand_user, open_atomic_write, read_file_prefix
from swarmp2p.common.identity import Key, keccak256, recover_vote_or_invite_signer
from swarmp2p.control.terms.manifest_schema import (
    ADDRESS_FORMAT,
    ManifestValueFormat,
    make_hex_value_format,
    make_integer_value_format,
)
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import SwarmError
from swarmp2p.core.file_detection import detect_unexpected_file_type
from swarmp2p.core.messages import Invite, ProgramChange, Vote
from swarmp2p.core.types import Address
from swarmp2p.core.untrusted_json import parse_untrusted_json

MAX_DOCUMENT_BYTES = 64 * 1024
MAX_SIGNATURES = 256
_YEAR_10000_TIMESTAMP = 253_402_300_800


def make_uint_value_format(bits: int) -> ManifestValueFormat:
    """Return the parser and serializer for an unsigned integer of at most `bits` bits."""
    return make_integer_value_format(0, 2**bits - 1)


def _parse_signature(value: Any) -> Any:
    """Parse a 65-byte ECDSA signature, or a contract wallet's longer one (see `recover_vote_or_invite_signer`)."""
    return make_hex_value_format(max(65, len(str(value)) // 2 - 1), "a signature").read(value)


def format_timestamp(timestamp: int) -> str:
    """Format a Unix time as a readable UTC date and time."""
    return (
        f"{datetime.fromtimestamp(timestamp, UTC):%Y-%m-%d %H:%M} UTC"
        if timestamp < _YEAR_10000_TIMESTAMP
        else "a date after the year 9999"
    )


@dataclass(frozen=True, slots=True)
class SignedDocument[SignedMessageBodyT: (Invite, Vote, ProgramChange)]:
    """A signed document: a message body with its signatures, valid for one contract on one chain.

    Subclasses such as `Invitation` and `Ballot` define the type of the body.
    """

    NAME: ClassVar[str]
    """The document's name in messages, including the article."""
    KIND: ClassVar[str]
    """The JSON key under which the file stores the body."""
    FIELDS: ClassVar[Mapping[str, ManifestValueFormat]]
    """The format of each field of the body."""
    MAKE: ClassVar[Callable[..., Any]]
    """The constructor of the body."""
    REFUSED: ClassVar[type[SwarmError]]
    """The error class that is raised for an invalid document of this type."""
    MEND: ClassVar[str]
    """The hint that accompanies such an error."""

    chain_id: int
    contract: Address
    body: SignedMessageBodyT
    signatures: tuple[bytes, ...] = ()

    def signed(self, key: Key, domain: bytes) -> Self:
        """Sign the document.

        Args:
            key: The key to sign with.
            domain: The contract's EIP-712 domain separator.

        Returns:
            A copy of the document with the signature added.
        """
        signature = key.sign(signing_digest(self.body, domain, keccak256))
        return replace(self, signatures=(*self.signatures, signature))

    def signers(self, domain: bytes) -> list[Address | None]:
        """Recover the signer of each signature.

        Args:
            domain: The contract's EIP-712 domain separator.

        Returns:
            The signers in the order of the signatures, with None for an invalid signature.
        """
        digest = signing_digest(self.body, domain, keccak256)
        return [recover_vote_or_invite_signer(digest, signature) for signature in self.signatures]

    def by_signer(self, domain: bytes) -> dict[Address, bytes]:
        """Index the signatures by signer.

        Args:
            domain: The contract's EIP-712 domain separator.

        Returns:
            The signature of each signer.

        Raises:
            SwarmError: A signature is forged or damaged. The error is of the class `REFUSED`.
        """
        signatures: dict[Address, bytes] = {}
        for signer, signature in zip(self.signers(domain), self.signatures, strict=True):
            if signer is None:
                raise self.REFUSED(
                    f"Invalid signature on {self.NAME}: the signature is forged or corrupted.", self.MEND
                )
            signatures[signer] = signature
        return signatures

    def with_signatures(self, signatures: Iterable[bytes]) -> Self:
        """Add signatures to the document, ignoring those that it already has.

        Args:
            signatures: The signatures to add. They are not verified.

        Returns:
            A copy of the document with all signatures.

        Raises:
            SwarmError: There would be more than `MAX_SIGNATURES`. The error is of the class `REFUSED`.
        """
        joined = tuple(dict.fromkeys((*self.signatures, *signatures)))
        if len(joined) > MAX_SIGNATURES:
            raise self.REFUSED(
                f"Too many signatures on {self.NAME}: it has {len(joined)}, but the limit is {MAX_SIGNATURES}.",
                self.MEND,
            )
        return replace(self, signatures=joined)

    def to_json(self) -> str:
        """Serialize the document.

        Returns:
            The JSON text of the document's file.
        """
        body = {name: _to_json_value(getattr(self.body, name)) for name in self.FIELDS}
        document = {
            "version": 1,
            "chain_id": self.chain_id,
            "contract": _to_json_value(self.contract),
            self.KIND: body,
            "signatures": [_to_json_value(signature) for signature in self.signatures],
        }
        return json.dumps(document, indent=2) + "\n"

    def save(self, path: str | Path) -> None:
        """Write the document atomically as JSON.

        Args:
            path: The file to write.

        Raises:
            SwarmError: The file cannot be written. The error is of the class `REFUSED`, or `QuotaExceeded` for a full
                disk.
        """
        path = expand_user(path)
        try:
            with open_atomic_write(path, flush=False, mode=0o666) as file:
                file.write(self.to_json().encode())
        except OSError as error:
            raise self.REFUSED(
                f"Could not write {path}: {error.strerror}.", "Choose a different output path."
            ) from None

    @classmethod
    def load(cls, path: str | Path) -> Self:
        """Read a document from a file.

        Args:
            path: The file that `save` wrote.

        Returns:
            The document.

        Raises:
            SwarmError: The file is unreadable or is not a document of this type. The error is of the class `REFUSED`.
        """
        path = expand_user(path)
        try:
            data = read_file_prefix(path)
        except OSError as error:
            raise cls.REFUSED(
                f"Could not read {path}: {error.strerror}.", "Check the path and the file's permissions."
            ) from None
        return cls.from_json(data, str(path))

    @classmethod
    def from_json(cls, data: bytes | str, name: str = "") -> Self:
        """Parse a document from JSON.

        Args:
            data: The content of the file.
            name: The file name to use in error messages.

        Returns:
            The document.

        Raises:
            SwarmError: The data is not a document of this type. The error is of the class `REFUSED`.
        """
        try:
            if len(data) > MAX_DOCUMENT_BYTES:
                raise ValueError(f"the document is larger than {MAX_DOCUMENT_BYTES // 1024} KiB")
            return cls._parse(parse_untrusted_json(data))
        except (ValueError, TypeError, RecursionError) as error:
            if kind := detect_unexpected_file_type(data if isinstance(data, bytes) else data.encode(), cls.NAME):
                raise cls.REFUSED(
                    f"{name or 'The document'} is {kind}, not {cls.NAME}.", "Check that you passed the right file."
                ) from None
            reason = describe_json_error(error) if isinstance(error, json.JSONDecodeError | UnicodeError) else error
            raise cls.REFUSED(
                f"{name or 'The document'} could not be parsed as {cls.NAME}: {reason}.", cls.MEND
            ) from None

    @classmethod
    def _parse(cls, document: Any) -> Self:
        if not isinstance(document, dict) or document.get("version") != 1 or isinstance(document.get("version"), bool):
            raise ValueError("the document's format version is missing or not supported by this release of swarmp2p")
        if set(document) != {"version", "chain_id", "contract", cls.KIND, "signatures"}:
            raise ValueError("the document has missing or unknown keys")
        body, signatures = document[cls.KIND], document["signatures"]
        if not isinstance(body, dict) or set(body) != set(cls.FIELDS):
            raise ValueError(f"the document's `{cls.KIND}` object has missing or unknown keys")
        if not isinstance(signatures, list) or len(signatures) > MAX_SIGNATURES:
            raise ValueError(f"`signatures` must be a list of at most {MAX_SIGNATURES} entries")
        return cls(
            chain_id=_parse_signed_document_field("chain_id", make_uint_value_format(256), document["chain_id"]),
            contract=_parse_signed_document_field("contract", ADDRESS_FORMAT, document["contract"]),
            body=cls.MAKE(
                **{name: _parse_signed_document_field(name, form, body[name]) for name, form in cls.FIELDS.items()}
            ),
            signatures=tuple(
                _parse_signed_document_field(
                    "each entry of `signatures`", ManifestValueFormat(_parse_signature), signature
                )
                for signature in signatures
            ),
        )


def _parse_signed_document_field(name: str, form: ManifestValueFormat, value: Any) -> Any:
    try:
        return form.read(value)
    except ValueError as error:
        raise ValueError(f"{name} {error}") from None


def _to_json_value(value: Any) -> Any:
    return "0x" + value.hex() if isinstance(value, bytes) else int(value)
