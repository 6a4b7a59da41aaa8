"""Peers with real sockets for the tests of how a peer behaves inside an application."""

import asyncio
import socket
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest
import trio

from tests.peer.swarm_support import Average

real_peers = pytest.mark.filterwarnings("ignore::ResourceWarning", "ignore::pytest.PytestUnraisableExceptionWarning")
"""The mark of a test with real hosts, whose sockets and streams py-libp2p leaves to the garbage collector."""


def member(home: str | Path, **options: Any) -> dict[str, Any]:
    """Return arguments for `create` or `join`."""
    return {"home": home, "learner": Average(1.0), "weight": 1, "listen": "127.0.0.1:0"} | options


def run_in(loop: str, main: Callable[[], Awaitable[Any]]) -> Any:
    return trio.run(main) if loop == "trio" else asyncio.run(main())


class FreezableProxy:
    """A TCP forwarder that can stop reading, as a suspended process does."""

    def __init__(self, listener: socket.socket, port: int) -> None:
        self.address = f"127.0.0.1:{listener.getsockname()[1]}"
        self.is_frozen = False
        self.holds_data = threading.Event()
        """Set once data has arrived that is not forwarded."""
        self._listener, self._port = listener, port
        self._sockets = [listener]
        self._threads: list[threading.Thread] = []
        self._start(self._accept)

    def _start(self, function: Callable[..., None], *arguments: socket.socket) -> None:
        self._threads.append(threading.Thread(target=function, args=arguments, daemon=True))
        self._threads[-1].start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                self._sockets.append(client := self._listener.accept()[0])
                with suppress(ConnectionRefusedError):
                    self._sockets.append(server := socket.create_connection(("127.0.0.1", self._port)))
                    self._start(self._forward, client, server)
                    self._start(self._forward, server, client)

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                if self.is_frozen:
                    self.holds_data.set()
                    return
                target.sendall(data)
            if not self.is_frozen:
                target.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        for sock in self._sockets:
            with suppress(OSError):
                sock.shutdown(socket.SHUT_RDWR)
            sock.close()
        for thread in self._threads:
            thread.join()


@contextmanager
def freezable_proxy(port: int | str) -> Iterator[FreezableProxy]:
    with ExitStack() as stack:
        proxy = FreezableProxy(socket.create_server(("127.0.0.1", 0)), int(port))
        stack.callback(proxy.close)
        yield proxy
