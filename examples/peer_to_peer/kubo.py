"""A temporary Kubo IPFS node that stays offline, and has only its API on the loopback interface."""

import json
import os
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

UPLOAD_TIMEOUT = 60.0


@dataclass(frozen=True)
class Kubo:
    """The `ipfs` program, and the directory in which its node stores files."""

    program: str
    repo: Path

    @property
    def environment(self) -> dict[str, str]:
        """The environment in which `ipfs` uses this node."""
        return os.environ | {"IPFS_PATH": str(self.repo), "IPFS_TELEMETRY": "off"}

    @property
    def api(self) -> str:
        """The multiaddr of the running node's API."""
        return (self.repo / "api").read_text().strip()

    def cat(self, cid: str) -> bytes:
        """Return the output of `ipfs cat`. A CID can be announced before its upload ends, so this retries."""
        deadline = time.monotonic() + UPLOAD_TIMEOUT
        while True:
            done = subprocess.run([self.program, "cat", cid], env=self.environment, capture_output=True, check=False)
            if done.returncode == 0:
                return done.stdout
            if time.monotonic() > deadline:
                raise TimeoutError(f"`ipfs cat {cid}` failed: {done.stderr.decode()}")
            time.sleep(0.2)


@contextmanager
def run_kubo(program: str, repo: Path) -> Iterator[Kubo]:
    """Run a new node in the directory `repo` during the block."""
    kubo = Kubo(program, repo)
    # The test profile has no bootstrap peers and no local discovery, and listens on free loopback ports.
    subprocess.run([program, "init", "--profile=test"], env=kubo.environment, stdout=subprocess.DEVNULL, check=True)
    config = json.loads((repo / "config").read_text())
    config["AutoConf"] = {"Enabled": False}  # Kubo would otherwise download a list of public nodes.
    (repo / "config").write_text(json.dumps(config))
    command = [program, "daemon", "--offline"]
    with subprocess.Popen(command, env=kubo.environment, stdout=subprocess.PIPE, text=True) as daemon:
        try:
            if not any("Daemon is ready" in line for line in daemon.stdout or ()):
                raise RuntimeError("Kubo exited before it was ready.")
            yield kubo
        finally:
            daemon.terminate()
            daemon.communicate()
