"""The pass for a standalone relay, and the first bytes with which a caller shows it. Light devices need no more than this."""

from dataclasses import dataclass, field
from typing import Self

from swarmp2p.common.ticket_format import HostAndPort, decode_endpoints, encode_endpoints
from swarmp2p.core.types import Address

SECRET_BYTES = 16
MAX_ENDPOINTS_PER_RELAY = 4
ALPN_RELAY = b"swarmp2p-relay/1"
CALL = b"c"
"""The purpose after which an HTTP CONNECT request follows, as at a member's relay."""
ACCEPTED = b"y"
_ADDRESS_BYTES = 20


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
        relay, founder, rest = (
            data[:_ADDRESS_BYTES],
            data[_ADDRESS_BYTES : 2 * _ADDRESS_BYTES],
            data[2 * _ADDRESS_BYTES :],
        )
        endpoints = decode_endpoints(rest[SECRET_BYTES:])
        if not 1 <= len(endpoints) <= MAX_ENDPOINTS_PER_RELAY:
            raise ValueError("a relay has no address, or too many")
        return cls(relay, endpoints, founder, rest[:SECRET_BYTES])

    def greeting(self, purpose: bytes) -> bytes:
        """Return what a client sends after the TLS handshake. The relay answers with one byte."""
        return self.founder + self.token + purpose
