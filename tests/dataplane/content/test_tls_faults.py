"""TLS transfers complete despite faulty sources, and resume after the fetcher is killed."""

import contextlib
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.core.types import CHUNK_SIZE, Address, Digest
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import Endpoint, Fetcher, FetchLimits, PinnedCertificates, TlsConnectionPool
from swarmp2p.dataplane.content.exchange.tls import SecureSocket
from swarmp2p.dataplane.content.unixfs import hash_bytes
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate
from tests.dataplane.content.tls import LOCAL, Join, Listener
from tests.dataplane.content.wire import pattern
from tests.harness.clocks import WATCHDOG_SECONDS

pytestmark = pytest.mark.integration

DATA = pattern(40 * CHUNK_SIZE + 1000)
FILE = hash_bytes(DATA)
CHUNKS = len(FILE.leaf_list) // 32
Script = Callable[[SecureSocket, bytes], None]
"""Answers one request, whose head it is given."""


def answer(status: str, body: bytes, *fields: str) -> bytes:
    head = [f"HTTP/1.1 {status}", f"Content-Length: {len(body)}", *fields, "", ""]
    return "\r\n".join(head).encode() + body


HELD = answer("200 OK", bytes([0xFF] * 5 + [1]), f"Swarmp2p-Chunks: {CHUNKS}")


def run_of(head: bytes) -> range:
    first, last = head.split(b"chunks=")[1].split(b"\r\n")[0].split(b"-")
    return range(int(first), int(last) + 1)


def corrupts(sock: SecureSocket, head: bytes) -> None:
    run = run_of(head)
    body = bytearray(DATA[run.start * CHUNK_SIZE : run.stop * CHUNK_SIZE])
    body[-1] ^= 1
    said = f"Content-Range: chunks {run.start}-{run.stop - 1}/{CHUNKS}"
    sock.send_all(answer("206 Partial Content", bytes(body), said), 30)


def stops(sock: SecureSocket, head: bytes) -> None:
    said = f"Content-Range: chunks {run_of(head).start}-{run_of(head).start}/{CHUNKS}"
    sock.send_all(answer("206 Partial Content", bytes(CHUNK_SIZE), said)[:100_000], 30)
    sock.close()


def trickles(sock: SecureSocket, head: bytes) -> None:
    said = f"Content-Range: chunks {run_of(head).start}-{run_of(head).start}/{CHUNKS}"
    data = answer("206 Partial Content", bytes(CHUNK_SIZE), said)
    for at in range(len(data)):
        sock.send_all(data[at : at + 1], 30)


def sends_forever(sock: SecureSocket, head: bytes) -> None:
    while True:
        sock.send_all(b"HTTP/1.1 206 Partial Content\r\n" + b"X-More: and more\r\n" * 100, 30)


def sends_oversized_body(sock: SecureSocket, head: bytes) -> None:
    run = run_of(head)
    said = f"Content-Range: chunks {run.start}-{run.stop - 1}/{CHUNKS}"
    sock.send_all(answer("206 Partial Content", bytes(CHUNK_SIZE * (len(run) + 1)), said), 30)


def responds_not_found(sock: SecureSocket, head: bytes) -> None:
    sock.send_all(answer("404 Not Found", b""), 30)


class BadSource:
    """Claims to have the whole file, and answers requests for chunks by a script."""

    def __init__(self, script: Script) -> None:
        self.key = Key.from_seed("bad source")
        self.certificate, chain = create_member_tls_certificate(self.key.secret)
        self.pins = PinnedCertificates(chain)
        self.asked = 0
        self._script = script
        self._listening = socket.create_server((LOCAL, 0))
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    @property
    def endpoint(self) -> Endpoint:
        return Endpoint(self.certificate, ((LOCAL, self._listening.getsockname()[1]),))

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                raw, _ = self._listening.accept()
                thread = threading.Thread(target=self._serve, args=(raw,))
                self._threads.append(thread)
                thread.start()

    def _serve(self, raw: socket.socket) -> None:
        with (
            contextlib.suppress(OSError, ValueError),
            raw,
            self.pins.wrap_socket(raw, server=True, timeout=WATCHDOG_SECONDS) as secure,
        ):
            waiting = b""
            while True:
                while b"\r\n\r\n" not in waiting:
                    more = secure.receive(30)
                    if not more:
                        return
                    waiting += more
                head, _, waiting = waiting.partition(b"\r\n\r\n")
                if b"/held " in head:
                    secure.send_all(HELD, 30)
                else:
                    self.asked += 1
                    self._script(secure, head + b"\r\n")

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._listening.shutdown(socket.SHUT_RDWR)
        self._listening.close()
        for thread in self._threads:
            thread.join()


@pytest.fixture
def bad(request: pytest.FixtureRequest) -> Iterator[BadSource]:
    source = BadSource(request.param)
    yield source
    source.close()


@pytest.mark.parametrize(
    ("bad", "lies"),
    [
        (corrupts, True),
        (stops, False),
        (trickles, False),
        (sends_forever, True),
        (sends_oversized_body, True),
        (responds_not_found, False),
    ],
    indirect=["bad"],
)
async def test_fetch_survives_a_faulty_source_and_bans_it_only_for_invalid_data(
    join: Join, bad: BadSource, lies: bool
) -> None:
    good, mine = join("good"), join("mine")
    good.put(DATA)
    good.pins.pin(mine.address, mine.certificate)
    bad.pins.pin(mine.address, mine.certificate)
    endpoints = {good.address: good.endpoint, bad.key.address: bad.endpoint}

    async def greet(peer: Address) -> Endpoint:
        return endpoints[peer]

    class Both:
        async def open(self, peer: Address) -> None:
            raise ConnectionRefusedError("not over a stream")

        def reachable(self) -> list[Address]:
            return list(endpoints)

    links = TlsConnectionPool(mine.dialer, greet)
    limits = FetchLimits(stall_timeout=1.0, hedge_delay=0.2, chunks_per_request=4, window=8)
    fetcher = Fetcher(mine.store, Both(), direct=links, limits=limits)  # type: ignore[arg-type]
    part = mine.store.begin(FILE.digest, FILE.size, FILE.leaf_list)
    await fetcher.fetch_chunks(part.target(0, FILE.leaf_list, FILE.digest), prefer=[bad.key.address])
    part.finish(FILE.digest)
    assert mine.store.read(FILE.digest) == DATA
    assert bad.asked > 0
    assert (fetcher.banned_peers() == {bad.key.address}) == lies
    links.close()


class Counting:
    """A store that counts served chunks and sets `half` once half of the file is sent."""

    def __init__(self, store: EmbeddedStore) -> None:
        self._store = store
        self.served = 0
        self.half = threading.Event()

    def __getattr__(self, name: str) -> object:
        return getattr(self._store, name)

    def serve_chunks(self, name: Digest, run: range) -> bytes:
        data = self._store.serve_chunks(name, run)
        self.served += len(run)
        if self.served >= CHUNKS // 2:
            self.half.set()
        return data


def test_killed_fetcher_resumes_its_download(tmp_path: Path) -> None:
    key = Key.from_seed("origin")
    certificate, chain = create_member_tls_certificate(key.secret)
    pins = PinnedCertificates(chain)
    theirs, their_chain = create_member_tls_certificate(Key.from_seed("killed").secret)
    pins.pin(Key.from_seed("killed").address, theirs)
    store = Counting(EmbeddedStore(tmp_path / "origin"))
    store._store.put(DATA)
    listener = Listener(pins)
    listener.start(store)  # type: ignore[arg-type]
    (tmp_path / "chain.pem").write_bytes(their_chain)
    told = (tmp_path, listener.port, key.address.hex(), certificate.hex(), FILE.digest.hex(), FILE.size)
    command = [sys.executable, "-m", "tests.dataplane.content.fetching_process", *map(str, told)]

    def start() -> "subprocess.Popen[str]":
        return subprocess.Popen(command, stdout=subprocess.PIPE, text=True, cwd=Path(__file__).parents[3])

    try:
        first = start()
        assert store.half.wait(600)
        first.kill()
        first.communicate()
        before, store.served = store.served, 0
        second = start()
        out, _ = second.communicate(timeout=600)
        assert out.split() == [FILE.digest.hex()]
        # At most two requests were in flight at the kill, and these are repeated.
        assert store.served <= CHUNKS - before + 2 + CHUNKS * 0.05
    finally:
        listener.close()
        store._store.close()
