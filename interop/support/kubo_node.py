"""A real Kubo node that connects to other nodes only when a test tells it to."""

import json
import os
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from interop.support.cli_runner import LIMIT
from interop.support.programs import find_kubo

needs_kubo = pytest.mark.needs("kubo")

READY = "Daemon is ready"
SETTINGS = {
    "Bootstrap": [],
    "Routing.Type": "none",
    "Discovery.MDNS.Enabled": False,
    "AutoTLS.Enabled": False,
    "AutoConf.Enabled": False,
    "Addresses.API": "/ip4/127.0.0.1/tcp/0",
    "Addresses.Gateway": "/ip4/127.0.0.1/tcp/0",
    "Addresses.Swarm": ["/ip4/127.0.0.1/tcp/0"],
}
"""Without these it would dial public nodes, or fetch lists of them."""


class KuboNode:
    """A Kubo repository in the new directory `repo`, and its daemon."""

    def __init__(self, repo: Path) -> None:
        self.repo = repo
        self._daemon: subprocess.Popen[str] | None = None
        self("init", "--profile=test", "--empty-repo")
        for name, value in SETTINGS.items():
            self.configure(name, value)

    def __call__(self, *arguments: str | Path, data: bytes = b"", limit: float = LIMIT) -> str:
        """Run an `ipfs` command and return its stdout. Raise AssertionError with its stderr if it fails."""
        return self.raw(*arguments, data=data, limit=limit).decode().strip()

    def raw(self, *arguments: str | Path, data: bytes = b"", limit: float = LIMIT) -> bytes:
        """Run an `ipfs` command and return its stdout as bytes."""
        done = subprocess.run(
            [find_kubo(), *map(str, arguments)],
            input=data,
            capture_output=True,
            env=self._environment,
            timeout=limit,
            check=False,
        )
        assert done.returncode == 0, f"ipfs {' '.join(map(str, arguments))}: {done.stderr.decode()}"
        return done.stdout

    @property
    def _environment(self) -> dict[str, str]:
        return os.environ | {"IPFS_PATH": str(self.repo), "IPFS_TELEMETRY": "off"}

    def configure(self, name: str, value: object) -> None:
        """Change a setting for the next start, without the cost of an `ipfs config` process."""
        path = self.repo / "config"
        section = config = json.loads(path.read_text())
        *parents, key = name.split(".")
        for parent in parents:
            section = section.setdefault(parent, {})
        section[key] = value
        path.write_text(json.dumps(config))

    @property
    def api(self) -> str:
        """Multiaddr of its RPC API; the same after a restart."""
        return (self.repo / "api").read_text().strip()

    @property
    def peer_id(self) -> str:
        return self("config", "Identity.PeerID")

    @property
    def multiaddr(self) -> str:
        """The node's libp2p listen address."""
        (address, *_) = (line for line in self("swarm", "addrs", "local", "--id").splitlines() if "/tcp/" in line)
        return address

    def start(self) -> None:
        """Run the daemon; it is ready on return."""
        self._daemon = subprocess.Popen(
            [find_kubo(), "daemon"],
            env=self._environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
        )
        assert self._daemon.stdout is not None
        said = []
        for line in self._daemon.stdout:
            said.append(line)
            if READY in line:
                break
        else:
            raise AssertionError(f"Kubo did not start: {''.join(said)}")
        # Keep the same ports after a restart.
        self.configure("Addresses.API", self.api)
        self.configure("Addresses.Swarm", [self.multiaddr.partition("/p2p/")[0]])

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        if self._daemon is not None:
            self._daemon.send_signal(number)
            assert self._daemon.stdout is not None
            with self._daemon.stdout:
                self._daemon.stdout.read()
            self._daemon.wait()
            self._daemon = None

    def kill(self) -> None:
        """Simulate a crash."""
        self.stop(signal.SIGKILL)


@contextmanager
def kubo_node(repo: Path) -> Iterator[KuboNode]:
    """Run a new node until the context exits."""
    node = KuboNode(repo)
    node.start()
    try:
        yield node
    finally:
        node.stop()
