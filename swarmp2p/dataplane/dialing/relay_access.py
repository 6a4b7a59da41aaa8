"""The string that a standalone relay prints, and the passes that its holder derives from it for one swarm.

A pass is an HMAC of the founder's address under the relay's secret. It opens the relay for that founder's swarm alone, so
a ticket can carry it without revealing the secret.
"""

import hashlib
import hmac
import os
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self, TypeAlias

from swarmp2p.common.files import expand_user, read_text
from swarmp2p.common.identity import ADDRESS_SIZE, Key
from swarmp2p.common.pasted_tokens import CHECKSUM_BYTES, find_tokens, format_token
from swarmp2p.common.relay_pass import MAX_ENDPOINTS_PER_RELAY, SECRET_BYTES, RelayPass
from swarmp2p.common.ticket_format import MAX_RELAYS, HostAndPort, decode_endpoints, encode_endpoints
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address

RelayArgument: TypeAlias = str | Path | Sequence[str | Path]
"""One or more relay strings, or the files that hold them."""

RETIREMENT_SECONDS = 30 * 86_400
"""The longest time for which members can use a replaced relay or secret to learn of its successor."""
_LABEL = "relay"
_VERSION = 1


@dataclass(frozen=True, slots=True)
class RelayString:
    """A relay's key, addresses and secret. Anyone with its text can found swarms that use the relay."""

    relay: Address
    endpoints: tuple[HostAndPort, ...]
    secret: bytes = field(repr=False)

    @classmethod
    def of(cls, key: Key, endpoints: Sequence[HostAndPort]) -> Self:
        """Return the string that the relay with `key` has until its secret is changed."""
        secret = hmac.digest(key.secret, b"swarmp2p relay secret", "sha256")[:SECRET_BYTES]
        return cls(key.address, (*endpoints[:MAX_ENDPOINTS_PER_RELAY],), secret)

    def __str__(self) -> str:
        body = bytes([_VERSION]) + self.relay + self.secret + encode_endpoints(self.endpoints)
        return format_token(_LABEL, body, _checksum)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the first result of `find_all`."""
        return cls.find_all(text)[0]

    @classmethod
    def find_all(cls, text: str) -> list[Self]:
        """Read every relay string in a pasted text. Raise `ConfigError` if there is none, or if one is damaged."""
        tokens, damaged_labels = find_tokens(text, _checksum)
        if tokens and _LABEL not in damaged_labels:
            with suppress(ValueError):
                return [cls._decode(token.body) for token in tokens]
        raise ConfigError(
            "Invalid value for `relay`: it is incomplete, mistyped, or neither a relay's string nor an existing file.",
            f"Pass the line starting with `{_LABEL}-` that `swarmp2p relay` prints, or a file that holds it.",
        )

    @classmethod
    def _decode(cls, body: bytes) -> Self:
        start = 1 + ADDRESS_SIZE + SECRET_BYTES
        if len(body) <= start:
            raise ValueError("the relay has no address")
        if body[0] != _VERSION:
            raise ConfigError("The relay runs a newer version of swarmp2p.", "Upgrade swarmp2p on this machine.")
        endpoints = decode_endpoints(body[start:])[:MAX_ENDPOINTS_PER_RELAY]
        return cls(body[1 : 1 + ADDRESS_SIZE], endpoints, body[1 + ADDRESS_SIZE : start])

    def pass_for(self, founder: Address) -> RelayPass:
        token = hmac.digest(self.secret, b"swarmp2p relay pass" + founder, "sha256")[:SECRET_BYTES]
        return RelayPass(self.relay, self.endpoints, founder, token)


def _checksum(label: str, body: bytes) -> bytes:
    return hashlib.sha256(f"{label}-".encode() + body).digest()[:CHECKSUM_BYTES]


def read_relay_strings(argument: Any) -> list[RelayString]:
    """Read the argument `relay`, or the values of `--relay`. Raise `ConfigError` if one is invalid."""
    values = argument if isinstance(argument, list | tuple) else [argument]
    relays: dict[Address, RelayString] = {}
    for value in values:
        if not isinstance(value, str | os.PathLike):
            raise ConfigError(
                f"Invalid value for `relay`: expected a string or a path, not {type(value).__name__}.",
                "Pass the line that `swarmp2p relay` prints, or a list of several.",
            )
        is_file = isinstance(value, os.PathLike) or os.path.isfile(os.path.expanduser(value))
        text = _read_relay_file(expand_user(os.fspath(value))) if is_file else str(value)
        relays |= {relay.relay: relay for relay in RelayString.find_all(text)}
    if len(relays) > MAX_RELAYS:
        raise ConfigError(f"A swarm can have at most {MAX_RELAYS} relays, not {len(relays)}.", "Omit some of them.")
    return [*relays.values()]


def _read_relay_file(path: Path) -> str:
    try:
        return read_text(path)
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it must be saved as UTF-8 text"
        raise ConfigError(
            f"Cannot read the file of `relay`: {reason}.", "Save the line that `swarmp2p relay` prints in that file."
        ) from None
