"""Compares a peer's download, which verifies and stores every chunk, with plain TLS.

The baselines are the standard library's TLS socket and swarmp2p's bare TLS socket. Each source is a separate process,
which --rate puts behind its own link. All methods take turns, and use the same certificates and TCP settings.
"""

import argparse
import contextlib
import json
import multiprocessing as mp
import os
import socket
import ssl
import statistics
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from multiprocessing.connection import Connection
from typing import Any

import trio
from multiaddr import Multiaddr

from benchmarks.speed.primitives import SOCKET_TIMEOUT
from benchmarks.support.links import Links, enter_network
from swarmp2p.common.identity import Key
from swarmp2p.core.types import CHUNK_SIZE, Address
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import (
    Endpoint,
    Fetcher,
    FetchLimits,
    PinnedCertificates,
    TlsConnectionPool,
    TlsServer,
)
from swarmp2p.dataplane.content.exchange.tls import tune_socket
from swarmp2p.dataplane.content.unixfs import Hashed
from swarmp2p.dataplane.dialing.dialer import Dialer
from swarmp2p.dataplane.network.addresses import host_and_port
from swarmp2p.dataplane.network.host import open_host
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate

CLIENT = Key.from_seed("client of the benchmark")
SendAndReceive = tuple[Callable[[memoryview], object], Callable[[memoryview], int]]
"""A function that sends a whole buffer, and one that receives into a buffer and returns the number of bytes."""
TlsWrapper = Callable[[socket.socket, bool], AbstractContextManager[SendAndReceive]]
"""A context manager that wraps a socket in TLS. Its second argument is True on the server side."""


@contextmanager
def standard_tls(chain: bytes, raw: socket.socket, server: bool) -> Iterator[SendAndReceive]:
    """Wrap `raw` with the standard library's TLS, without verifying the other side's certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER if server else ssl.PROTOCOL_TLS_CLIENT)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with tempfile.NamedTemporaryFile() as file:
        file.write(chain)
        file.flush()
        context.load_cert_chain(file.name)
    with context.wrap_socket(raw, server_side=server) as secure:
        yield secure.sendall, secure.recv_into


@contextmanager
def swarm_tls(pins: PinnedCertificates, raw: socket.socket, server: bool) -> Iterator[SendAndReceive]:
    """Wrap `raw` with swarmp2p's TLS."""
    with pins.wrap_socket(raw, server=server, timeout=SOCKET_TIMEOUT) as secure:
        yield partial(secure.send_all, timeout=SOCKET_TIMEOUT), partial(secure.fill, timeout=SOCKET_TIMEOUT)


def serve_plain(listening: socket.socket, view: memoryview, wrap_tls: TlsWrapper) -> None:
    """Send `view` to every client that connects."""
    while True:
        raw, _ = listening.accept()
        tune_socket(raw)
        with wrap_tls(raw, True) as (send, _):
            for at in range(0, len(view), CHUNK_SIZE):
                send(view[at : at + CHUNK_SIZE])


def measure_plain_tls(wrap_tls: TlsWrapper, address: tuple[str, int], size: int) -> float:
    """Receive one stream into a reused buffer, and return the throughput in MB/s."""
    raw = socket.create_connection(address)
    tune_socket(raw)
    buffer = memoryview(bytearray(CHUNK_SIZE))
    with wrap_tls(raw, False) as (_, receive):
        start = time.perf_counter()
        received = 0
        while received < size:
            received += receive(buffer[: size - received])
    return size / (time.perf_counter() - start) / 1e6


def run_source(number: int, size: int, certificate: bytes, pipe: Connection, links: Links | None) -> None:
    """Serve a file of `size` bytes. Two more ports serve the same bytes over the two kinds of plain TLS."""
    host = "127.0.0.1"
    if links is not None:
        links.enter(number)
        host = links.address(number)
    key = Key.from_seed(f"source {number} of the benchmark")
    source_certificate, chain = create_member_tls_certificate(key.secret)
    pins = PinnedCertificates(chain)
    pins.pin(CLIENT.address, certificate)
    data = os.urandom(CHUNK_SIZE) * (size // CHUNK_SIZE + 1)
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder:
        store = EmbeddedStore(folder)
        file = store.put(data[:size])
        server = TlsServer(pins)
        server.start(store)
        view = memoryview(data)[:size]
        plain = []
        for wrap_tls in (partial(standard_tls, chain), partial(swarm_tls, pins)):
            listening = socket.create_server((host, 0))
            plain.append(listening.getsockname())
            threading.Thread(target=serve_plain, args=(listening, view, wrap_tls), daemon=True).start()

        async def listen() -> None:
            async with open_host(key.secret, [f"{host}:0"]) as network:
                network.set_tls_handler(server.handle_connection)
                port = host_and_port(Multiaddr(network.multiaddrs()[0]))[1]
                pipe.send((key.address, source_certificate, (host, port), plain, file))
                await trio.to_thread.run_sync(pipe.recv)

        trio.run(listen)
        server.close()
        store.close()


class NoStreams:
    """A transport that refuses libp2p streams, so that all data arrives over direct TLS connections."""

    def __init__(self, peers: list[Address]) -> None:
        self._peers = peers

    async def open(self, peer: Address) -> Any:
        raise ConnectionRefusedError("not over a stream")

    def reachable(self) -> list[Address]:
        return self._peers


async def measure_download(pins: PinnedCertificates, endpoints: dict[Address, Endpoint], files: list[Hashed]) -> float:
    """Download all `files` concurrently, each from its own source, and return the total throughput in MB/s."""

    async def greet(peer: Address) -> Endpoint:
        return endpoints[peer]

    dialer = Dialer(CLIENT.secret)
    dialer.pins = pins
    links = TlsConnectionPool(dialer, greet)
    with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder:
        store = EmbeddedStore(folder)
        fetchers = [
            Fetcher(store, NoStreams([peer]), direct=links, limits=FetchLimits(max_sources=1))
            for peer in list(endpoints)[: len(files)]
        ]
        for fetcher, file in zip(fetchers, files, strict=True):
            await fetcher.fetch_leaf_list(file.digest, file.size)  # This opens the connection.
        start = time.perf_counter()
        async with trio.open_nursery() as nursery:
            for fetcher, file in zip(fetchers, files, strict=True):
                part = store.begin(file.digest, file.size, store.leaf_list(file.digest) or b"")
                nursery.start_soon(fetcher.fetch_chunks, part.target(0, file.leaf_list, file.digest))
        seconds = time.perf_counter() - start
        links.close()
        store.close()
    return sum(file.size for file in files) / seconds / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="swarmp2p bench transfer", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--mib", type=int, default=200)
    parser.add_argument("--sources", type=int, default=4)
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--rate", type=float, metavar="MBIT", help="limit each source's link to this rate in Mbit/s")
    parser.add_argument("--json", action="store_true")
    args = parser.parse_args()
    if args.rate:
        enter_network()
    with contextlib.closing(Links(args.sources, args.rate)) if args.rate else contextlib.nullcontext() as links:
        measure(args, links)


def measure(args: argparse.Namespace, links: Links | None) -> None:
    """Run all methods in turns, and print their throughputs."""
    size = args.mib << 20
    certificate, chain = create_member_tls_certificate(CLIENT.secret)
    pins = PinnedCertificates(chain)
    running = []
    sources = []
    for number in range(args.sources):
        ours, theirs = mp.Pipe()
        process = mp.Process(target=run_source, args=(number, size, certificate, theirs, links))
        process.start()
        running.append((process, ours))
    for _, pipe in running:
        sources.append(pipe.recv())
    endpoints = {}
    for member, source_certificate, address, _, _ in sources:
        pins.pin(member, source_certificate)
        endpoints[member] = Endpoint(source_certificate, (address,))
    plain = []
    bare = []
    one = []
    several = []
    for _ in range(args.turns):
        plain.append(measure_plain_tls(partial(standard_tls, chain), sources[0][3][0], size))
        bare.append(measure_plain_tls(partial(swarm_tls, pins), sources[0][3][1], size))
        one.append(trio.run(measure_download, pins, endpoints, [sources[0][4]]))
        several.append(trio.run(measure_download, pins, endpoints, [each[4] for each in sources]))
    for process, pipe in running:
        pipe.send("done")
        process.join()
    ratio = statistics.median(a / b for a, b in zip(one, plain, strict=True))
    if args.json:
        print(json.dumps({**vars(args), "plain": plain, "bare": bare, "one": one, "several": several, "ratio": ratio}))
        return
    print(f"plain TLS, one stream:              {statistics.median(plain):6.0f} MB/s")
    print(f"swarmp2p's bare TLS, one stream:    {statistics.median(bare):6.0f} MB/s")
    print(f"verified and stored, one stream:    {statistics.median(one):6.0f} MB/s, {ratio:.2f} times plain TLS")
    together = statistics.median(several)
    times = together / statistics.median(one)
    print(f"the same from {args.sources} sources at once:   {together:6.0f} MB/s, {times:.2f} times as much")


if __name__ == "__main__":
    main()
