"""Starts the processes of `make accept-consortium` and reads their output."""

import json
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from interop.acceptance.chaos.preloaded import Preloaded, Process
from interop.acceptance.consortium_hosts import (
    CHAIN,
    CHAIN_PORT,
    HOSPITALS,
    LOGIN_IN_URL,
    NAMES,
    PORT,
    PROXY,
    PROXY_PORT,
    Cast,
    ConsortiumHosts,
)
from interop.acceptance.consortium_learner import genesis
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, load_key, save_key
from swarmp2p.core.config import PeerSettings
from swarmp2p.testing.local_swarm import local_swarm

BATCHES = 20
"""The number of batches per interval."""
INTERVAL, GRACE, SLOWER = 0.5, 2, 20
"""The training interval and the grace period in seconds, and the slow member's slowdown factor."""
LIMIT = 900.0
"""A run's timeout in seconds. The `program` scenario takes six minutes on less than one core."""
RESTART = 1.0
"""Seconds after which a program that crashed is started again."""
TICK = 0.2


class Wrong(Exception):
    """The run has failed."""


def found(folder: Path, rounds: int, **terms: Any) -> None:
    """Found a swarm in a new folder and invite all hospitals. The chain's data stays there for the chain's host."""
    timing: dict[str, Any] = terms | {"interval_seconds": INTERVAL, "grace": GRACE, "settings": PeerSettings()}
    timing |= {"collect_timeout": 600, "merge_timeout": 600}
    with local_swarm(
        genesis(), HOSPITALS, rounds=rounds, sync_interval=BATCHES, folder=folder, metric="accuracy", **timing
    ):
        pass


class Consortium:
    """A founded swarm on its hosts. Each process is identified by its host's name."""

    def __init__(self, folder: Path, cast: Cast, hosts: ConsortiumHosts, preloaded: Preloaded) -> None:
        self.folder, self.cast, self.hosts = folder, cast, hosts
        self._preloaded = preloaded
        self._processes: dict[str, Process] = {}
        self._over = time.monotonic() + LIMIT
        for name in cast.relays:
            save_key(Key.generate(), folder / name / KEY_FILE)
        for name in NAMES:
            self._write_manifest(name)

    def open(self) -> None:
        """Start the chain and the relays."""
        self._run(CHAIN, "chain", "--host", "0.0.0.0", "--port", str(CHAIN_PORT), "--home", "chain", "--json")
        for name in self.cast.relays:
            self._run(name, "relay", f"{name}.toml", "--listen", f"0.0.0.0:{PORT}", "--home", name, "--json")
        self.until(lambda: all(self._said(name) for name in (CHAIN, *self.cast.relays)))

    def _write_manifest(self, name: str) -> None:
        """Write a copy of the manifest with this host's RPC and bootstrap addresses."""
        own = {"rpc": [f"http://{self.hosts.address_of(CHAIN)}:{CHAIN_PORT}"], "bootstrap": []}
        if name in HOSPITALS and name not in self.cast.open:
            places = [
                f"/dns4/{way}.example" if name == self.cast.proxied else f"/ip4/{self.hosts.address_of(way)}"
                for way in self.cast.ways
            ]
            ids = [load_key(self.folder / way / KEY_FILE).peer_id for way in self.cast.ways]
            ways = [f"{place}/tcp/{PORT}/p2p/{id_}" for place, id_ in zip(places, ids, strict=True)]
            own = dict.fromkeys(own, ways)
        lines = (self.folder / "swarm.toml").read_text().splitlines()
        keys = [line.partition(" = ")[0] for line in lines]
        changed = [
            f"{key} = {json.dumps(own[key])}" if key in own else line for key, line in zip(keys, lines, strict=True)
        ]
        (self.folder / f"{name}.toml").write_text("\n".join(changed) + "\n")

    def _log(self, name: str) -> Path:
        return self.folder / f"{name}.log"

    def _said(self, name: str) -> str:
        return self._log(name).read_text() if self._log(name).exists() else ""

    def _run(self, name: str, *arguments: str, **more: Any) -> None:
        self._processes[name] = self._command(name, "-v", *arguments, **{"log": self._log(name)} | more)

    def _command(self, name: str, *arguments: str, **more: Any) -> Process:
        """Start a command on the host `name`. `more` holds `log`, optionally `folder`, and environment variables."""
        if name == self.cast.proxied:
            more["HTTPS_PROXY"] = f"http://{LOGIN_IN_URL}@{self.hosts.address_of(PROXY)}:{PROXY_PORT}"
        return self._preloaded.run(
            *arguments, network=self.hosts.network(NAMES.index(name)), **{"folder": self.folder} | more
        )

    def nap(self, name: str) -> float:
        """Seconds that a batch takes this member."""
        return INTERVAL / BATCHES * (SLOWER if name == self.cast.slow else 1)

    def start(self, name: str, **variables: str) -> None:
        """Run a member."""
        variables |= {"WAY": str(HOSPITALS.index(name)), "NAP": str(self.nap(name))}
        listen = ["--listen", f"0.0.0.0:{PORT}"] if name in self.cast.open else []
        self._run(
            name, "run", f"{name}.toml", "interop.acceptance.consortium_learner:Hospital", "--home", name,
            "--invitation", f"{name}.invitation.json", "--log", "json", *listen, **variables,
        )  # fmt: skip

    def run_learner(self) -> None:
        """Start all members, and restart the one that crashes."""
        crashing = self.cast.crashing
        for name in HOSPITALS:
            self.start(name, CRASHES="1" if name == crashing else "")
        self.until(lambda: self.code(crashing) is not None)
        time.sleep(RESTART)
        self.start(crashing)

    def kill(self, name: str) -> None:
        self._processes.pop(name).kill()

    def code(self, name: str) -> int | None:
        """Return the process's exit code, or None if it is running."""
        return self._processes[name].code()

    def until(self, condition: Callable[[], bool]) -> None:
        """Wait for `condition`. Raise `Wrong` if the run times out or a process fails."""
        while not condition():
            failed = [
                f"{name} has ended with exit code {self.code(name)}" for name in self._processes if self.code(name)
            ]
            if failed:
                raise Wrong("; ".join(failed))
            if time.monotonic() > self._over:
                running = [name for name in self._processes if name in HOSPITALS and self.code(name) is None]
                raise Wrong(f"after {LIMIT:.0f} s, {', '.join(running)} still run")
            time.sleep(TICK)

    def said(self, name: str, kind: str) -> Sequence[dict[str, Any]]:
        """Return the JSON events of this kind that a member has printed."""
        lines = [json.loads(line) for line in self._said(name).splitlines()]
        return [line for line in lines if line["kind"] == kind]

    def merged(self) -> int:
        """Return the largest number of models that any member has applied."""
        return max(self._said(name).count('"kind": "round"') for name in HOSPITALS)

    def rounds(self) -> Sequence[dict[str, Any]]:
        """Return all rounds according to the chain."""
        log = self.folder / f"rounds-{time.time_ns()}.json"
        asking = self._preloaded.run(
            "rounds", f"{CHAIN}.toml", "--json",
            folder=self.folder, log=log, network=self.hosts.network(NAMES.index(CHAIN)),
        )  # fmt: skip
        if asking.wait(30) != 0:
            asking.kill()
            raise Wrong(f"the chain does not answer: {Path(f'{log}.err').read_text()}")
        found: Sequence[dict[str, Any]] = json.loads(log.read_text())["rounds"]
        return found

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
