"""Management of chain nodes that run as external processes: finding binaries and ports, and starting and stopping nodes."""

import os
import shutil
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

import trio
from trio import TaskStatus  # type: ignore[attr-defined,unused-ignore]

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.ports import free_ports, require_free_ports
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable, ConfigError

MAX_VALIDATORS = 16
_REPO_ROOT = Path(__file__).parents[3]
_NODE_START_TIMEOUT = 60.0
_NEXT_BLOCK_TIMEOUT = 60.0
_NODE_POLL_INTERVAL = 0.1


def find_binary(
    name: str,
    explicit_path: str | os.PathLike[str] | None,
    checkout_path: str,
    find_problem: Callable[[Path], str | None],
    hint: str,
) -> Path:
    """Locate a usable executable: `explicit_path` if given, otherwise `name` on the `PATH` or `checkout_path` in this
    checkout.

    Raises:
        ConfigError: If there is no such executable, or `find_problem` returns a reason against every candidate.
    """
    candidates: Sequence[str | os.PathLike[str]] = (
        [name, _REPO_ROOT / checkout_path] if explicit_path is None else [explicit_path]
    )
    reasons = []
    for resolved in filter(None, map(shutil.which, candidates)):
        candidate = Path(resolved).absolute()
        reason = find_problem(candidate)
        if reason is None:
            return candidate
        reasons.append(reason)
    if reasons:
        raise ConfigError(" ".join(reasons), hint)
    if explicit_path is not None:
        raise ConfigError(
            f"{os.fspath(explicit_path)} does not exist or is not executable.",
            f"Specify the path of the {name} executable.",
        )
    raise ConfigError(f"Could not find the {name} executable.", hint)


def allocate_ports(node_count: int, ports_per_node: int, host: str, first_port: int) -> list[list[int]]:
    """Return a list of `ports_per_node` free ports for each node.

    Each node's first port is its JSON-RPC port on `host`. These ports count up from `first_port`, unless that is 0.

    Raises:
        ConfigError: If the ports would exceed 65535.
        PortInUse: If a requested port is taken.
    """
    if first_port + node_count > 65536:
        raise ConfigError(
            f"Cannot allocate {node_count} consecutive ports starting at {first_port}: the highest port is 65535.",
            "Choose a lower port, or pass 0 to select free ports automatically.",
        )
    requested = list(range(first_port, first_port + node_count)) if first_port else []
    allocated = requested + [port for port in free_ports(node_count * ports_per_node) if port not in requested]
    require_free_ports(allocated[:node_count], host)
    return [allocated[number::node_count][:ports_per_node] for number in range(node_count)]


_PROCESS_TERMINATE_TIMEOUT = 5.0


async def stop_process(process: trio.Process) -> None:
    """Terminate a process, and kill it if it has not exited after 5 seconds.

    The caller must shield this call from cancellation.
    """
    if process.returncode is None:
        process.terminate()
        with trio.move_on_after(_PROCESS_TERMINATE_TIMEOUT):
            await process.wait()
    if process.returncode is None:
        process.kill()
        await process.wait()
    if process.stdout is not None:
        with suppress(trio.ClosedResourceError):
            await process.stdout.aclose()


def read_log_tail(log: Path, max_bytes: int = 1000) -> str:
    """Return at most the last `max_bytes` bytes of a log file as text, or "no output" if there are none."""
    with suppress(OSError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - max_bytes))
        if tail := file.read().decode("utf-8", "replace").strip():
            return tail
    return "no output"


async def wait_until_responsive(process: trio.Process, url: str, chain_id: int) -> bool:
    """Wait until a node responds to requests. Return `False` if its process exits or a minute passes first."""
    async with RpcClient([url], chain_id=chain_id, timeout=2.0) as rpc:
        with trio.move_on_after(_NODE_START_TIMEOUT):
            while process.poll() is None:
                try:
                    await rpc.block_number()
                    return True
                except (ChainUnreachable, JsonRpcResponseError):  # evmd returns an error until it has its first block.
                    await trio.sleep(_NODE_POLL_INTERVAL)
    return False


class NodeProcess(ABC):
    """A chain node process that can be killed and restarted with the same data and ports.

    Each run appends its output to the file `log` in the node's directory.
    """

    def __init__(self, binary: Path, folder: Path, url: str, chain_id: int) -> None:
        self._binary = binary
        self._chain_id = chain_id
        self._log_path = folder / "log"
        self._startup_hint = (
            f"Check whether another {binary.name} process is using the same directory, "
            f"and see the node's log in {self._log_path}."
        )
        self._process: trio.Process | None = None
        self._exited = trio.Event()
        self._killed = False
        self.name = folder.name
        """The name of the node's directory, such as "validator-1"."""
        self.url = url
        """The node's JSON-RPC URL, which stays the same across restarts."""

    @property
    def pid(self) -> int | None:
        """The process ID, or `None` while the node is not running."""
        return None if self._process is None else self._process.pid

    async def run(self, *, task_status: TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Run the node until it is killed or canceled. The task counts as started once the node responds.

        Raises:
            ChainUnreachable: If the node does not start, or exits by itself.
        """
        self._exited, self._killed = trio.Event(), False
        with self._log_path.open("ab") as log:
            # Start a new session, so that Ctrl-C reaches only this process, which then stops the nodes.
            process = await trio.lowlevel.open_process(
                self._command(),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                start_new_session=True,
                env=environment_without_node_secrets(),
            )
        self._process = process
        try:
            if not await wait_until_responsive(process, self.url, self._chain_id):
                raise ChainUnreachable(
                    f"The blockchain node {self.name} failed to start: {read_log_tail(self._log_path)}",
                    self._startup_hint,
                )
            task_status.started()
            code = await process.wait()
            if not self._killed:
                self._on_unexpected_exit(code)
        finally:
            with trio.CancelScope(shield=True):
                await stop_process(process)
            self._process = None
            self._exited.set()

    async def kill(self) -> None:
        """Kill the node with SIGKILL, and wait until it has exited."""
        if self._process is not None:
            self._killed = True
            self._process.kill()
            await self._exited.wait()

    @abstractmethod
    def _command(self) -> list[str]:
        """Return the command line that starts the node."""

    def _on_unexpected_exit(self, code: int) -> None:
        """Handle an exit with status `code` that was not caused by `kill`."""
        raise ChainUnreachable(
            f"The blockchain node {self.name} exited unexpectedly: {read_log_tail(self._log_path)}",
            "Start the network again.",
        )


NodeProcessT = TypeVar("NodeProcessT", bound=NodeProcess)


async def run_on_all_nodes_concurrently(
    nodes: Sequence[NodeProcessT], action: Callable[[NodeProcessT], Awaitable[object]]
) -> None:
    """Run an action on all nodes concurrently."""
    async with trio.open_nursery() as nursery:
        for node in nodes:
            nursery.start_soon(action, node)


async def wait_for_next_block(nodes: Sequence[NodeProcess]) -> None:
    """Wait until every node has a new block, or raise `ChainUnreachable` after a minute."""

    async def wait(node: NodeProcess) -> None:
        async with RpcClient([node.url]) as rpc:
            above = await rpc.block_number()
            while await rpc.wait_for_block(above, _NEXT_BLOCK_TIMEOUT) <= above:
                pass

    with trio.move_on_after(_NEXT_BLOCK_TIMEOUT) as scope:
        await run_on_all_nodes_concurrently(nodes, wait)
    if scope.cancelled_caught:
        raise ChainUnreachable(
            f"The network did not produce a block within {_NEXT_BLOCK_TIMEOUT:.0f} seconds.",
            "Check the validators' logs.",
        )
