"""A fake Kubo RPC API with fault injection, and a contract test that it shares with the real one."""

import hashlib
import json
import re
import socket
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

import ipfshttpclient
import pytest
from multiformats import CID

from swarmp2p.core.errors import StoreUnreachable
from swarmp2p.core.types import CHUNK_SIZE, Digest
from swarmp2p.dataplane.content.blocks import parse_dag_pb_node
from swarmp2p.dataplane.content.kubo import KuboApi
from swarmp2p.dataplane.content.unixfs import cid_text, hash_bytes, leaf_at
from tests.dataplane.content.wire import pattern

Answer = tuple[int, object]
"""HTTP status and JSON body. Status 0 drops the connection."""


def failure(message: str, status: int = 500) -> Answer:
    """Return an error response in Kubo's format."""
    return status, {"Message": message, "Code": 0, "Type": "error"}


class FakeKubo:
    """Keeps blocks and pins in memory.

    Attributes:
        troubles: responses to inject, by command. Each is sent once instead of running the command.
        full: stores the first block of a request and fails on the next. The error is sent in an HTTP trailer.
        asked: the command, arguments and (URL length, body length) of each request.
    """

    def __init__(self) -> None:
        self.troubles: dict[str, list[Answer]] = {}
        self.full = False
        self.blocks: dict[Digest, bytes] = {}
        self.pins: dict[str, str] = {}
        self.asked: list[tuple[str, dict[str, list[str]], tuple[int, int]]] = []
        self._server = ThreadingHTTPServer(("127.0.0.1", 0), type("Own", (_Handler,), {"node": self}))
        self._server.daemon_threads = True
        self._thread = threading.Thread(target=self._server.serve_forever, kwargs={"poll_interval": 0.01})
        self._thread.start()

    @property
    def multiaddr(self) -> str:
        return f"/ip4/127.0.0.1/tcp/{self._server.server_address[1]}"

    def count(self, command: str) -> int:
        return sum(1 for asked, *_ in self.asked if asked == command)

    def close(self) -> None:
        self._server.shutdown()
        self._thread.join()
        self._server.server_close()

    def answer(self, command: str, query: dict[str, list[str]], files: list[bytes]) -> Answer | bytes:
        """Run a command. A result of type bytes is sent as the raw body."""
        arguments = query.get("arg", [])
        match command:
            case "version":
                return 200, {"Version": "0.43.0"}
            case "block/put":
                self.blocks |= {hashlib.sha256(block).digest(): block for block in files}
                return 200, [
                    {"Key": cid_text(hashlib.sha256(block).digest(), 0), "Size": len(block)} for block in files
                ]
            case "block/get":
                block = self.blocks.get(_digest(arguments[0]))
                return (
                    failure("block was not found locally (offline): ipld: could not find it")
                    if block is None
                    else block
                )
            case "block/rm":
                needed = {digest for text in self.pins for digest in self._reachable_blocks(text)}
                for text in arguments:
                    if _digest(text) not in needed:
                        self.blocks.pop(_digest(text), None)
                return 200, {"Hash": arguments[0]}
            case "pin/add":
                if any(digest not in self.blocks for digest in self._reachable_blocks(arguments[0])):
                    return failure("pin: context deadline exceeded")
                self.pins[arguments[0]] = query["name"][0]
                return 200, {"Pins": arguments}
            case "pin/rm":
                del self.pins[arguments[0]]
                return 200, {"Pins": arguments}
            case "pin/ls" if not arguments:
                return 200, {"Keys": {text: {"Type": "recursive", "Name": name} for text, name in self.pins.items()}}
            case "pin/ls":
                if arguments[0] not in self.pins:
                    return failure(f"path '{arguments[0]}' is not pinned")
                return 200, {"Keys": {arguments[0]: {"Type": "recursive", "Name": self.pins[arguments[0]]}}}
        return failure("not found", 404)

    def _reachable_blocks(self, text: str) -> Iterator[Digest]:
        """Yield the digests reachable from a CID through stored blocks."""
        digest = _digest(text)
        yield digest
        if CID.decode(text).codec.name == "dag-pb" and digest in self.blocks:
            for codec, child in parse_dag_pb_node(self.blocks[digest]).children:
                yield from self._reachable_blocks(cid_text(child, 0 if codec == 0x55 else CHUNK_SIZE + 1))


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    node: FakeKubo

    def do_POST(self) -> None:
        url, body = urlsplit(self.path), self._body()
        command, query = url.path.removeprefix("/api/v0/"), parse_qs(url.query)
        self.node.asked.append((command, query, (len(self.path), len(body))))
        boundary = b"--" + self.headers.get("Content-Type", "").partition("boundary=")[2].strip('"').encode()
        files = [part.partition(b"\r\n\r\n")[2][:-2] for part in body.split(boundary)[1:-1]]
        if command == "block/put" and self.node.full and len(files) > 1:
            self._fail_late(self.node.answer(command, query, files[:1]))
            return
        troubles = self.node.troubles.get(command)
        answer = troubles.pop(0) if troubles else self.node.answer(command, query, files)
        status, data = (200, answer) if isinstance(answer, bytes) else (answer[0], _json(answer[1]))
        if status == 0:
            self.connection.shutdown(socket.SHUT_RDWR)
            return
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    def _fail_late(self, answer: object) -> None:
        data = _json(answer[1])  # type: ignore[index]
        self.send_response(200)
        for name, value in (("Trailer", "X-Stream-Error"), ("Transfer-Encoding", "chunked")):
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(b"%x\r\n%s\r\n0\r\nX-Stream-Error: no space left on device\r\n\r\n" % (len(data), data))

    def _body(self) -> bytes:
        if self.headers.get("Transfer-Encoding") != "chunked":
            return self.rfile.read(int(self.headers.get("Content-Length", 0)))
        pieces = []
        while size := int(self.rfile.readline(), 16):
            pieces.append(self.rfile.read(size + 2)[:-2])
        self.rfile.readline()
        return b"".join(pieces)

    def log_message(self, format: str, *args: object) -> None:
        return


def _json(answer: object) -> bytes:
    """Encode a list as JSON lines, and anything else as one line."""
    return b"".join(json.dumps(each).encode() + b"\n" for each in (answer if isinstance(answer, list) else [answer]))


def _digest(text: str) -> Digest:
    return bytes(CID.decode(text).raw_digest)


@contextmanager
def fake_kubo() -> Iterator[FakeKubo]:
    with closing(FakeKubo()) as node:
        yield node


def check_kubo(multiaddr: str) -> None:
    """Check the behavior that `KuboApi` relies on. Runs against both the real and the fake node."""
    data, other = pattern(176 * CHUNK_SIZE + 5), pattern(2 * CHUNK_SIZE) + b"ends otherwise"
    with closing(KuboApi(multiaddr)) as api, ipfshttpclient.Client(multiaddr) as user:
        assert re.fullmatch(r"\d+\.\d+\.\d+.*", api.check_version())
        for content in (data, other, b"small"):
            hashed, chunks = hash_bytes(content), {i: content[i * CHUNK_SIZE :][:CHUNK_SIZE] for i in range(177)}
            text = cid_text(hashed.digest, hashed.size)
            for _ in range(2):
                api.add(hashed.digest, hashed.size, hashed.leaf_list, chunks.__getitem__)
            for digest in (hashed.digest, leaf_at(hashed.leaf_list, 0)):
                block = api.get_block(digest)
                assert block is not None
                assert hashlib.sha256(block).digest() == digest
            assert (
                user.pin.ls(text, type="recursive", opts={"names": True}).as_json()["Keys"][text]["Name"] == "swarmp2p"
            )
        first, second = hash_bytes(data), hash_bytes(other)
        mine, shared = (cid_text(hashed.digest, hashed.size) for hashed in (first, second))
        user.pin.add(shared, opts={"name": "user"})
        assert not api.unpin(shared), "somebody else's"
        assert api.unpin(mine)
        assert api.unpin(mine)
        leaves = [leaf_at(first.leaf_list, index) for index in (0, 1, 2, 176)]
        api.remove_blocks([cid_text(leaf, 0) for leaf in leaves] + [cid_text(bytes(32), 0)])
        assert [api.get_block(leaf) is None for leaf in leaves] == [False, False, True, True], (
            "two are in the other file"
        )
        with pytest.raises(StoreUnreachable, match=r"rejected the request `pin/add`: .*deadline"):
            api._call("pin/add", lambda client: client.pin.add(mine, opts={"name": "x", "timeout": "1s"}))
        user.pin.rm(shared)
        assert api.unpin(cid_text(hash_bytes(b"small").digest, 5))
