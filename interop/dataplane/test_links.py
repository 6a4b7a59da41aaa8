"""The benchmarks' emulated links delay and drop real packets between distant hosts."""

import json
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

from benchmarks.support.links import BRIDGE_ADDRESS, Distance, Links, enter_network
from interop.support.namespaces import ROOT

DELAY, LOSS, PACKETS, PORT = 0.2, 0.25, 100, 9000


def send(source: socket.socket, target: socket.socket) -> tuple[int, float]:
    """Return the number of packets that arrive, and the first one's delay in seconds.

    An end marker is resent until it arrives. Packets are never reordered.
    """
    began, came, first = time.monotonic(), 0, 0.0
    for _ in range(PACKETS):
        source.sendto(b"counts", target.getsockname())
    while True:
        try:
            data = target.recv(16)
        except TimeoutError:
            source.sendto(b"last", target.getsockname())
            continue
        if data == b"last":
            return came, first
        came, first = came + 1, first or time.monotonic() - began


def measure() -> dict[str, tuple[int, float]]:
    """Measure each route, with hosts 1 and 2 at the remote location."""
    with closing(Links(3, 100, Distance(DELAY, LOSS, away={1, 2}))) as links:

        def bound(host: int | None, port: int) -> socket.socket:
            if host is not None:
                links.enter(host)
            sock = socket.socket(type=socket.SOCK_DGRAM)
            sock.bind((BRIDGE_ADDRESS if host is None else links.address(host), port))
            sock.settimeout(2 * DELAY)
            return sock

        def at(host: int | None, port: int) -> socket.socket:
            with ThreadPoolExecutor(1) as thread:
                return thread.submit(bound, host, port).result()

        ways = [(0, 1), (1, 0), (1, None), (None, 2), (1, 2), (0, None)]
        return {f"{a} to {b}": send(at(a, PORT + n), at(b, PORT + n)) for n, (a, b) in enumerate(ways)}


def test_distant_links_delay_and_drop_packets_while_local_links_lose_none() -> None:
    done = subprocess.run([sys.executable, "-m", __name__], cwd=ROOT, stdout=subprocess.PIPE, check=True)
    found = json.loads(done.stdout.splitlines()[-1])
    assert [found.pop(near)[0] for near in ("1 to 2", "0 to None")] == [PACKETS, PACKETS]
    for way, (came, seconds) in found.items():
        assert 0.6 * PACKETS < came < 0.9 * PACKETS, way
        assert seconds >= DELAY, way


if __name__ == "__main__":
    enter_network()
    print(json.dumps(measure()))
