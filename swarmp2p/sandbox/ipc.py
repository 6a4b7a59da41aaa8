"""The protocol between a peer and its training script: one JSON object per line, over two socket pairs.

On the first pair, the peer sends requests and the script answers. Models are exchanged as files in two directories, one
of which is read-only for the script. Only updates go through the socket itself (see `weights_transfer`).
On the second pair, the script sends the requests. `messages` defines all requests and replies.
"""

import contextlib
import json
import socket
import time
from typing import Any, TypeAlias

from swarmp2p.core.untrusted_json import parse_untrusted_json

SWARM_SETTINGS_FILE, MERGED_MODEL_FILE, EXPORTED_MODEL_FILE, PREDICTION_INPUT_FILE = (
    "terms.toml",
    "taken.safetensors",
    "wanted.safetensors",
    "rows.json",
)
"""The names of the files in the directory that the script reads."""
PERSONAL_WEIGHTS_FILE = "personal.safetensors"
"""The name under which a restarted script finds the tensors that it has trained, but not shared."""
EXPORTED_PERSONAL_WEIGHTS_FILE = "exported-personal.safetensors"
"""The personal weights with which the last exported model was scored, if there are any."""
SCRIPT_OUTPUT_TENSORS_FILE = "given.safetensors"
"""The name of the file to which the script writes its weights, test cases or predictions."""
MAX_JSON_LINE_BYTES = 1 << 24

JsonIpcMessage: TypeAlias = dict[str, Any]


class ChannelClosedError(Exception):
    """An error that means that the other end of the connection has closed."""


class JsonLinesSocket:
    """One end of a socket pair that carries one JSON object per line.

    Only one thread may use it at a time, but any thread may close it.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self._buffer = bytearray()

    def send(self, message: JsonIpcMessage, timeout: float | None = None) -> None:
        """Send a message as one line of JSON.

        Raises:
            ChannelClosedError: If the connection is closed.
            TimeoutError: If sending takes more than `timeout` seconds.
        """
        self.send_bytes(json.dumps(message).encode() + b"\n", timeout)

    def send_bytes(self, data: bytes | memoryview, timeout: float | None = None) -> None:
        """Send raw bytes, for which the other end calls `receive_into`. The errors are those of `send`."""
        try:
            self._sock.settimeout(timeout)
            self._sock.sendall(data)
        except TimeoutError:
            raise
        except OSError:
            raise ChannelClosedError from None

    def receive(self, timeout: float | None = None) -> JsonIpcMessage:
        """Wait for the next message and return it.

        Raises:
            ChannelClosedError: If the connection is closed.
            TimeoutError: If no complete line arrives within `timeout` seconds.
            ValueError: If the line is too long or is not a JSON object.
        """
        deadline = None if timeout is None else time.monotonic() + timeout
        while (end := self._buffer.find(b"\n")) < 0:
            if len(self._buffer) > MAX_JSON_LINE_BYTES:
                raise ValueError("the JSON message exceeds the maximum line length")
            chunk = memoryview(bytearray(1 << 16))
            self._buffer += chunk[: self._receive_some(chunk, deadline)]
        line, self._buffer = self._buffer[:end], self._buffer[end + 1 :]
        try:
            message = parse_untrusted_json(line)
        except RecursionError:
            message = None
        if not isinstance(message, dict):
            raise ValueError("the message is not a JSON object")
        return message

    def receive_into(self, target: memoryview, deadline: float) -> None:
        """Fill `target` with the next raw bytes.

        Raises:
            ChannelClosedError: If the connection is closed.
            TimeoutError: If the bytes have not arrived when `time.monotonic()` reaches `deadline`.
        """
        filled = min(len(target), len(self._buffer))
        target[:filled] = self._buffer[:filled]
        del self._buffer[:filled]
        while filled < len(target):
            filled += self._receive_some(target[filled:], deadline)

    def _receive_some(self, target: memoryview, deadline: float | None) -> int:
        try:
            self._sock.settimeout(None if deadline is None else max(1e-3, deadline - time.monotonic()))
            count = self._sock.recv_into(target)
        except TimeoutError:
            raise
        except OSError:
            count = 0
        if not count:
            raise ChannelClosedError
        if deadline is not None and time.monotonic() > deadline + 1:  # A trickle of bytes must not extend the deadline.
            raise TimeoutError
        return count

    def hang_up(self) -> None:
        """Shut down the connection, so that both ends get `ChannelClosedError` even if forked processes share the
        socket.
        """
        with contextlib.suppress(OSError):
            self._sock.shutdown(socket.SHUT_RDWR)

    def close(self) -> None:
        """Shut down the connection and close the socket."""
        self.hang_up()
        self._sock.close()
