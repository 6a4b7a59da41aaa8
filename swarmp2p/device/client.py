"""A light device's exchanges: its pass, downloads and uploads. Each one resumes, and tries the members in turn.

A device stays with one gateway, which remembers its latest difference. Whenever it uploads to another one, it raises its
*sequence* number. The gateways compare those numbers, and only the highest counts.
"""

import hashlib
import json
import os
import time
from collections.abc import Callable
from contextlib import closing, suppress
from http import HTTPStatus
from pathlib import Path
from typing import Any, TypeVar

from swarmp2p.common.relay_pass import RelayPass
from swarmp2p.core.errors import ConfigError, InvitationRefused, PeerUnreachable
from swarmp2p.device.connection import Connection, Server
from swarmp2p.device.home import DeviceHome
from swarmp2p.device.protocol import (
    NAMES_ROUTE,
    PASS_ROUTE,
    UPLOAD_PIECE_BYTES,
    UPLOAD_ROUTE,
    DeviceRefusal,
    Message,
    parse_names,
)
from swarmp2p.device.tls import create_client_context

ResultT = TypeVar("ResultT")

MIN_PIECE_BYTES = 32 * 1024
PIECE_SECONDS = 4.0


class DeviceClient:
    """The exchanges of the device in `home`. They raise `PeerUnreachable` if no member answers."""

    def __init__(self, home: DeviceHome) -> None:
        self._home = home
        self._context = create_client_context(home.secret, home.path)
        self._founder = Server(home.ticket.inviter, home.ticket.endpoints)
        self._has_asked_for_pass = False

    # The pass and the members

    def _fetch_pass(self) -> None:
        self._has_asked_for_pass = True

        def trade(connection: Connection) -> None:
            answer = connection.ask(PASS_ROUTE, {"secret": self._home.ticket.secret.hex()})
            self._home.save("pass", Message(answer.get("pass", dict)))
            self._store_servers(answer)

        self._try_servers([self._founder], trade)

    def _store_servers(self, answer: Message) -> None:
        servers = Message({"servers": [Server.from_text(each).to_text() for each in answer.get("servers", list)]})
        if servers.head["servers"] and servers != self._home.load("servers"):
            self._home.save("servers", servers)
        relays = Message({"relays": [_parse_relay(each).to_bytes().hex() for each in answer.get("relays", list)]})
        if relays.head["relays"] and relays != self._home.load("relays"):
            self._home.save("relays", relays)

    def _list_servers(self) -> list[Server]:
        """Return the device's own gateway, and then the others in an order that spreads the devices evenly."""
        known = map(Server.from_text, (self._home.load("servers") or Message()).head.get("servers", ()))
        endpoints = {server.key: server.endpoints for server in known}
        founder = self._founder
        endpoints[founder.key] = (*dict.fromkeys((*founder.endpoints, *endpoints.get(founder.key, ()))),)
        own = (self._home.load("gateway") or Message()).payload
        keys = sorted(endpoints, key=lambda key: (key != own, hashlib.sha256(self._home.secret + key).digest()))
        return [Server(key, endpoints[key]) for key in keys]

    def _connect(self, server: Server) -> Connection:
        """Start with the route that has worked last, because an unreachable address costs seconds."""
        learned = map(_parse_relay, (self._home.load("relays") or Message()).head.get("relays", ()))
        relays = dict.fromkeys([*learned, *map(RelayPass.from_bytes, self._home.ticket.relays)])
        name = f"route {server.key.hex()}"
        last = (self._home.load(name) or Message()).head.get("route")
        routes = sorted(server.list_routes(relays), key=lambda route: str(route) != last)
        connection = Connection(server, self._context, routes)
        if connection.route != routes[0]:
            self._home.save(name, Message({"route": str(connection.route)}))
        return connection

    def _try_servers(self, servers: list[Server], exchange: Callable[[Connection], ResultT]) -> ResultT:
        failures = []
        for server in servers:
            try:
                with closing(self._connect(server)) as connection:
                    return exchange(connection)
            except ConnectionError as error:
                failures.append(f"{self._name(server)} ({error})")
            except ValueError as error:
                failures.append(f"{self._name(server)} (its answer is malformed: {error!s:.100})")
        raise PeerUnreachable(
            f"No member has served this device: {'; '.join(failures)}.", "Try again later. Nothing has been lost."
        )

    def _name(self, server: Server) -> str:
        return "the founder" if server.key == self._founder.key else f"the member with the key {server.key.hex():.10}"

    def _exchange(self, exchange: Callable[[Connection], ResultT]) -> ResultT:
        """Run an exchange at the first member that serves it. Only the refusal of an outdated upload stays as it is."""
        try:
            if self._home.load("pass") is None:
                self._fetch_pass()
            try:
                return self._try_servers(self._list_servers(), exchange)
            except DeviceRefusal as refusal:
                if refusal.status != HTTPStatus.UNAUTHORIZED or self._has_asked_for_pass:
                    raise
            self._fetch_pass()
            return self._try_servers(self._list_servers(), exchange)
        except DeviceRefusal as refusal:
            if refusal.status == HTTPStatus.CONFLICT:
                raise
            error = ConfigError if refusal.status == HTTPStatus.BAD_REQUEST else InvitationRefused
            raise error(refusal.problem, refusal.hint) from None

    def _ask(self, connection: Connection, route: str, head: dict[str, Any], payload: bytes = b"") -> Message:
        return connection.ask(route, {"pass": (self._home.load("pass") or Message()).head, **head}, payload)

    def exchange_names(self, names: dict[str, str]) -> dict[str, str]:
        """State this device's classes, columns and vocabulary, and return those that the gateway has heard first."""
        payload = json.dumps(names).encode()
        return self._exchange(lambda connection: parse_names(self._ask(connection, NAMES_ROUTE, {}, payload).payload))

    # Downloads

    def download(self, route: str, path: Path, accept: Callable[[Path], object] | None = None, **head: Any) -> Message:
        """Replace `path` with the model that a route offers, unless it has that one, and return its description.

        `accept` gets the model's file first. If it raises an exception, `path` keeps the earlier model.
        """
        answer, file = self._exchange(lambda connection: self._download(connection, route, path, head))
        if accept is not None:
            accept(file)
        os.replace(file, path)
        if answer.head.get("should_renew") and not self._has_asked_for_pass:
            with suppress(PeerUnreachable, DeviceRefusal):  # The pass is still valid for months.
                self._fetch_pass()
        return answer

    def _download(self, connection: Connection, route: str, path: Path, head: dict[str, Any]) -> tuple[Message, Path]:
        file = next(path.parent.glob(f"{path.name}.*.part"), path)
        id_ = file.name.split(".")[-2] if file != path else _hash_file(path)
        held = file.stat().st_size if file.exists() else 0
        while True:
            answer = self._ask(connection, route, {**head, "id": id_, "at": held})
            size, at = answer.get("size", int), answer.get("at", int)
            if (offered := bytes.fromhex(answer.get("id", str)).hex()) != id_:
                if file != path:
                    file.unlink()
                id_, held = offered, 0
                file = path.with_name(f"{path.name}.{id_:.64}.part")
            if at != held or held + len(answer.payload) > size or (held < size and not answer.payload):
                raise ValueError("it is not the requested piece")
            if answer.payload:
                with file.open("ab") as part:
                    held += part.write(answer.payload)
            if held == size:
                break
        if file != path and _hash_file(file) != id_:
            file.unlink(missing_ok=True)
            raise ConnectionError("the model has arrived damaged")
        self._store_servers(answer)
        return answer, file

    # Uploads

    def keep_difference(self, difference: bytes, start: str, rows: int) -> None:
        """Store a difference from the model with the ID `start`, so that `upload` finds it even after a power cut."""
        self._home.save(
            "upload", Message({"id": hashlib.sha256(difference).hexdigest(), "start": start, "rows": rows}, difference)
        )

    def upload(self) -> bool:
        """Upload any stored difference, and return whether a gateway has accepted one."""
        if (upload := self._home.load("upload")) is None:
            return False
        try:
            self._exchange(lambda connection: self._upload(connection, upload))
        except DeviceRefusal:  # Its model has been rolled back, or belongs to another experiment.
            self._home.delete("upload")
            return False
        except ConfigError:  # It would be refused at every check-in.
            self._home.delete("upload")
            raise
        self._home.delete("upload")
        return True

    def _upload(self, connection: Connection, upload: Message) -> None:
        head = {**upload.head, "sequence": self._move_to(connection.server)}
        at, size = 0, MIN_PIECE_BYTES
        while at < len(upload.payload):
            piece = upload.payload[at : at + min(size, UPLOAD_PIECE_BYTES)]
            started_at = time.monotonic()
            wanted = self._ask(connection, UPLOAD_ROUTE, {**head, "at": at}, piece).get("at", int)
            size = _choose_piece_size(len(piece), time.monotonic() - started_at)
            if wanted <= at:
                raise ConnectionError("the gateway has discarded the upload's first part")
            at = wanted

    def _move_to(self, gateway: Server) -> int:
        """Make `gateway` the device's own one, and return the sequence number, which is 0 at the first gateway."""
        own = self._home.load("gateway")
        if own is None or own.payload != gateway.key:
            own = Message({"sequence": 0 if own is None else own.get("sequence", int) + 1}, gateway.key)
            self._home.save("gateway", own)
        return own.get("sequence", int)


def _choose_piece_size(last_size: int, seconds: float) -> int:
    """Return the size of the piece after one that took `seconds`. A gateway ends a request after 20 seconds."""
    return max(MIN_PIECE_BYTES, int(last_size * PIECE_SECONDS / max(seconds, PIECE_SECONDS / 4)))


def _parse_relay(text: object) -> RelayPass:
    return RelayPass.from_bytes(bytes.fromhex(str(text)))


def _hash_file(path: Path) -> str:
    """Return a file's SHA-256 hash, or an empty string if it does not exist."""
    if not path.exists():
        return ""
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()
