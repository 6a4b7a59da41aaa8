"""Compares file transfers through a relay with direct transfers. Each member is a separate process.

A pair of reachable members takes turns with a pair that cannot be dialed. Then all unreachable members download at
once, each from the next one, and the relay reports its CPU time.
"""

import argparse
import json
import multiprocessing as mp
import os
import statistics
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from multiprocessing.connection import Connection
from typing import Any

import trio

from swarmp2p.common.identity import Key
from swarmp2p.common.ports import free_ports
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import Fetcher, FetchLimits, LiveRegistry
from swarmp2p.dataplane.network.host import Libp2pHost, open_host
from swarmp2p.peer.connections.transfers import (
    FileTransferHostAdapter,
    TlsConnectionManager,
    open_tls_connection_manager,
)

LOCALHOST = "127.0.0.1"
CLOSED_ADDRESS = "127.0.0.1:9"


def key(name: str) -> Key:
    return Key.from_seed(f"relay benchmark {name}")


@asynccontextmanager
async def open_peer(name: str, *, closed: bool = False) -> AsyncIterator[tuple[Libp2pHost, TlsConnectionManager]]:
    """Open a peer's host. With `closed`, it advertises an address that refuses connections."""
    listen = [f"{LOCALHOST}:{free_ports(1)[0]}"]
    secret = key(name).secret
    async with (
        open_host(secret, listen, [CLOSED_ADDRESS] if closed else []) as host,
        open_tls_connection_manager(host, secret) as tls,
    ):
        yield host, tls


def run_relay(members: list[str], pipe: Connection) -> None:
    """Run a relay for `members`, and answer each request on `pipe` with the CPU time used so far."""

    async def run() -> None:
        async with open_peer("relay") as (host, _):
            host.set_members(frozenset(key(name).address for name in members))
            pipe.send(host.multiaddrs())
            while await trio.to_thread.run_sync(pipe.recv):
                times = os.times()
                pipe.send(times.user + times.system)

    trio.run(run)


def run_member(name: str, closed: bool, relay_addresses: list[str], size: int, pipe: Connection) -> None:
    """Serve one file, and download other members' files as requested on `pipe`."""

    async def run() -> None:
        with tempfile.TemporaryDirectory(prefix="swarmp2p-bench-") as folder:
            store = EmbeddedStore(folder)
            file = store.put(os.urandom(size))
            async with open_peer(name, closed=closed) as (host, tls):
                host.know(relay_addresses)
                tls.serve(store, LiveRegistry())
                pipe.send((host.multiaddrs(), file.digest))
                while (request := await trio.to_thread.run_sync(pipe.recv)) is not None:
                    pipe.send(await fetch(host, tls, store, size, *request))
            store.close()

    async def fetch(
        host: Libp2pHost, tls: TlsConnectionManager, store: EmbeddedStore, size: int, *request: Any
    ) -> float:
        source, multiaddrs, digest = request
        host.know(multiaddrs)
        await host.wait_connected([source])
        fetcher = Fetcher(store, FileTransferHostAdapter(host), direct=tls.links, limits=FetchLimits(max_sources=1))
        leaf_list = await fetcher.fetch_leaf_list(digest, size, prefer=[source])  # This opens the connection.
        part = store.begin(digest, size, leaf_list)
        started_at = time.perf_counter()
        await fetcher.fetch_chunks(part.target(0, leaf_list, digest), prefer=[source])
        seconds = time.perf_counter() - started_at
        part.discard()
        return seconds

    trio.run(run)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--mib", type=int, default=100)
    parser.add_argument("--members", type=int, default=12, help="the number of members that cannot be dialed")
    parser.add_argument("--turns", type=int, default=5)
    parser.add_argument("--json", action="store_true")
    options = parser.parse_args()
    size = options.mib << 20
    processes = []

    def start(work: Any, *arguments: Any) -> Connection:
        ours, theirs = mp.Pipe()
        process = mp.Process(target=work, args=(*arguments, theirs), daemon=True)
        process.start()
        processes.append(process)
        return ours

    names = ["open 0", "open 1", *(f"closed {number}" for number in range(options.members))]
    relay_pipe = start(run_relay, names)
    relay_addresses = relay_pipe.recv()

    def relay_cpu_seconds() -> float:
        relay_pipe.send("how much?")
        return float(relay_pipe.recv())

    pipes = [start(run_member, name, name.startswith("closed"), relay_addresses, size) for name in names]
    sources = [pipe.recv() for pipe in pipes]

    def request(index: int, source: int) -> None:
        pipes[index].send((key(names[source]).address, *sources[source]))

    direct: list[float] = []
    relayed: list[float] = []
    for turn in range(options.turns + 1):
        for seconds, index in ((direct, 0), (relayed, 2)):
            request(index, index + 1)
            duration = pipes[index].recv()
            if turn:  # The first turn establishes the route.
                seconds.append(duration)
    before = relay_cpu_seconds()
    closed = range(2, len(names))
    for index in closed:
        request(index, 2 + (index - 1) % options.members)
    for index in closed:
        pipes[index].recv()
    cpu_per_100_mib = (relay_cpu_seconds() - before) / options.members * 100 / options.mib
    for pipe in (*pipes, relay_pipe):
        pipe.send(None)
    for process in processes:
        process.join(10)
    ratio = statistics.median(a / b for a, b in zip(direct, relayed, strict=True))
    if options.json:
        print(
            json.dumps(
                {**vars(options), "direct": direct, "relayed": relayed, "ratio": ratio, "computed": cpu_per_100_mib}
            )
        )
        return
    print(f"directly:        {options.mib / statistics.median(direct):5.0f} MiB/s")
    print(f"through a relay: {options.mib / statistics.median(relayed):5.0f} MiB/s, {ratio:.2f} times the direct rate")
    print(f"{options.members} members at once: the relay uses {cpu_per_100_mib:.3f} CPU seconds per 100 MiB")


if __name__ == "__main__":
    main()
