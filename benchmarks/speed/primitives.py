"""The single-core speed of a round's basic operations, and the resulting lower bound on the round time.

With N peers, a model of M bytes has N slices, each merged by q = f + 1 peers. In a round, each peer writes and hashes
its update of M bytes. It downloads its q slices of the other updates and the other N - q merged slices, which is a * M
bytes, where a = q (N - 1) / N + (N - q) / N. It merges its q slices of N updates, and writes and hashes the resulting q
M / N bytes. With the speed S of each operation in bytes per second, the bound is:

    N M (a (1/S_tls + 1/S_sha256 + 1/S_write) + (1 + q/N) (1/S_sha256 + 1/S_write) + q/S_mean) / cores
"""

import os
import socket
import tempfile
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from benchmarks.support.peers import Setting
from swarmp2p.common.identity import Key
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.exchange import PinnedCertificates
from swarmp2p.dataplane.content.exchange.tls import tune_socket
from swarmp2p.dataplane.content.unixfs import CHUNKS_PER_HASH_BATCH, leaf_hashes
from swarmp2p.dataplane.network.peer_ids import create_member_tls_certificate

SAMPLE_BYTES = 64 * 2**20
"""The amount of data per measurement, which takes about a tenth of a second."""
TURNS = 3
"""The number of repetitions. The fastest counts, because the result is used for a lower bound."""
SOCKET_TIMEOUT = 30.0
"""The timeout of socket operations, in seconds."""


@dataclass(frozen=True)
class Primitives:
    """Throughputs in MB (10^6 bytes) per CPU second."""

    sha256: float
    """Hashing, in batches of the size that suits this processor."""
    tls: float
    """Transfer over TLS 1.3 on the loopback interface, counting the CPU time of both ends."""
    write: float
    """Overwriting a file in the page cache."""
    mean: float
    """Averaging four float32 arrays, counting the input bytes."""


def measure() -> Primitives:
    """Measure each operation on 256 KiB chunks in a reused buffer."""
    chunk = os.urandom(CHUNK_SIZE)
    return Primitives(
        _measure_hashing(chunk * CHUNKS_PER_HASH_BATCH), _measure_tls(chunk), _measure_writing(chunk), _measure_mean()
    )


def bound(setting: Setting, speed: Primitives, cores: int) -> float:
    """Return the minimum seconds of a round in which every peer leads a slice and all `cores` are fully used."""
    q = setting.f + 1
    n = setting.peers
    arriving = setting.models_in * (1 / speed.tls + 1 / speed.sha256 + 1 / speed.write)
    publishing = 1 / speed.sha256 + 1 / speed.write
    merging = q / speed.mean + q / n * (1 / speed.sha256 + 1 / speed.write)
    return n * setting.mib * 2**20 / 1e6 * (arriving + publishing + merging) / cores


def show_bound(setting: Setting, seconds: float, speed: Primitives) -> None:
    """Print the throughputs, and compare a round time of `seconds` with the lower bound."""
    cores = len(os.sched_getaffinity(0))
    minimum = bound(setting, speed, cores)
    print(
        f"on one core: sha256 {speed.sha256:.0f} MB/s, TLS (both sides) {speed.tls:.0f}, write {speed.write:.0f},",
        end=" ",
    )
    print(f"mean of 4 {speed.mean:.0f}; lower bound on {cores} cores: {minimum:.2f} s,", end=" ")
    print(f"the round takes {seconds / minimum:.1f} times that", flush=True)


def _best_throughput(work: Callable[[], int]) -> float:
    """Return the highest throughput of `TURNS` calls in MB per CPU second. `work` returns the bytes it processed."""
    speeds = []
    for _ in range(TURNS):
        start = time.process_time()
        processed = work()
        speeds.append(processed / (time.process_time() - start) / 1e6)
    return max(speeds)


def _repeat(once: Callable[[], object], size: int = CHUNK_SIZE) -> int:
    for _ in range(SAMPLE_BYTES // size):
        once()
    return SAMPLE_BYTES


def _measure_hashing(chunks: bytes) -> float:
    return _best_throughput(lambda: _repeat(lambda: leaf_hashes(chunks), len(chunks)))


def _measure_writing(chunk: bytes) -> float:
    with tempfile.TemporaryFile(prefix="swarmp2p-bench-") as file:

        def overwrite() -> int:
            for at in range(0, SAMPLE_BYTES, CHUNK_SIZE):
                os.pwrite(file.fileno(), chunk, at)
            return SAMPLE_BYTES

        overwrite()
        return _best_throughput(overwrite)


def _measure_mean() -> float:
    files = [np.random.default_rng(seed).standard_normal(CHUNK_SIZE // 4, dtype=np.float32) for seed in range(4)]
    total = np.empty_like(files[0])
    quarter = np.float32(0.25)

    def once() -> None:
        np.add(files[0], files[1], out=total)
        np.add(total, files[2], out=total)
        np.add(total, files[3], out=total)
        np.multiply(total, quarter, out=total)

    return _best_throughput(lambda: 4 * _repeat(once))


def _measure_tls(chunk: bytes) -> float:
    """Measure TLS between two threads of this process. OpenSSL does the work without holding the GIL."""
    key = Key.from_seed("primitives of the benchmark")
    certificate, chain = create_member_tls_certificate(key.secret)
    pins = PinnedCertificates(chain)
    pins.pin(key.address, certificate)
    with socket.create_server(("127.0.0.1", 0)) as server:
        thread = threading.Thread(target=_send, args=(server, pins, chunk))
        thread.start()
        raw = socket.create_connection(server.getsockname())
        tune_socket(raw)
        with pins.wrap_socket(raw, server=False, timeout=SOCKET_TIMEOUT) as secure:
            buffer = memoryview(bytearray(CHUNK_SIZE))

            def receive() -> int:
                secure.send_all(b"+", SOCKET_TIMEOUT)
                return sum(secure.fill(buffer, SOCKET_TIMEOUT) for _ in range(SAMPLE_BYTES // CHUNK_SIZE))

            best = _best_throughput(receive)
        thread.join()
    return best


def _send(server: socket.socket, pins: PinnedCertificates, chunk: bytes) -> None:
    raw, _ = server.accept()
    tune_socket(raw)
    with pins.wrap_socket(raw, server=True, timeout=SOCKET_TIMEOUT) as secure:
        while secure.receive(SOCKET_TIMEOUT):
            _repeat(lambda: secure.send_all(chunk, SOCKET_TIMEOUT))
