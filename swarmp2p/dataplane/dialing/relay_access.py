"""The string that a standalone relay prints, and the passes that its holder derives from it for one swarm.

A pass is an HMAC of the founder's address under the relay's secret. It opens the relay for that founder's swarm alone, so
a ticket can carry it without revealing the secret.
"""

import base64
import hashlib
import hmac
import os
import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Self, TypeAlias

from swarmp2p.common.files import expand_user, read_text
from swarmp2p.common.identity import ADDRESS_SIZE, Key
from swarmp2p.core.errors import ConfigError
from swarmp2p.core.types import Address

HostAndPort: TypeAlias = tuple[str, int]
RelayArgument: TypeAlias = str | Path | Sequence[str | Path]
"""One or more relay strings, or the files that hold them."""

SECRET_BYTES = 16
MAX_RELAYS = 4
MAX_ENDPOINTS_PER_RELAY = 4
_PREFIX = "relay-"
_VERSION = 1
_CHECKSUM_BYTES = 4


def encode_endpoints(endpoints: Iterable[HostAndPort]) -> bytes:
    """Encode each host with its length, followed by its port."""
    return b"".join(bytes([len(host.encode())]) + host.encode() + port.to_bytes(2) for host, port in endpoints)


def decode_endpoints(data: bytes) -> tuple[HostAndPort, ...]:
    """Undo `encode_endpoints`, or raise `ValueError`."""
    endpoints = []
    while data:
        end = 1 + data[0]
        host, port, data = data[1:end], data[end : end + 2], data[end + 2 :]
        if not re.fullmatch(rb"[\w.:-]+", host) or len(port) != 2:
            raise ValueError("a host or port is malformed")
        endpoints.append((host.decode(), int.from_bytes(port)))
    return (*endpoints,)


@dataclass(frozen=True, slots=True)
class RelayPass:
    """The permission to use one relay for the swarm that `founder` has founded."""

    relay: Address
    endpoints: tuple[HostAndPort, ...]
    founder: Address
    token: bytes = field(repr=False)

    def to_bytes(self) -> bytes:
        return self.relay + self.founder + self.token + encode_endpoints(self.endpoints)

    @classmethod
    def from_bytes(cls, data: bytes) -> Self:
        """Undo `to_bytes`, or raise `ValueError`."""
        start = 2 * ADDRESS_SIZE + SECRET_BYTES
        endpoints = decode_endpoints(data[start:])
        if not 1 <= len(endpoints) <= MAX_ENDPOINTS_PER_RELAY:
            raise ValueError("a relay has no address, or too many")
        return cls(
            data[:ADDRESS_SIZE], endpoints, data[ADDRESS_SIZE : 2 * ADDRESS_SIZE], data[2 * ADDRESS_SIZE : start]
        )


@dataclass(frozen=True, slots=True)
class RelayString:
    """A relay's key, addresses and secret. Anyone with its text can found swarms that use the relay."""

    relay: Address
    endpoints: tuple[HostAndPort, ...]
    secret: bytes = field(repr=False)

    @classmethod
    def of(cls, key: Key, endpoints: Sequence[HostAndPort]) -> Self:
        """Return the string of the relay that runs with `key`. Its secret lasts as long as that key."""
        secret = hmac.digest(key.secret, b"swarmp2p relay secret", "sha256")[:SECRET_BYTES]
        return cls(key.address, (*endpoints[:MAX_ENDPOINTS_PER_RELAY],), secret)

    def __str__(self) -> str:
        body = bytes([_VERSION]) + self.relay + self.secret + encode_endpoints(self.endpoints)
        return _PREFIX + base64.b32encode(body + _checksum(body)).decode().rstrip("=").lower()

    @classmethod
    def parse(cls, text: str) -> Self:
        """Read the result of `str`, also with line breaks or inside the relay's output. Raise `ConfigError` otherwise."""
        for candidate in (text, "".join(text.split())):
            for encoded in re.findall(f"{_PREFIX}([a-z2-7]+)", candidate.lower()):
                try:
                    return cls._decode(base64.b32decode(encoded.upper() + "=" * (-len(encoded) % 8)))
                except ValueError:
                    continue
        raise ConfigError(
            "Invalid value for `relay`: it is incomplete, mistyped, or neither a relay's string nor an existing file.",
            f"Pass the line starting with `{_PREFIX}` that `swarmp2p relay` prints, or a file that holds it.",
        )

    @classmethod
    def _decode(cls, data: bytes) -> Self:
        body, start = data[:-_CHECKSUM_BYTES], 1 + ADDRESS_SIZE + SECRET_BYTES
        if len(body) <= start or data[-_CHECKSUM_BYTES:] != _checksum(body):
            raise ValueError("the checksum does not match")
        if body[0] != _VERSION:
            raise ConfigError("The relay runs a newer version of swarmp2p.", "Upgrade swarmp2p on this machine.")
        endpoints = decode_endpoints(body[start:])[:MAX_ENDPOINTS_PER_RELAY]
        return cls(body[1 : 1 + ADDRESS_SIZE], endpoints, body[1 + ADDRESS_SIZE : start])

    def pass_for(self, founder: Address) -> RelayPass:
        token = hmac.digest(self.secret, b"swarmp2p relay pass" + founder, "sha256")[:SECRET_BYTES]
        return RelayPass(self.relay, self.endpoints, founder, token)


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(_PREFIX.encode() + body).digest()[:_CHECKSUM_BYTES]


def read_relay_strings(argument: Any) -> list[RelayString]:
    """Read the argument `relay`, or the values of `--relay`. Raise `ConfigError` if one is invalid."""
    values = argument if isinstance(argument, list | tuple) else [argument]
    relays = {}
    for value in values:
        if not isinstance(value, str | os.PathLike):
            raise ConfigError(
                f"Invalid value for `relay`: expected a string or a path, not {type(value).__name__}.",
                "Pass the line that `swarmp2p relay` prints, or a list of several.",
            )
        is_file = isinstance(value, os.PathLike) or os.path.isfile(os.path.expanduser(value))
        relay = RelayString.parse(_read_relay_file(expand_user(os.fspath(value))) if is_file else str(value))
        relays[relay.relay] = relay
    if len(relays) > MAX_RELAYS:
        raise ConfigError(f"A swarm can have at most {MAX_RELAYS} relays, not {len(relays)}.", "Omit some of them.")
    return [*relays.values()]


def _read_relay_file(path: Path) -> str:
    try:
        return read_text(path)
    except (OSError, UnicodeError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not a text file"
        raise ConfigError(
            f"Cannot read the file of `relay`: {reason}.", "Save the line that `swarmp2p relay` prints in that file."
        ) from None
