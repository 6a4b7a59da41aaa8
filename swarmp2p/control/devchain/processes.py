"""The ports, logs, start and stop of chain nodes that run as external processes."""

from contextlib import suppress
from pathlib import Path

import trio

from swarmp2p.common.ports import free_ports, require_free_ports
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable, ConfigError

MAX_VALIDATORS = 16
_NODE_START_TIMEOUT = 60.0
_NODE_POLL_INTERVAL = 0.1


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
                except (ChainUnreachable, JsonRpcResponseError):
                    await trio.sleep(_NODE_POLL_INTERVAL)
    return False
