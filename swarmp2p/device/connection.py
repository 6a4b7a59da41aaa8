"""A light device's connection to one member."""

import http.client
import ssl
from collections.abc import Iterable
from contextlib import suppress
from http import HTTPStatus
from typing import Any, NamedTuple, Self

from swarmp2p.common.ticket_format import HostAndPort, decode_endpoints, encode_endpoints
from swarmp2p.device.protocol import DOWNLOAD_PIECE_BYTES, MAX_HEAD_BYTES, ROUTE_PREFIX, VERSION, DeviceRefusal, Message
from swarmp2p.device.tls import is_certificate_of

CONNECT_TIMEOUT = 10.0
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

    def __str__(self) -> str:
        return " or ".join(f"{host} port {port}" for host, port in self.endpoints)


class Connection:
    """An authenticated connection. It raises `ConnectionError` whenever another member should be tried."""

    def __init__(self, server: Server, context: ssl.SSLContext) -> None:
        self.server = server
        self._http = _connect(server.key, server.endpoints, context)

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


def _connect(key: bytes, endpoints: Iterable[HostAndPort], context: ssl.SSLContext) -> http.client.HTTPSConnection:
    failure = "it has no address"
    for host, port in endpoints:
        connection = http.client.HTTPSConnection(host, port, timeout=CONNECT_TIMEOUT, context=context)
        connection.auto_open = 0  # A connection that `http.client` opened by itself would not be authenticated.
        try:
            connection.connect()
            if is_certificate_of(connection.sock.getpeercert(binary_form=True) or b"", key):
                connection.sock.settimeout(READ_TIMEOUT)
                return connection
            failure = "the server there has another key"
        except (OSError, UnicodeError, OverflowError) as error:
            failure = getattr(error, "strerror", None) or str(error)
        connection.close()
    raise ConnectionError(failure)


def _printable(text: str) -> str:
    return "".join(character if character.isprintable() else " " for character in text[:300])
