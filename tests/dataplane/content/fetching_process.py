"""A process that fetches a file over TLS, for tests to kill: `python -m tests.dataplane.content.fetching_process FOLDER
PORT …`.

FOLDER has the process's certificate and key in chain.pem, and gets its store.
"""

import sys
from pathlib import Path

import trio

from swarmp2p.common.identity import Key
from swarmp2p.core.types import Address
from swarmp2p.dataplane.content.embedded_store import EmbeddedStore
from swarmp2p.dataplane.content.exchange import Endpoint, Fetcher, FetchLimits, PinnedCertificates, TlsConnectionPool
from swarmp2p.dataplane.content.interface import Stream
from swarmp2p.dataplane.dialing.dialer import Dialer


async def fetch(folder: Path, port: int, origin: Address, certificate: bytes, digest: bytes, size: int) -> None:
    """Fetch the file from `origin` and print the digest of the stored copy."""

    async def greet(peer: Address) -> Endpoint:
        return Endpoint(certificate, (("127.0.0.1", port),))

    class Origin:
        """A carrier that refuses every stream, which forces transfers over TLS."""

        def reachable(self) -> list[Address]:
            return [origin]

        async def open(self, peer: Address) -> Stream:
            raise ConnectionRefusedError("not over a stream")

    store = EmbeddedStore(folder / "mine")
    dialer = Dialer(Key.from_seed("killed").secret)
    dialer.pins = PinnedCertificates((folder / "chain.pem").read_bytes())
    links = TlsConnectionPool(dialer, greet)
    await Fetcher(store, Origin(), direct=links, limits=FetchLimits(chunks_per_request=1, window=2)).fetch_file(
        digest, size
    )
    print(store.put(store.read(digest)).digest.hex(), flush=True)


if __name__ == "__main__":
    _, where, at, who, *rest = sys.argv
    shown, wanted, length = rest
    trio.run(fetch, Path(where), int(at), bytes.fromhex(who), bytes.fromhex(shown), bytes.fromhex(wanted), int(length))
