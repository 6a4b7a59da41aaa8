"""Members that are driven through the CLI, each with its own home, manifest and process."""

import json
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import IO, Any, Self

from interop.support.cli_runner import LIMIT

LISTEN = "/ip4/127.0.0.1/tcp/0"


def swarmp2p(*arguments: str | Path, limit: float = LIMIT) -> str:
    """Run a command and return its stdout. Raise AssertionError with its output if it fails."""
    command = [sys.executable, "-m", "swarmp2p", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=limit, check=False)
    assert done.returncode == 0, f"swarmp2p {' '.join(map(str, arguments))}\n{done.stdout}{done.stderr}"
    return done.stdout


@dataclass
class Organisation:
    """One member: its folder has its home and its own copy of the manifest."""

    folder: Path
    address: str
    process: subprocess.Popen[str] | None = None
    said: list[dict[str, Any]] = field(default_factory=list)
    errors: list[str] = field(default_factory=list)
    _readers: list[threading.Thread] = field(default_factory=list)

    @classmethod
    def make(cls, folder: Path) -> Self:
        """Create an organisation with a new key."""
        folder.mkdir(parents=True)
        made = json.loads(swarmp2p("key", "new", "--home", folder / "home", "--json"))
        return cls(folder, made["address"])

    @property
    def account(self) -> bytes:
        """Its address, 20 bytes."""
        return bytes.fromhex(self.address[2:])

    @property
    def home(self) -> Path:
        return self.folder / "home"

    @property
    def manifest(self) -> Path:
        return self.folder / "swarm.toml"

    def take_manifest(self, text: str, rpc: Sequence[str]) -> None:
        """Save a copy of the manifest with this member's own RPC URLs."""
        lines = [f"rpc = {json.dumps(list(rpc))}" if line.startswith("rpc = ") else line for line in text.splitlines()]
        self.manifest.write_text("\n".join(lines) + "\n", encoding="utf-8")

    def start(self, learner: str, datum: float, *options: str | Path) -> None:
        """Start `swarmp2p run` in a subprocess, with additional `options`."""
        command = [
            sys.executable, "-m", "swarmp2p", "run", str(self.manifest), learner, "--home", str(self.home), "--listen",
            LISTEN, "--json", *map(str, options),
        ]  # fmt: skip
        environment = os.environ | {"DATUM": str(datum)}
        self.process = subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        )
        assert self.process.stdout is not None
        assert self.process.stderr is not None
        for stream, take in ((self.process.stdout, self._heard), (self.process.stderr, self.errors.append)):
            reader = threading.Thread(target=_read, args=(stream, take))
            reader.start()
            self._readers.append(reader)

    def _heard(self, line: str) -> None:
        self.said.append(json.loads(line))

    def must_live(self) -> None:
        """Raise AssertionError with the process's stderr if it has exited."""
        code = None if self.process is None else self.process.poll()
        assert code is None, f"{self.address} ended with {code}: {''.join(self.errors)}"

    def wait(self, limit: float = LIMIT) -> int:
        """Wait for the process and return its exit code."""
        assert self.process is not None
        code = self.process.wait(limit)
        for reader in self._readers:
            reader.join()
        return code

    def stop(self) -> None:
        """Interrupt the process, and kill it if it does not exit."""
        if self.process is not None and self.process.poll() is None:
            self.process.send_signal(signal.SIGINT)
            try:
                self.process.wait(15)
            except subprocess.TimeoutExpired:
                self.process.kill()
        if self.process is not None:
            self.wait()

    def last(self, kind: str) -> dict[str, Any] | None:
        """Return the last JSON event of this kind that the process printed."""
        return next((line for line in reversed(self.said) if line["kind"] == kind), None)


def _read(stream: IO[str], take: Callable[[str], object]) -> None:
    with stream:
        for line in stream:
            take(line)
