"""Test members that serve content over TLS on loopback."""

import contextlib
import socket
import threading
from collections.abc import Callable
from pathlib import Path

from swarmp2p.common.identity import Key
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import (
    Endpoint,
    LiveRegistry,
    PinnedCertificates,
    ServerLimits,
    TlsConnectionPool,
    TlsServer,
)
from swarmp2p.dataplane.content.interface import Stream
from swarmp2p.dataplane.content.unixfs import Hashed
from swarmp2p.dataplane.dialing.dialer import Dialer

LOCAL = "127.0.0.1"
REFUSED = b"nonsense"
"""A message that members refuse."""


class Listener(TlsServer):
    """A `TlsServer` with its own listening socket. In a real peer, the network host hands it connections."""

    def __init__(self, pins: PinnedCertificates, limits: ServerLimits | None = None) -> None:
        super().__init__(pins, limits)
        self._listening = socket.create_server((LOCAL, 0))
        self.port = self._listening.getsockname()[1]
        self._accepting = threading.Thread(target=self._accept, name="swarmp2p-tls")
        self._accepting.start()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                self.handle_connection(self._listening.accept()[0])

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._accepting.join()
        self._listening.close()
        super().close()


class Member:
    """A key, its certificate, a store, and a listener that serves it."""

    def __init__(self, name: str, folder: Path, limits: ServerLimits | None = None) -> None:
        self.key = Key.from_seed(name)
        self.store = EmbeddedStore(folder / name)
        self._limits = limits
        self.start()

    @property
    def address(self) -> Address:
        return self.key.address

    def start(self) -> None:
        self.dialer = Dialer(self.key.secret)
        self.certificate = self.dialer.certificate
        self.pins = self.dialer.pins
        self.listener = Listener(self.pins, self._limits)
        self.live = LiveRegistry()
        self.heard: list[tuple[Address, str, bytes]] = []
        self.listener.start(self.store, self.live, self.hear)

    def hear(self, member: Address, topic: str, message: bytes) -> bool:
        self.heard.append((member, topic, message))
        return message != REFUSED

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self.certificate, ((LOCAL, self.listener.port),))

    def links_to(self, *others: "Member", listening: bool = True) -> TlsConnectionPool:
        """Return a connection pool that greets `others` in process."""

        async def greet(peer: Address) -> Endpoint | None:
            other = next(each for each in others if each.address == peer)
            other.pins.pin(self.address, self.certificate)
            self.greeted.append(peer)
            return other.endpoint if listening else None

        self.greeted: list[Address] = []
        return TlsConnectionPool(self.dialer, greet)

    def put(self, data: bytes) -> Hashed:
        return self.store.put(data)


Join = Callable[..., Member]
"""Type of the `join` fixture, which creates a named member and closes it at teardown."""


class Nowhere:
    """A carrier that refuses every stream, which forces transfers over TLS."""

    def __init__(self, *peers: Member) -> None:
        self._peers = [peer.address for peer in peers]

    async def open(self, peer: Address) -> Stream:
        raise ConnectionRefusedError("not over a stream")

    def reachable(self) -> list[Address]:
        return self._peers
