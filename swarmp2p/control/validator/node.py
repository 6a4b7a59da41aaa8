"""A site's node of the chain, which is kept running, introduced to the other nodes, and registered on the chain."""

import json
import logging
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Protocol

import trio
from pydantic import ValidationError

from swarmp2p.common.identity import Key
from swarmp2p.common.ports import free_ports
from swarmp2p.common.restore_detection import mark_as_original, was_restored
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.validator.membership import update_membership
from swarmp2p.control.validator.messages import Account, Greeting, NodeStatus
from swarmp2p.control.validator.process import require_disk_space, run_program
from swarmp2p.control.validator.program import PROTOCOL, Genesis, require_program
from swarmp2p.core.errors import ChainUnreachable, SwarmError

_log = logging.getLogger(__name__)

POLL_INTERVAL, GREETING_INTERVAL = 1.0, 10.0
MAX_RESTART_DELAY = 15.0
_STARTUP_POLL_INTERVAL = 0.25


class Network(Protocol):
    """The authenticated routes from one site to the others."""

    def sites(self) -> Collection[Account]:
        """Return the sites that should belong to the chain, including this one."""

    def abstains(self, site: Account) -> bool:
        """Return whether a site is known to run no node of the chain."""

    async def greet(self, site: Account, key: str) -> dict[str, Any]:
        """Return the result of `ValidatorNode.greeting` at another site. Raise `SwarmError` if it does not answer."""

    async def port_of(self, site: Account) -> int:
        """Return a loopback port that leads to the `p2p_port` of another site's node."""


@dataclass(slots=True)
class Peer:
    """The latest answer of another site's node."""

    greeting: Greeting
    port: int
    clock_offset: float
    """The seconds by which its clock is at least ahead of this node's, or behind it if negative."""
    is_answering: bool = True


class ValidatorNode:
    """The supervisor of one site's validator program.

    Args:
        home: The site's home directory.
        key: The key of the site's account.
        genesis: The chain.
        network: The routes to the other sites, or None while the founder is the only one.
        rpc_port: The loopback port for JSON-RPC, or 0 for a free one.

    Attributes:
        status: The program's latest status, or None while it is not running.
        failure: The reason why the program last ended, until it runs again.
        peers: The other sites that have answered since the program started.
    """

    def __init__(self, home: Path, key: Key, genesis: Genesis, network: Network | None, rpc_port: int = 0) -> None:
        self._key, self.genesis, self._network = key, genesis, network
        self.account, self.directory = f"0x{key.address.hex()}", genesis.directory(home)
        self.p2p_port, spare, *_ = (port for port in free_ports(3) if port != rpc_port)
        self._rpc_port = rpc_port or spare
        self.url = f"http://127.0.0.1:{self._rpc_port}"
        self.process: trio.Process | None = None
        self.status: NodeStatus | None = None
        self.failure = ""
        self.peers: dict[Account, Peer] = {}

    @property
    def sites(self) -> set[Account]:
        """The sites that should belong to the chain."""
        return {self.account} if self._network is None else {*self._network.sites()}

    @property
    def is_ready(self) -> bool:
        """Whether the node has caught up and accepts transactions."""
        return self.status is not None and self.status.is_ready(self.account)

    async def greeting(self, key: str) -> dict[str, Any]:
        """Answer the node that has this key. Raise `SwarmError` if the program is not running."""
        if self.status is None:
            raise ChainUnreachable("The site's node is not running.")
        return dict(await self._rpc.call("swarm_greeting", key))

    async def run(self) -> None:
        """Run the program, and restart it whenever it ends, until cancelled."""
        delay = 0.0
        while True:
            await trio.sleep(delay)
            try:
                await self.run_once()
            except (SwarmError, OSError) as error:
                delay = min(2 * delay, MAX_RESTART_DELAY) if self.failure and delay else POLL_INTERVAL
                self.failure = str(error)

    async def run_once(self) -> None:
        """Run the program until it asks for a restart. Raise `SwarmError` if it fails."""
        self.directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        command = await trio.to_thread.run_sync(self._build_command)
        try:
            with unwrapped():
                async with (
                    RpcClient([self.url], chain_id=self.genesis.chain_id) as self._rpc,
                    run_program(command, self.directory) as self.process,
                    trio.open_nursery() as nursery,
                ):
                    nursery.start_soon(self._keep_membership)
                    await self._supervise(self.process, nursery)
        finally:
            self.process, self.status, self.peers = None, None, {}

    def _build_command(self) -> list[str]:
        return [
            require_program(), "run", f"--home={self.directory.absolute()}", f"--site={self.account}",
            f"--founder=0x{self.genesis.founder.hex()}", f"--founder-key=0x{self.genesis.key.hex()}",
            f"--rpc={self._rpc_port}", f"--p2p={self.p2p_port}",
        ]  # fmt: skip

    async def _read_status(self) -> NodeStatus:
        return NodeStatus.model_validate(await self._rpc.call("swarm_status"))

    async def _supervise(self, process: trio.Process, nursery: trio.Nursery) -> None:
        greeted, is_copy, is_marked = {self.account}, was_restored(self.directory), False
        assert process.stdin is not None
        while True:
            await trio.sleep(POLL_INTERVAL if self.status and not self.status.syncing else _STARTUP_POLL_INTERVAL)
            require_disk_space(self.directory)
            with suppress(ChainUnreachable, trio.BrokenResourceError):  # The program is starting or exiting.
                self.status, self.failure = await self._read_status(), ""
                if self.is_ready and not is_marked:
                    mark_as_original(self.directory)
                    is_marked = True
                for site in self.sites - greeted:
                    greeted.add(site)
                    nursery.start_soon(self._keep_greeting, site)
                await process.stdin.send_all(self._build_instruction(is_copy))

    def _build_instruction(self, is_copy: bool) -> bytes:
        others = {site for site in self.sites - {self.account} if self._network and not self._network.abstains(site)}
        peers = [
            {"site": site, "port": peer.port, **peer.greeting.model_dump(include={"height", "identity", "vote"})}
            for site, peer in self.peers.items()
            if site in others and peer.greeting.protocol == PROTOCOL
        ]
        return json.dumps({"peers": peers, "others": len(others), "restored": is_copy}).encode() + b"\n"

    async def _keep_greeting(self, site: Account) -> None:
        while True:
            try:
                self.peers[site] = await self._greet(site)
                await trio.sleep(GREETING_INTERVAL)
            except (SwarmError, ValidationError) as error:
                _log.debug("The node of %s does not answer: %r", site, error)
                if site in self.peers:
                    self.peers[site].is_answering = False
                await trio.sleep(POLL_INTERVAL)

    async def _greet(self, site: Account) -> Peer:
        assert self._network is not None
        assert self.status is not None
        before = self.status.time
        greeting = Greeting.model_validate(await self._network.greet(site, self.status.key))
        after = (await self._read_status()).time
        return Peer(greeting, await self._network.port_of(site), greeting.time - min(max(greeting.time, before), after))

    async def _keep_membership(self) -> None:
        while True:
            await trio.sleep(POLL_INTERVAL)
            if self.status is None or (self.is_ready and {site.account for site in self.status.sites} == self.sites):
                continue
            try:
                await update_membership(self._rpc, self._key, await self._read_status(), self.sites)
            except SwarmError as error:
                _log.info("Could not update this site's membership of the chain: %s", error)
