"""A light device's connection to one member."""

import http.client
import ssl
from collections.abc import Iterable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, NamedTuple, Self

from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.common.ticket_format import HostAndPort, decode_endpoints, encode_endpoints
from swarmp2p.core.types import Address
from swarmp2p.device.addresses import address_of
from swarmp2p.device.protocol import DOWNLOAD_PIECE_BYTES, MAX_HEAD_BYTES, ROUTE_PREFIX, VERSION, DeviceRefusal, Message
from swarmp2p.device.routes import Route

READ_TIMEOUT = 60.0
_MAX_ANSWER_BYTES = MAX_HEAD_BYTES + DOWNLOAD_PIECE_BYTES
_FINAL_STATUSES = (HTTPStatus.BAD_REQUEST, HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN, HTTPStatus.CONFLICT)
"""The statuses of refusals that another member would repeat."""


class Server(NamedTuple):
    """A member that answers devices, with its compressed public key."""

    key: bytes
    endpoints: tuple[HostAndPort, ...]

    def to_text(self) -> str:
        return (self.key + encode_endpoints(self.endpoints)).hex()

    @classmethod
    def from_text(cls, text: object) -> Self:
        """Undo `to_text`, or raise `ValueError`."""
        data = bytes.fromhex(str(text))
        return cls(data[:33], decode_endpoints(data[33:]))

    def list_routes(self, relays: Iterable[RelayPass] = ()) -> list[Route]:
        through_relays = (Route(*endpoint, relay) for relay in relays for endpoint in relay.endpoints)
        return [*(Route(*endpoint) for endpoint in self.endpoints), *through_relays]


class Connection:
    """An authenticated connection on the first of `routes` that works, or else on one of the member's own ports.

    It raises `ConnectionError` whenever another member should be tried.
    """

    def __init__(self, server: Server, context: ssl.SSLContext, routes: Iterable[Route] = ()) -> None:
        self.server = server
        self.route, sock = _connect(address_of(server.key), routes or server.list_routes(), context)
        sock.settimeout(READ_TIMEOUT)
        self._http = http.client.HTTPConnection("member")
        self._http.auto_open = 0  # A connection that `http.client` opened by itself would not be authenticated.
        self._http.sock = sock

    def ask(self, route: str, head: dict[str, Any], payload: bytes = b"") -> Message:
        """Return the answer to a request. Raise `DeviceRefusal` if the member refuses it for good."""
        try:
            self._http.request("POST", ROUTE_PREFIX + route, Message({"version": VERSION, **head}, payload).encode())
            response = self._http.getresponse()
            body = response.read(_MAX_ANSWER_BYTES)
            if response.status == HTTPStatus.OK:
                return Message.decode(body)
        except (OSError, http.client.HTTPException, ValueError) as error:
            raise ConnectionError(f"the transfer failed: {error!s:.100}") from error
        problem, hint = f"it answered with the status {response.status}", ""
        with suppress(ValueError):
            refusal = Message.decode(body)
            problem, hint = _printable(refusal.get("problem", str)), _printable(refusal.get("hint", str))
            if response.status in _FINAL_STATUSES:
                raise DeviceRefusal(HTTPStatus(response.status), problem, hint)
        raise ConnectionError(problem.rstrip("."))

    def close(self) -> None:
        self._http.close()


def _connect(member: Address, routes: Iterable[Route], context: ssl.SSLContext) -> tuple[Route, ssl.SSLSocket]:
    failures = []
    for route in routes:
        try:
            return route, route.connect(member, context)
        except OSError as error:
            failures.append(f"{route}: {error.strerror or error}")
    raise ConnectionError(", ".join(failures) or "it has no open port")


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text[:300])
