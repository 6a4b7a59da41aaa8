"""A local network of the validators that sites run together, for tests and trials."""

import logging
import os
from collections.abc import Collection
from pathlib import Path
from typing import Any

import trio

from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.files import expand_user, write_atomically
from swarmp2p.common.home import KEY_FILE, generate_and_save_member_key, key_of
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.devchain.data_dirs import VALIDATOR_CHAIN_KIND, lock_data_dir, require_matching_chain_type
from swarmp2p.control.devchain.processes import MAX_VALIDATORS, allocate_ports
from swarmp2p.control.validator.diagnosis import find_problems
from swarmp2p.control.validator.messages import Account
from swarmp2p.control.validator.node import POLL_INTERVAL, ValidatorNode
from swarmp2p.control.validator.program import Genesis, require_program
from swarmp2p.core.errors import ChainUnreachable, ConfigError

_log = logging.getLogger(__name__)

START_TIMEOUT = 120.0


class ValidatorNetwork:
    """The nodes of several sites on this machine, which connect to each other directly.

    Attributes:
        nodes: Each site's node, by the site's account.
        names: Each site's name, which is that of its directory.
        chain_id: The ID of the chain.
    """

    def __init__(self, folder: Path, sites: int, port: int = 0) -> None:
        homes = [folder / f"site-{number + 1}" for number in range(sites)]
        if (existing := len([*folder.glob("site-*")])) > sites:
            raise ConfigError(f"The chain in {folder} has {existing} sites.", f"Pass at least {existing} to resume it.")
        for home in (home for home in homes if not (home / KEY_FILE).exists()):
            generate_and_save_member_key(home)
        if not (marker := folder / VALIDATOR_CHAIN_KIND.marker).exists():
            write_atomically(marker, str(Genesis.create(homes[0], key_of(homes[0]).address)).encode())
        genesis = Genesis.parse(marker.read_text())
        self.chain_id, self.nodes, self.names = genesis.chain_id, dict[Account, ValidatorNode](), dict[Account, str]()
        for home, (rpc_port,) in zip(homes, allocate_ports(sites, 1, "127.0.0.1", port), strict=True):
            node = ValidatorNode(home, key_of(home), genesis, self, rpc_port)
            self.nodes[node.account], self.names[node.account] = node, home.name

    @property
    def urls(self) -> list[str]:
        """The JSON-RPC URL of each node."""
        return [node.url for node in self.nodes.values()]

    def sites(self) -> Collection[Account]:
        return self.nodes

    def leavers(self) -> Collection[Account]:
        return ()

    def abstains(self, site: Account) -> bool:
        return False

    async def greet(self, site: Account, key: str) -> dict[str, Any]:
        return await self.nodes[site].greeting(key)

    async def port_of(self, site: Account) -> int:
        return self.nodes[site].p2p_port

    async def wait_until_ready(self) -> None:
        """Wait until every node knows that all have registered. Raise `ChainUnreachable` after `START_TIMEOUT`."""
        nodes = self.nodes.values()
        with trio.move_on_after(START_TIMEOUT):
            while not all(node.is_ready and node.status and len(node.status.keys) == len(nodes) for node in nodes):
                await trio.sleep(POLL_INTERVAL / 4)
            return
        problems = dict.fromkeys(text for node in nodes for text in find_problems(node, self.names).values())
        raise ChainUnreachable(f"The validators were not ready within {START_TIMEOUT:.0f} seconds.", " ".join(problems))

    async def log_failures(self) -> None:
        """Log why a node has stopped, until cancelled."""
        logged = set[str]()
        while True:
            failures = {f"{self.names[site]}: {node.failure}" for site, node in self.nodes.items() if node.failure}
            for failure in failures - logged:
                _log.warning("%s (restarting)", failure)
            logged = failures
            await trio.sleep(POLL_INTERVAL)


async def run_validators(
    folder: str | Path,
    sites: int = 4,
    port: int = 0,
    *,
    task_status: trio.TaskStatus[ValidatorNetwork] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run one node for each of several sites on 127.0.0.1, and restart any that exits, until cancelled.

    Args:
        folder: The directory in which the chain is stored. An existing chain is resumed.
        sites: The number of sites. From four on, all of them validate.
        port: The first of the consecutive JSON-RPC ports, or 0 for free ones.
        task_status: Receives the network once all nodes accept transactions.

    Raises:
        ConfigError: If the program is not installed, or `folder` holds another kind of chain.
        HomeLocked: If another process uses `folder`.
        PortInUse: If one of the ports is taken.
        ChainUnreachable: If the nodes do not start.
    """
    require_trio("run_validators", "SwarmPeer.create")
    folder = expand_user(folder)
    if not 1 <= sites <= MAX_VALIDATORS:
        raise ConfigError(f"A local network cannot have {sites} sites.", f"Choose from 1 to {MAX_VALIDATORS}.")
    require_program()
    require_matching_chain_type(folder, VALIDATOR_CHAIN_KIND)
    lock = lock_data_dir(folder)
    try:
        network = await trio.to_thread.run_sync(ValidatorNetwork, folder, sites, port)
        with unwrapped():
            async with trio.open_nursery() as nursery:
                for job in (network.log_failures, *(node.run for node in network.nodes.values())):
                    nursery.start_soon(job)
                await network.wait_until_ready()
                task_status.started(network)
    finally:
        os.close(lock)
