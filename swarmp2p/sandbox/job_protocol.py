"""The protocol between a node and its cluster job, which share only a file system and the launcher's standard streams.

Each direction carries three byte streams as lines of text: `swarmp2p-frame STREAM BASE64`. An empty payload ends a
stream. Streams 0 and 1 are the two sockets of `ipc`. Stream 2 holds one JSON object per line:

    ```text
    from the job   {"hello": FINGERPRINT, "host": "gpu7", "job": "4711", "tasks": 1}
    from the node  {"config": {…}, "folder": "…", "results": "…" or null, "proof": "…"}
    from the job   {"output": "a line that the script printed"}, {"warning": "…"}
    from the job   {"exit": 0, "started": true, "violation": null}, {"signal": 15} or {"error": "…", "hint": "…"}
    ```

Only the job's agent writes frames. The script has no access to the agent's standard streams, and everything that it sends
or prints travels as a payload. Other lines, such as a cluster's banner, count as output of the launcher. Frames are short,
because srun may cut and label lines from 1024 bytes on.
"""

import base64
import hashlib
import json
import os
import re
import socket
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import fields
from functools import cache
from pathlib import Path
from typing import IO, Any

from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.sandbox.ipc import JsonIpcMessage
from swarmp2p.sandbox.process import ScriptRunConfig

SHARED_FILE_SYSTEM_PROOF_FILE = "proof"
"""A file in the channel's directory with a random text, which shows that the job sees the node's files."""
_MARKER, _MESSAGE_STREAM, _MAX_PAYLOAD_BYTES = b"swarmp2p-frame", 2, 600
_FRAME_PATTERN = re.compile(_MARKER + rb" ([012]) ((?:[A-Za-z0-9+/=]{4})*)\r?\n\Z")
_PATH_FIELDS = ("files", "bytecode", "packages", "home", "new_rows", "results", "models")
_NODE_ONLY_FIELDS = ("say", "warn")


@cache
def installation_fingerprint() -> str:
    """Return a hash of the code that the node and its job must have in common."""
    digest = hashlib.sha256()
    for path in sorted(Path(__file__).parent.glob("*.py")):
        digest.update(path.read_bytes())
    return digest.hexdigest()


def encode_config(config: ScriptRunConfig) -> JsonIpcMessage:
    """Convert a script's configuration to JSON values, without its callbacks."""
    values = {field.name: getattr(config, field.name) for field in fields(config)}
    values["folder"] = str(config.folder.path)
    values |= {name: values[name] and str(values[name].absolute()) for name in _PATH_FIELDS}
    return {name: value for name, value in values.items() if name not in _NODE_ONLY_FIELDS}


def decode_config(values: JsonIpcMessage, warn: Callable[[str], None]) -> ScriptRunConfig:
    """Restore a configuration from the result of `encode_config`."""
    paths: dict[str, Any] = {name: values[name] and Path(values[name]) for name in _PATH_FIELDS}
    arguments: dict[str, Any] = values | paths | {"folder": ProjectDir(Path(values["folder"])), "warn": warn}
    return ScriptRunConfig(**arguments)


class FramedStreams:
    """One end of the connection between a node and its job.

    Args:
        sink: The stream that leads to the other end.
        sockets: This end's two sockets, which are joined to those of the other end.
        incoming_files: The directory in which the other end puts the files that its messages refer to, if known.
    """

    def __init__(self, sink: IO[bytes], sockets: Sequence[socket.socket], incoming_files: Path | None = None) -> None:
        self._sink, self._sockets, self.incoming_files = sink, sockets, incoming_files
        self._lock = threading.Lock()

    def send_message(self, **message: Any) -> None:
        """Send a JSON message. Like all data, it is dropped if the other end is gone."""
        self._send(_MESSAGE_STREAM, json.dumps(message).encode() + b"\n")

    def _send(self, stream: int, data: bytes) -> None:
        with self._lock, suppress(OSError, ValueError):
            for start in range(0, len(data) or 1, _MAX_PAYLOAD_BYTES):
                payload = base64.b64encode(data[start : start + _MAX_PAYLOAD_BYTES])
                self._sink.write(b"%s %d %s\n" % (_MARKER, stream, payload))
            self._sink.flush()

    def forward_sockets(self) -> list[threading.Thread]:
        """Start and return the threads that send the sockets' data. Each ends when its socket is closed."""

        def forward(stream: int) -> None:
            with suppress(OSError):
                while data := self._sockets[stream].recv(1 << 16):
                    self._send(stream, data)
            self._send(stream, b"")

        threads = [
            threading.Thread(target=forward, args=(stream,), name="swarmp2p-frames", daemon=True) for stream in (0, 1)
        ]
        for thread in threads:
            thread.start()
        return threads

    def receive(
        self, lines: Iterable[bytes], on_message: Callable[[JsonIpcMessage], None], on_text: Callable[[str], None]
    ) -> None:
        """Deliver the frames in `lines` until the other end closes, and pass all other lines to `on_text`.

        Raises:
            ValueError: If a frame is damaged.
        """
        pending = b""
        for line in lines:
            if (frame := _FRAME_PATTERN.search(line)) is None:
                if _MARKER in line and line.endswith(b"\n"):
                    raise ValueError("a frame is damaged")
                on_text(line.decode(errors="replace").rstrip())
                continue
            stream, data = int(frame[1]), base64.b64decode(frame[2], validate=True)
            if stream != _MESSAGE_STREAM:
                self._deliver(self._sockets[stream], data)
            elif (pending := pending + data).endswith(b"\n"):
                on_message(json.loads(pending))
                pending = b""

    def _deliver(self, sock: socket.socket, data: bytes) -> None:
        if self.incoming_files is not None and data.endswith(b"\n"):
            with suppress(
                OSError
            ):  # Opening a directory makes an NFS client notice the files that were replaced in it.
                os.close(os.open(self.incoming_files, os.O_RDONLY | os.O_DIRECTORY))
        with suppress(OSError):
            sock.sendall(data) if data else sock.shutdown(socket.SHUT_WR)
