"""Controls a real Helia node, which interop/helia/node.mjs implements."""

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from interop.support.programs import NODE, ROOT

FOLDER = ROOT / "interop" / "helia"

needs_helia = pytest.mark.needs("javascript")


class HeliaNode:
    """A running node."""

    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [NODE, "node.mjs"], cwd=FOLDER, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.multiaddr: str = self._answer()["multiaddr"]

    def _answer(self) -> dict[str, Any]:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, "Helia has ended; what it said is above"
        answer: dict[str, Any] = json.loads(line)
        assert "error" not in answer, answer["error"]
        return answer

    def __call__(self, command: str, **arguments: object) -> dict[str, Any]:
        """Run a command of node.mjs, and raise AssertionError with its message if it fails."""
        assert self._process.stdin is not None
        self._process.stdin.write(json.dumps({"do": command, **arguments}) + "\n")
        self._process.stdin.flush()
        return self._answer()

    def stop(self) -> None:
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process.stdout.close()


@contextmanager
def helia_node() -> Iterator[HeliaNode]:
    node = HeliaNode()
    try:
        yield node
    finally:
        node.stop()
