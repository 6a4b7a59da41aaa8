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

from swarmp2p.common.child_process import keep_running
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
_STARTUP_POLL_INTERVAL = 0.25
_MIN_GREETING_INTERVAL = 2.0
_IDLE_TIME_PER_GREETING = 10
"""The multiple of a greeting's duration that passes before an early next one, which spares a busy machine."""
_VOTE_TIMEOUT = 8
"""`voteTimeout` in validator/presence.go, after which only actual votes count."""


class Network(Protocol):
    """The authenticated routes from one site to the others."""

    def sites(self) -> Collection[Account]:
        """Return the sites whose nodes may connect, including this one."""

    def leavers(self) -> Collection[Account]:
        """Return those of the sites that should hold no seat."""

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
    is_indirect: bool = False
    """Whether it had the latest blocks although this node missed it, so that its votes pass through other nodes."""

    @property
    def can_sign(self) -> bool:
        return self.is_answering and self.greeting.signs and self.greeting.protocol == PROTOCOL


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
        self._unseated_at: int | None = None

    @property
    def sites(self) -> set[Account]:
        """The sites whose nodes may connect."""
        return {self.account} if self._network is None else {*self._network.sites()}

    @property
    def wanted(self) -> set[Account]:
        """The sites that should belong to the chain."""
        return self.sites.difference(self._network.leavers() if self._network else ())

    @property
    def running(self) -> set[Account]:
        """The sites whose nodes say that they can sign."""
        others = {site for site, peer in self.peers.items() if peer.can_sign}
        return self.sites & (others | {self.account} if self.is_ready else others)

    @property
    def voting(self) -> list[Account]:
        """The validators that vote now. A node that is still starting has only their word for it."""
        if (status := self.status) is None:
            return []
        if status.voting is None or not status.caught_up:
            voting = self.running
        else:
            voting = {*status.voting}
            if status.waiting < _VOTE_TIMEOUT:
                voting |= {site for site, peer in self.peers.items() if peer.is_indirect and peer.can_sign}
        return [site for site in status.validators if site in voting]

    @property
    def is_seated(self) -> bool:
        """False once no other site needs this node, for a vote or for the last block that it has signed."""
        if (status := self.status) is None:
            return True
        if self._unseated_at is None:
            return self.account in self.wanted or not self.is_ready or bool(status.keys.keys() & self.wanted)
        heights = [peer.greeting.height for site, peer in self.peers.items() if site in status.validators]
        return max(heights, default=-1) < self._unseated_at

    @property
    def can_read(self) -> bool:
        """True once the node is registered and has caught up with a running site, even if it may not sign."""
        if (status := self.status) is None or status.keys.get(self.account) != status.key:
            return False
        heights = [peer.greeting.height for peer in self.peers.values()]
        return self.is_ready or (status.caught_up and status.height >= min(heights, default=0))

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
        """Run the program, and restart it whenever it ends. Raise `ChainUnreachable` if it fails repeatedly."""
        await keep_running("This site's validator", self.run_once, self._note_failure)

    def _note_failure(self, error: Exception) -> None:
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
        greeted = {self.account}
        is_copy = was_restored(self.directory)
        is_marked = False
        assert process.stdin is not None
        while True:
            await trio.sleep(POLL_INTERVAL if self.status and not self.status.syncing else _STARTUP_POLL_INTERVAL)
            require_disk_space(self.directory)
            with suppress(ChainUnreachable, trio.BrokenResourceError):  # The program is starting or exiting.
                self.status, self.failure = await self._read_status(), ""
                if self.status.syncing or self.status.counts_on(self.account):
                    self._unseated_at = None
                elif self._unseated_at is None:
                    self._unseated_at = self.status.height
                if self.is_ready and not is_marked:
                    mark_as_original(self.directory)
                    is_marked = True
                for site in self.sites - greeted:
                    greeted.add(site)
                    nursery.start_soon(self._keep_greeting, site)
                await process.stdin.send_all(self._build_instruction(is_copy))

    def _build_instruction(self, is_copy: bool) -> bytes:
        others = {site for site in self.sites - {self.account} if self._network and not self._network.abstains(site)}
        others |= {site for site, peer in self.peers.items() if peer.is_answering} & self.sites  # A leaver still votes.
        peers = [
            {"site": site, "port": peer.port, "silent": not peer.can_sign}
            | peer.greeting.model_dump(include={"height", "identity", "vote"})
            for site, peer in self.peers.items()
            if site in others and peer.greeting.protocol == PROTOCOL
        ]
        return json.dumps({"peers": peers, "others": len(others), "restored": is_copy}).encode() + b"\n"

    async def _keep_greeting(self, site: Account) -> None:
        while True:
            try:
                started_at = trio.current_time()
                self.peers[site] = await self._greet(site)
                with trio.move_on_after(GREETING_INTERVAL):
                    await trio.sleep(
                        _MIN_GREETING_INTERVAL + _IDLE_TIME_PER_GREETING * (trio.current_time() - started_at)
                    )
                    while not self._expects_news_from(site):
                        await trio.sleep(POLL_INTERVAL)
            except (SwarmError, ValidationError) as error:
                _log.debug("The node of %s does not answer: %r", site, error)
                if site in self.peers:
                    self.peers[site].is_answering = False
                await trio.sleep(POLL_INTERVAL)

    def _expects_news_from(self, site: Account) -> bool:
        expected = self.voting if self.status and site in self.status.validators else self.running
        is_missed = self.status is not None and site in self.status.keys and site not in expected
        return is_missed or (self._unseated_at is not None and self.account not in self.wanted)

    async def _greet(self, site: Account) -> Peer:
        assert self._network is not None
        assert self.status is not None
        before = self.status
        greeting = Greeting.model_validate(await self._network.greet(site, self.status.key))
        after = (await self._read_status()).time
        offset = greeting.time - min(max(greeting.time, before.time), after)
        was_missed = site in before.validators and site not in (before.voting or ())
        port = await self._network.port_of(site)
        return Peer(greeting, port, offset, is_indirect=was_missed and greeting.height >= before.height - 1)

    async def _keep_membership(self) -> None:
        while True:
            await trio.sleep(POLL_INTERVAL)
            if self.status is None or (self.is_ready and {site.account for site in self.status.sites} == self.wanted):
                continue
            try:
                await update_membership(self._rpc, self._key, await self._read_status(), self.wanted, self.running)
            except SwarmError as error:
                _log.info("Could not update this site's membership of the chain: %s", error)
