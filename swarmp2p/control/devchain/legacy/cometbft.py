"""A private Ethereum network with CometBFT consensus, for development and tests.

Blocks are final immediately, and gas is free. Each node runs `evmd` 0.3 from the cosmos/evm project.
"""

import base64
import hashlib
import json
import logging
import os
import shutil
import subprocess
import tempfile
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import reduce
from operator import getitem
from pathlib import Path

import trio
from trio import TaskStatus  # type: ignore[attr-defined,unused-ignore]

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.files import expand_user, fsync_directory, fsync_file
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.devchain.data_dirs import COMETBFT_CHAIN_KIND, lock_data_dir, require_matching_chain_type
from swarmp2p.control.devchain.processes import (
    MAX_VALIDATORS,
    NodeProcess,
    allocate_ports,
    find_binary,
    read_log_tail,
    run_on_all_nodes_concurrently,
    wait_for_next_block,
)
from swarmp2p.core.errors import ChainUnreachable, ConfigError

COMETBFT_CHAIN_ID = 262144
"""The only chain ID that evmd 0.3 supports."""
COIN_DENOM = "atest"
VALIDATOR_STAKE = f"{10**18}{COIN_DENOM}"
"""The stake of each validator, which gives all the same voting power. No other coins exist, so no one else can validate."""
_COSMOS_DECIMAL_ZERO = "0.000000000000000000"
_GENESIS_OVERRIDES = {
    "consensus.params.block.max_gas": "30000000",
    "app_state.feemarket.params.no_base_fee": True,
    "app_state.feemarket.params.base_fee": _COSMOS_DECIMAL_ZERO,
    "app_state.staking.params.bond_denom": COIN_DENOM,
    "app_state.mint.params.mint_denom": COIN_DENOM,
    "app_state.mint.minter.inflation": _COSMOS_DECIMAL_ZERO,
    "app_state.mint.params.inflation_min": _COSMOS_DECIMAL_ZERO,
    "app_state.mint.params.inflation_max": _COSMOS_DECIMAL_ZERO,
    # By default, a validator is removed after missing 50 of 100 blocks.
    "app_state.slashing.params.min_signed_per_window": _COSMOS_DECIMAL_ZERO,
}
_NODE_CONFIG_TOML = """\
# Settings that differ from CometBFT's defaults. Ports and peers are passed on the command line at each start.
[consensus]
timeout_commit = "800ms"  # Including the time for voting, this yields about one block per second.
timeout_propose = "1s"  # The delay when the validator that should propose a block is offline.
[p2p]  # All nodes run on this machine.
allow_duplicate_ip = true
addr_book_strict = false
"""
# evmd signs with any key in its keyring for any JSON-RPC client, so it is given an empty one.
_CLIENT_CONFIG_TOML = f'chain-id = "{COMETBFT_CHAIN_ID}"\nkeyring-backend = "memory"\n'
GENESIS_PATH = "config/genesis.json"

_EVMD_PATH_IN_REPO = ".tools/bin/evmd"
_EVMD_INSTALL_HINT = (
    "Put evmd 0.3.x on the PATH, or build evmd 0.3.2 by running tools/evmd in a swarmp2p source checkout."
)

_log = logging.getLogger(__name__)


def find_evmd(binary: str | os.PathLike[str] | None = None) -> Path:
    """Locate the evmd binary: `binary` if given, otherwise on the `PATH` or where `tools/evmd` built it in this
    checkout.

    Raises:
        ConfigError: If no evmd of version 0.3 is found.
    """
    return find_binary("evmd", binary, _EVMD_PATH_IN_REPO, _why_evmd_is_unusable, _EVMD_INSTALL_HINT)


def _why_evmd_is_unusable(binary: Path) -> str | None:
    """Return the reason why an evmd binary is unusable, or `None` if it is usable."""
    try:
        with tempfile.TemporaryDirectory() as home:  # evmd writes its settings to its home directory on every command.
            command = [str(binary), "version", "--home", home]
            process = subprocess.run(
                command, capture_output=True, text=True, timeout=60, check=False, env=environment_without_node_secrets()
            )
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"Cannot run {binary}: {error}."
    version = process.stdout.strip().removeprefix("v")
    if not version[:1].isdigit():
        return f"{binary} does not appear to be evmd: its `version` output was not recognized."
    if not version.startswith("0.3."):
        return (
            f"{binary} is evmd {version.split()[0]}, but only 0.3.x is supported, because other versions need a "
            f"different genesis file."
        )
    return None


# Data directory


async def run_evmd(binary: Path, home: Path, *args: str | Path) -> str:
    """Run an evmd command and return its output. Raise `ChainUnreachable` if it fails."""
    command = [binary, *args, "--home", home]
    process = await trio.run_process(
        command, capture_stdout=True, capture_stderr=True, check=False, env=environment_without_node_secrets()
    )
    if process.returncode != 0:
        stderr = process.stderr[-1000:].decode("utf-8", "replace").strip() or "no output"
        raise ChainUnreachable(f"`evmd {args[0]}` failed for the node {home.name}: {stderr}", _EVMD_INSTALL_HINT)
    return process.stdout.decode()


async def init_node(binary: Path, home: Path) -> None:
    """Create a node's keys and settings, and a genesis file without validators."""
    (home / "config").mkdir(parents=True)
    (home / "config/client.toml").write_text(_CLIENT_CONFIG_TOML)
    await run_evmd(binary, home, "init", home.name, "--chain-id", str(COMETBFT_CHAIN_ID))


def apply_genesis_settings(home: Path) -> None:
    """Give the genesis file of a new node free gas, a fixed supply of coins and validators that are never removed."""
    genesis = json.loads((home / GENESIS_PATH).read_text())
    for name, value in _GENESIS_OVERRIDES.items():
        *path, field = name.split(".")
        reduce(getitem, path, genesis)[field] = value
    (home / GENESIS_PATH).write_text(json.dumps(genesis))


async def _init_validators(binary: Path, homes: Sequence[Path]) -> None:
    """Create each validator's keys and signed staking transaction, and collect them into the genesis file in the first
    validator's directory.
    """
    first_home = homes[0]
    keyring = ("--keyring-backend", "test", "--keyring-dir", first_home.parent / "stakes")
    for home in homes:
        await init_node(binary, home)
    apply_genesis_settings(first_home)
    (first_home / "config/gentx").mkdir()
    for home in homes:
        key = json.loads(await run_evmd(binary, home, "keys", "add", home.name, *keyring, "--output", "json"))
        await run_evmd(binary, first_home, "genesis", "add-genesis-account", key["address"], VALIDATOR_STAKE)
        if home != first_home:
            shutil.copyfile(first_home / GENESIS_PATH, home / GENESIS_PATH)
        gentx_path = first_home / f"config/gentx/{home.name}.json"
        await run_evmd(
            binary, home, "genesis", "gentx", home.name, VALIDATOR_STAKE, *keyring, "--chain-id", str(COMETBFT_CHAIN_ID),
            "--moniker", home.name, "--ip", "127.0.0.1", "--output-document", gentx_path,
        )  # fmt: skip
    await run_evmd(binary, first_home, "genesis", "collect-gentxs")


def configure_and_install_staged_nodes(staging: Path, homes: Sequence[Path], genesis: Path, destination: Path) -> None:
    """Write the genesis file and configuration into the nodes' directories `homes`, then move the temporary directory
    `staging` to `destination` atomically and durably.
    """
    text = genesis.read_text()
    for home in homes:
        (home / GENESIS_PATH).write_text(text)
        (home / "config/config.toml").write_text(_NODE_CONFIG_TOML)
    staging.chmod(0o700)
    for path in (*staging.rglob("*"), staging):
        (fsync_directory if path.is_dir() else fsync_file)(path)
    staging.rename(destination)
    fsync_directory(destination.parent)


async def _ensure_node_home_dirs(binary: Path, folder: Path, validators: int, rpc_nodes: int) -> list[Path]:
    """Return the nodes' home directories in `folder`, with the validators last, creating any that are missing."""
    network_dir, staging = folder / COMETBFT_CHAIN_KIND.marker, folder / f"{COMETBFT_CHAIN_KIND.marker}.unfinished"
    names = [f"validator-{number + 1}" for number in range(validators)]
    shutil.rmtree(staging, ignore_errors=True)
    if not network_dir.exists():
        new_homes = [staging / name for name in names]
        await _init_validators(binary, new_homes)
        configure_and_install_staged_nodes(staging, new_homes, new_homes[0] / GENESIS_PATH, network_dir)
    genesis = network_dir / names[0] / GENESIS_PATH
    try:
        stored_validators = len(json.loads(genesis.read_text())["app_state"]["genutil"]["gen_txs"])
    except (OSError, ValueError, LookupError, TypeError):
        raise ConfigError(
            f"{genesis} is missing or is not a valid genesis file.", "Use another directory for the chain."
        ) from None
    if stored_validators != validators:
        raise ConfigError(
            f"{folder} already contains a network with {stored_validators} validators, but {validators} were requested.",
            f"Request {stored_validators} validators, or use another directory.",
        )
    rpc_homes = [network_dir / f"rpc-{number + 1}" for number in range(rpc_nodes)]
    for home in rpc_homes:
        if not home.exists():
            await init_node(binary, staging / home.name)
            configure_and_install_staged_nodes(staging / home.name, [staging / home.name], genesis, home)
            staging.rmdir()
    return rpc_homes + [network_dir / name for name in names]


def read_cometbft_peer_id(home: Path) -> str:
    """Return a node's peer ID, which is a prefix of the hash of its public key. The stored private key ends with that
    key.
    """
    file = home / "config/node_key.json"
    try:
        key = base64.b64decode(json.loads(file.read_text())["priv_key"]["value"])
    except (OSError, ValueError, LookupError, TypeError):
        raise ConfigError(
            f"{file} is missing or is not a valid CometBFT node key.",
            "Restore the file, or use another directory for the chain.",
        ) from None
    return hashlib.sha256(key[32:]).hexdigest()[:40]


# Processes


def build_start_command(binary: Path, home: Path, host: str, ports: Sequence[int], peers: Sequence[str]) -> list[str]:
    """Return the command that runs a node. `ports` are for JSON-RPC, peers, CometBFT's own RPC and WebSockets."""
    p2p_address, comet_rpc_address, websocket = (f"127.0.0.1:{port}" for port in ports[1:])
    options = {
        "home": home, "chain-id": COMETBFT_CHAIN_ID, "minimum-gas-prices": f"0{COIN_DENOM}",
        "json-rpc.enable": "true", "json-rpc.api": "eth,net,web3", "json-rpc.address": f"{host}:{ports[0]}",
        "json-rpc.ws-address": websocket, "rpc.laddr": f"tcp://{comet_rpc_address}", "p2p.laddr": f"tcp://{p2p_address}",
        "p2p.persistent_peers": ",".join(peers), "p2p.pex": "false",
        # Each of these services would use the same port in every node.
        "rpc.pprof_laddr": "", "grpc.enable": "false", "grpc-web.enable": "false", "api.enable": "false",
        "log_level": "warn", "log_no_color": "true",
    }  # fmt: skip
    return [str(binary), "start", *(f"--{name}={value}" for name, value in options.items())]


class CometNode(NodeProcess):
    """A CometBFT node with an EVM, which runs as a local `evmd` process and listens on four ports.

    JSON-RPC is served on `host`. The ports for peers, for CometBFT's own RPC and for WebSockets are on loopback.
    `on_exit` is called if the process exits by itself or is killed externally.
    """

    def __init__(
        self,
        binary: Path,
        home: Path,
        host: str,
        ports: Sequence[int],
        peers: Sequence[str],
        on_exit: Callable[[], None],
    ) -> None:
        super().__init__(binary, home, f"http://{host}:{ports[0]}", COMETBFT_CHAIN_ID)
        self._on_exit = on_exit
        self._start_command = build_start_command(binary, home, host, ports, peers)

    def _command(self) -> list[str]:
        return self._start_command

    def _on_unexpected_exit(self, code: int) -> None:
        description = (
            f"was killed by signal {-code}" if code < 0 else f"exited unexpectedly: {read_log_tail(self._log_path)}"
        )
        _log.warning("The CometBFT node %s %s", self.name, description)
        self._process = None
        self._on_exit()


class CometNetwork:
    """A running network of CometBFT nodes.

    Attributes:
        validators: The nodes that produce blocks.
        rpc_nodes: The nodes that produce no blocks.
        nodes: All nodes, with the RPC nodes first.
        urls: The JSON-RPC URLs of `nodes`, in the order in which `swarm.toml` should list them.
    """

    chain_id = COMETBFT_CHAIN_ID

    def __init__(
        self, binary: Path, homes: Sequence[Path], validators: int, host: str, port: int, nursery: trio.Nursery
    ) -> None:
        ports = dict(zip(homes, allocate_ports(len(homes), 4, host, port), strict=True))
        peers = {home: f"{read_cometbft_peer_id(home)}@127.0.0.1:{ports[home][1]}" for home in homes}
        self.nodes = tuple(
            CometNode(
                binary,
                home,
                host,
                ports[home],
                [peers[other_home] for other_home in homes if other_home != home],
                self._require_quorum,
            )
            for home in homes
        )
        self.rpc_nodes, self.validators = self.nodes[:-validators], self.nodes[-validators:]
        self.urls = tuple(node.url for node in self.nodes)
        self._nursery = nursery

    async def kill(self, *nodes: CometNode) -> None:
        """Kill the given nodes concurrently with SIGKILL."""
        await run_on_all_nodes_concurrently(nodes, CometNode.kill)

    async def start(self, *nodes: CometNode) -> None:
        """Start those of the given nodes that are not running, with their previous directories and ports.

        They may still have to catch up when this returns.

        Raises:
            ChainUnreachable: If a node does not start.
        """
        with unwrapped():
            await run_on_all_nodes_concurrently(
                [node for node in nodes if node.pid is None], lambda node: self._nursery.start(node.run)
            )

    def _require_quorum(self) -> None:
        """Raise `ChainUnreachable` if too few validators run to produce blocks, so that an operator or service manager
        notices.
        """
        running, count = sum(node.pid is not None for node in self.validators), len(self.validators)
        if 3 * running <= 2 * count:
            raise ChainUnreachable(
                f"Only {running} of {count} validators are running, but producing a block requires more than two thirds.",
                "Restart the network to resume from its last block.",
            )


async def run_cometbft(
    folder: str | Path,
    *,
    validators: int = 4,
    rpc_nodes: int = 0,
    chain_id: int | None = None,
    host: str = "127.0.0.1",
    port: int = 0,
    binary: str | os.PathLike[str] | None = None,
    task_status: TaskStatus[CometNetwork] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a network of CometBFT validators as local processes until canceled.

    Args:
        folder: The directory that keeps the network's keys and chain across restarts.
        validators: The number of nodes that produce blocks. More than two thirds of them must be running.
        rpc_nodes: The number of additional nodes that produce no blocks.
        chain_id: The ID of the chain. Only 262144 is supported.
        host: The address on which each node serves JSON-RPC.
        port: The JSON-RPC port of the first node, or 0 for free ports. The other nodes use the following ports, RPC
            nodes before validators.
        binary: The path of evmd. By default it is searched for.
        task_status: Receives a `CometNetwork` once every node has a new block.

    Raises:
        ConfigError: If an argument is invalid, evmd 0.3 cannot be found, or `folder` is unusable or holds another
            network.
        HomeLocked: If another process runs the chain in `folder`.
        PortInUse: If a port is taken.
        ChainUnreachable: If a node does not start, or if a node exits other than through `kill` and at least a third of
            the validators are then down.
    """
    require_trio("run_cometbft")
    folder = expand_user(folder)
    if not 1 <= validators <= MAX_VALIDATORS or rpc_nodes < 0:
        raise ConfigError(
            f"Invalid network size: {validators} validators and {rpc_nodes} RPC nodes.",
            f"Use 1 to {MAX_VALIDATORS} validators and 0 or more RPC nodes.",
        )
    if chain_id not in (None, COMETBFT_CHAIN_ID):
        raise ConfigError(
            f"Cannot use chain ID {chain_id}: a CometBFT development chain (evmd 0.3) always has the ID {COMETBFT_CHAIN_ID}.",
            "Omit the chain ID.",
        )
    require_matching_chain_type(folder, COMETBFT_CHAIN_KIND)
    evmd = await trio.to_thread.run_sync(find_evmd, binary)
    with ExitStack() as stack:
        try:
            stack.callback(os.close, lock_data_dir(folder))
            homes = await _ensure_node_home_dirs(evmd, folder.resolve(), validators, rpc_nodes)
        except OSError as error:
            raise ConfigError(f"Cannot use {folder} as the chain's data directory: {error.strerror}.") from None
        with unwrapped():
            async with trio.open_nursery() as nursery:
                network = CometNetwork(evmd, homes, validators, host, port, nursery)
                await network.start(*network.nodes)
                await wait_for_next_block(network.nodes)
                task_status.started(network)
                await trio.sleep_forever()  # Keep running even while all nodes are killed.
