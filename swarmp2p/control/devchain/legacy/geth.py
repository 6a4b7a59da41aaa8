"""A private Ethereum network of geth nodes with Clique proof-of-authority consensus, for development and tests.

geth 1.13 is the last version that produces Clique blocks, and the network uses the London rules.
"""

import json
import logging
import os
import re
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import trio
from coincurve import PublicKey
from eth_account import Account
from trio import TaskStatus  # type: ignore[attr-defined,unused-ignore]

from swarmp2p.common.child_environment import environment_without_node_secrets
from swarmp2p.common.event_loops import require_trio
from swarmp2p.common.files import expand_user, write_atomically
from swarmp2p.common.identity import Key, load_key, save_key
from swarmp2p.common.tracebacks import unwrapped
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.json_rpc import Json
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.data_dirs import CLIQUE_CHAIN_KIND, require_matching_chain_type
from swarmp2p.control.devchain.processes import (
    MAX_VALIDATORS,
    NodeProcess,
    allocate_ports,
    find_binary,
    run_on_all_nodes_concurrently,
    wait_for_next_block,
)
from swarmp2p.core.errors import ChainUnreachable, ConfigError
from swarmp2p.core.types import Address

GETH_CHAIN_ID = 31416
FUNDING_ACCOUNT_BALANCE = 10**9 * 10**18
"""The balance in wei of test currency that the genesis block gives to the network's funding account."""
_BLOCK_GAS_LIMIT = 30_000_000
_CLIQUE_EPOCH_BLOCKS = 30_000
"""The number of blocks after which Clique discards pending votes on validators. This is geth's usual value."""
_KEYSTORE_PASSWORD = "swarmp2p"
"""The password that geth requires for a keystore. It is stored next to the keystore, so only file permissions protect
the key.
"""
_SCRYPT_ROUNDS = 4096
_HARD_FORKS = (
    "homestead", "eip150", "eip155", "eip158", "byzantium", "constantinople", "petersburg", "istanbul", "berlin",
    "london",
)  # fmt: skip


@dataclass(frozen=True, slots=True)
class GethNodeDirectory:
    """The directory of one geth node.

    It contains geth's `data` directory, the signer's `keystore` and the file `log`, to which each run appends. `signer`
    is the account that signs the node's blocks, or `None` if it produces none.
    """

    path: Path
    signer: Address | None

    @property
    def node_key(self) -> Path:
        """The path of the key that identifies the node to its peers."""
        return self.path / "nodekey"

    def enode(self, port: int) -> str:
        """Return the node's enode URL for local peers, with UDP discovery disabled."""
        public = PublicKey(load_key(self.node_key).public).format(compressed=False)[1:]
        return f"enode://{public.hex()}@127.0.0.1:{port}?discport=0"


@dataclass(frozen=True, slots=True)
class GethNetworkDirectory:
    """The directory of a geth network, including all keys.

    Besides the nodes' directories, it contains `genesis.json` and the file `password`, which unlocks the keystores.
    `period` is the time between blocks in seconds.
    """

    path: Path
    chain_id: int
    period: int
    validators: tuple[GethNodeDirectory, ...]
    rpc_nodes: tuple[GethNodeDirectory, ...]

    @property
    def funding_key_file(self) -> Path:
        """The path of the key of the account that the genesis block funds."""
        return self.path / "purse"


def clique_genesis(
    chain_id: int, period: int, signers: Sequence[Address], alloc: Mapping[Address, int]
) -> dict[str, Any]:
    """Return a geth genesis configuration for a Clique network with the London rules from the first block.

    Args:
        chain_id: The ID of the chain.
        period: Seconds between blocks.
        signers: The accounts that sign blocks.
        alloc: The initial balances in wei, by account.
    """
    # The extra data is 32 arbitrary bytes, the signers in the ascending order that geth requires, and 65 bytes for a
    # block signature, which a genesis block lacks.
    extra = bytes(32) + b"".join(sorted(signers)) + bytes(65)
    return {
        "config": {
            "chainId": chain_id,
            **{f"{fork}Block": 0 for fork in _HARD_FORKS},
            "clique": {"period": period, "epoch": _CLIQUE_EPOCH_BLOCKS},
        },
        "difficulty": "0x1",
        "gasLimit": hex(_BLOCK_GAS_LIMIT),
        "extraData": f"0x{extra.hex()}",
        "alloc": {f"0x{account.hex()}": {"balance": hex(wei)} for account, wei in alloc.items()},
    }


def open_or_create_geth_network_dir(
    path: Path, *, validators: int, rpc_nodes: int = 0, chain_id: int | None = None, period: int = 1
) -> GethNetworkDirectory:
    """Open the geth network stored in a directory, or create one with new keys. Missing files are written.

    A stored network must have the same number of validators and the same period, and the same `chain_id` if one is
    given.

    Raises:
        ConfigError: If the directory holds another network or is not writable, or if a number is out of range.
    """
    if not 1 <= validators <= MAX_VALIDATORS or rpc_nodes < 0 or period < 1:
        raise ConfigError(
            f"Invalid network settings: {validators} validators, {rpc_nodes} RPC nodes and a block period of "
            f"{period} seconds.",
            f"Use 1 to {MAX_VALIDATORS} validators, 0 or more RPC nodes, and an integer block period of at least 1 second.",
        )
    require_matching_chain_type(path, CLIQUE_CHAIN_KIND)
    try:
        path.mkdir(parents=True, exist_ok=True, mode=0o700)
        stored = _read_network_settings(path)
        chain_id = chain_id or stored.get("chain_id", GETH_CHAIN_ID)
        requested = {"chain_id": chain_id, "period": period, "validators": validators}
        if stored and stored != requested:
            raise ConfigError(
                f"{path} already contains a network ({_describe_network(stored)}) that differs from the "
                f"requested one ({_describe_network(requested)}).",
                "Use the existing network's settings, or use another directory.",
            )
        network = GethNetworkDirectory(
            path.resolve(),
            chain_id,
            period,
            tuple(
                _ensure_node_folder(path.resolve() / f"validator-{number + 1}", is_validator=True)
                for number in range(validators)
            ),
            tuple(
                _ensure_node_folder(path.resolve() / f"rpc-{number + 1}", is_validator=False)
                for number in range(rpc_nodes)
            ),
        )
        if not stored:
            _write_genesis(network)
            _write_text(path / "network.json", json.dumps(requested))
    except OSError as error:
        raise ConfigError(f"Cannot use {path} as the chain's data directory: {error.strerror}.") from None
    return network


def _read_network_settings(path: Path) -> dict[str, int]:
    """Return the settings in `network.json`, or an empty dictionary. The file is written last, so it marks a complete
    network.
    """
    file = path / "network.json"
    if not file.exists():
        return {}
    try:
        settings = {name: int(value) for name, value in json.loads(file.read_text()).items()}
    except (ValueError, TypeError, AttributeError):
        settings = {}
    if settings.keys() != {"chain_id", "period", "validators"}:
        raise ConfigError(
            f"{file} does not contain valid settings for a geth network.", "Use another directory for the chain."
        )
    return settings


def _describe_network(network: Mapping[str, int]) -> str:
    return f"{network['validators']} validators, chain ID {network['chain_id']}, block period {network['period']} s"


def _ensure_node_folder(path: Path, *, is_validator: bool) -> GethNodeDirectory:
    path.mkdir(exist_ok=True, mode=0o700)
    if not (path / "nodekey").exists():
        save_key(Key.generate(), path / "nodekey")
    return GethNodeDirectory(path, _ensure_signer_keystore(path / "keystore" / "signer.json") if is_validator else None)


def _ensure_signer_keystore(keystore: Path) -> Address:
    """Return the address of the key in a keystore file, creating the file if it is missing."""
    if not keystore.exists():
        keystore.parent.mkdir(exist_ok=True, mode=0o700)
        # The default key derivation cost (1 s and 256 MB per node) would protect nothing here.
        _write_text(
            keystore, json.dumps(Account.encrypt(Key.generate().secret, _KEYSTORE_PASSWORD, iterations=_SCRYPT_ROUNDS))
        )
    return bytes.fromhex(json.loads(keystore.read_text())["address"].removeprefix("0x"))


def _write_text(file: Path, text: str) -> None:
    write_atomically(file, text.encode(), flush=False)


def _write_genesis(network: GethNetworkDirectory) -> None:
    if not network.funding_key_file.exists():
        save_key(Key.generate(), network.funding_key_file)
    _write_text(network.path / "password", _KEYSTORE_PASSWORD)
    signers = [node.signer for node in network.validators if node.signer is not None]
    genesis = clique_genesis(
        network.chain_id, network.period, signers, {load_key(network.funding_key_file).address: FUNDING_ACCOUNT_BALANCE}
    )
    _write_text(network.path / "genesis.json", json.dumps(genesis, indent=2))


_IPC_TIMEOUT = 10.0
_NODE_POLL_INTERVAL = 0.1
_GETH_CACHE_MEGABYTES = "64"
"""The size of geth's cache in MB. The default is meant for the Ethereum mainnet."""
_HASH_STATE_SCHEME_FLAG = "--state.scheme=hash"


class GethNode(NodeProcess):
    """A geth process with a JSON-RPC port on `host`, a port for other nodes, and a Unix socket for administration."""

    def __init__(
        self,
        binary: Path,
        network: GethNetworkDirectory,
        folder: GethNodeDirectory,
        host: str,
        ports: tuple[int, int],
        socket: Path,
    ) -> None:
        http_port, peer_port = ports
        super().__init__(binary, folder.path, f"http://{host}:{http_port}", network.chain_id)
        self._network = network
        self._folder = folder
        self._data = folder.path / "data"
        self._listen_args = [
            "--http", "--http.addr", host, "--http.port", str(http_port), "--port", str(peer_port), "--ipcpath", str(socket),
        ]  # fmt: skip
        self._socket = str(socket)
        self.signer: Address | None = folder.signer
        """The account that signs the node's blocks, or `None` if it produces none."""
        self.enode = folder.enode(peer_port)
        """The enode URL at which other nodes reach this node."""

    async def init(self) -> None:
        """Initialize the node with the genesis block, which changes nothing if that was done before.

        Raises:
            ChainUnreachable: If geth rejects the genesis.
        """
        genesis = self._network.path / "genesis.json"
        command = [str(self._binary), "init", "--datadir", str(self._data), _HASH_STATE_SCHEME_FLAG, str(genesis)]
        process = await trio.run_process(
            command, capture_stdout=True, capture_stderr=True, check=False, env=environment_without_node_secrets()
        )
        if process.returncode != 0:
            output = (process.stdout + process.stderr)[-1000:].decode("utf-8", "replace").strip()
            raise ChainUnreachable(
                f"`geth init` failed for the node {self.name}: {output or 'no output'}", self._startup_hint
            )

    async def ipc_call(self, method: str, *params: Json) -> Json:
        """Send a JSON-RPC request over the node's Unix socket, and return the result.

        The socket also offers methods that must not be exposed over HTTP, such as those for peers and mining.

        Raises:
            ChainUnreachable: If the node does not respond or returns an error.
        """
        request = {"jsonrpc": "2.0", "id": 1, "method": method, "params": list(params)}
        response = bytearray()
        try:
            with trio.fail_after(_IPC_TIMEOUT):
                async with await trio.open_unix_socket(self._socket) as stream:
                    await stream.send_all(json.dumps(request).encode() + b"\n")
                    while not response.endswith(b"\n") and (chunk := await stream.receive_some()):
                        response += chunk
            return json.loads(response)["result"]
        except (OSError, trio.BrokenResourceError, trio.TooSlowError, ValueError, KeyError) as error:
            reason = bytes(response[:500]).decode("utf-8", "replace").strip() or str(error)
            raise ChainUnreachable(
                f"The request {method} to the geth node {self.name} failed: {reason}.", f"See {self._log_path}."
            ) from None

    def _command(self) -> list[str]:
        folder = self._folder
        command = [
            str(self._binary),
            "--datadir",
            str(self._data),
            "--networkid",
            str(self._network.chain_id),
            *self._listen_args,
            "--nodekey",
            str(folder.node_key),
            "--nodiscover",
            "--nat",
            "none",
            "--netrestrict",
            "127.0.0.0/8",
            "--http.api",
            "eth,net,web3",
            # The endpoint for consensus clients is unused, but by default it would take port 8551 in every node.
            "--authrpc.port",
            "0",
            # Each block's state is written to disk immediately, so a killed node loses nothing.
            "--syncmode",
            "full",
            "--gcmode",
            "archive",
            "--snapshot=false",
            _HASH_STATE_SCHEME_FLAG,
            "--history.transactions",
            "0",
            # Accept tips from 1 wei instead of the default of 1 gwei. This is also the tip that the node suggests.
            "--miner.gasprice",
            "1",
            "--cache",
            _GETH_CACHE_MEGABYTES,
            "--verbosity",
            "2",
        ]
        if folder.signer is not None:
            signer = f"0x{folder.signer.hex()}"
            command += [
                "--keystore", str(folder.path / "keystore"), "--password", str(self._network.path / "password"),
                "--unlock", signer, "--miner.etherbase", signer,
                # Otherwise geth refuses to unlock an account while serving HTTP. Anyone who can reach the port can
                # spend the signer's balance, which consists of tips.
                "--allow-insecure-unlock",
            ]  # fmt: skip
        return command


_PEER_CONNECT_TIMEOUT = 3.0
_SYNC_TIMEOUT = 20.0
"""Seconds to wait for a node to synchronize. With fewer than five peers, geth checks every 10 seconds whether it lags."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, order=True)
class _ChainTip:
    """A node's latest block. The tip that compares greatest belongs to the fork that is kept."""

    difficulty: int
    """The total difficulty of the fork."""
    hash: str
    number: int


async def resolve_stalled_forks(nodes: Sequence[GethNode], stall_timeout: float) -> None:
    """Watch the nodes until canceled, and move them all to the heaviest fork when they stall on different forks.

    The nodes count as stalled if none has a new block for `stall_timeout` seconds.
    """
    previous_heads: dict[GethNode, _ChainTip] = {}
    while True:
        await trio.sleep(stall_timeout)
        heads = await _fetch_chain_tips(nodes)
        if heads == previous_heads and len(set(heads.values())) > 1:
            best = max(heads, key=heads.__getitem__)
            async with trio.open_nursery() as nursery:
                for node, head in heads.items():
                    if head != heads[best]:
                        nursery.start_soon(_rewind_node_to_join_best_fork, node, head, best, heads[best], nodes)
        previous_heads = heads


async def connect_to_peers(node: GethNode, nodes: Sequence[GethNode]) -> None:
    """Connect a node to the other running nodes. If they cannot be reached, return after a few seconds anyway."""
    others = [other for other in nodes if other is not node and other.pid is not None]
    for other in others:
        await node.ipc_call("admin_addPeer", other.enode)
    with trio.move_on_after(_PEER_CONNECT_TIMEOUT):
        await wait_for_peers(node, len(others))
        return
    # geth does not redial a peer for half a minute, but the other nodes can dial this one.
    for other in others:
        with suppress(ChainUnreachable):  # The other node may be shutting down.
            await other.ipc_call("admin_addPeer", node.enode)


async def wait_for_peers(node: GethNode, count: int) -> None:
    """Wait until a node has at least `count` peers."""
    while int(await node.ipc_call("net_peerCount"), 16) < count:
        await trio.sleep(_NODE_POLL_INTERVAL)


async def start_mining(node: GethNode) -> None:
    """Make a node start producing blocks if it is a validator."""
    if node.signer is not None:
        await node.ipc_call("miner_start")


async def _fetch_chain_tips(nodes: Sequence[GethNode]) -> dict[GethNode, _ChainTip]:
    """Return the latest block of each running node."""
    heads = {}
    for node in nodes:
        if node.pid is not None:
            try:
                block = await node.ipc_call("eth_getBlockByNumber", "latest", False)
            except ChainUnreachable:  # The node is being killed or has only just started.
                continue
            heads[node] = _ChainTip(int(block["totalDifficulty"], 16), block["hash"], int(block["number"], 16))
    return heads


async def _rewind_node_to_join_best_fork(
    node: GethNode, head: _ChainTip, best: GethNode, target: _ChainTip, nodes: Sequence[GethNode]
) -> None:
    """Rewind a node to the common ancestor with the best fork, and reconnect it so that it learns that fork's
    difficulty.
    """
    _log.warning(
        "The geth node %s is stuck on an abandoned fork, so it is switching to the network's best fork", node.name
    )
    try:
        common = min(head.number, target.number)
        while await _fetch_block_hash(node, common) != await _fetch_block_hash(best, common):
            common -= 1
        await node.ipc_call("miner_stop")
        try:
            await node.ipc_call("debug_setHead", hex(common))
            for peer in await node.ipc_call("admin_peers"):
                await node.ipc_call("admin_removePeer", peer["enode"])
            await connect_to_peers(node, nodes)
            with trio.move_on_after(_SYNC_TIMEOUT):
                while await _fetch_block_hash(node, target.number) != target.hash:
                    await trio.sleep(_NODE_POLL_INTERVAL)
        finally:
            await start_mining(node)
    except ChainUnreachable as error:  # One of the nodes may have just been killed.
        _log.warning("The geth node %s could not switch to the best fork: %s", node.name, error)


async def _fetch_block_hash(node: GethNode, number: int) -> str | None:
    """Return the hash of a node's block with the given number, or `None` if it has no such block."""
    block = await node.ipc_call("eth_getBlockByNumber", hex(number), False)
    return None if block is None else str(block["hash"])


_GETH_PATH_IN_REPO = ".tools/bin/geth"
_INSTALL_HINT = (
    "Put geth 1.13.x on the PATH, or build geth 1.13.15 by running tools/geth in a swarmp2p source checkout."
)
_VERSION_PATTERN = re.compile(r"^Version: (\d+)\.(\d+)\.", re.MULTILINE)
_FIRST_UNSUPPORTED_GETH_VERSION = (1, 14)
_WAIT_FOR_PEERS_TIMEOUT = 30.0
_BLOCK_INTERVALS_UNTIL_STALLED = 4
"""The number of block periods without a new block after which the nodes are checked for being on different forks."""


def find_geth(binary: str | os.PathLike[str] | None = None) -> Path:
    """Locate the geth binary: `binary` if given, otherwise on the `PATH` or where `tools/geth` built it in this
    checkout.

    Raises:
        ConfigError: If no geth is found that can produce Clique blocks.
    """
    return find_binary("geth", binary, _GETH_PATH_IN_REPO, _why_geth_is_unusable, _INSTALL_HINT)


def _why_geth_is_unusable(binary: Path) -> str | None:
    """Return the reason why a geth binary is unusable, or `None` if it is usable."""
    try:
        output = subprocess.run(
            [binary, "version"],
            capture_output=True,
            text=True,
            timeout=30,
            check=False,
            env=environment_without_node_secrets(),
        ).stdout
    except (OSError, subprocess.TimeoutExpired) as error:
        return f"Cannot run {binary}: {error}."
    version_match = _VERSION_PATTERN.search(output)
    if version_match is None:
        return f"{binary} does not appear to be geth: its `version` output was not recognized."
    if (int(version_match[1]), int(version_match[2])) >= _FIRST_UNSUPPORTED_GETH_VERSION:
        return (
            f"{binary} is geth {version_match[1]}.{version_match[2]}, which no longer supports producing blocks "
            f"with Clique consensus."
        )
    return None


class GethNetwork:
    """A running network of geth nodes, as started by `run_geth`.

    Args:
        folder: The network's directory.
        validators: The nodes that produce blocks.
        rpc_nodes: The nodes that produce no blocks.
        nursery: The nursery in which the nodes run.

    Attributes:
        chain_id: The ID of the chain.
        validators: The nodes that produce blocks.
        rpc_nodes: The nodes that produce no blocks.
        purse: The key of the funding account, which holds test currency.
        purse_file: The path of the funding account's key.
    """

    def __init__(
        self,
        folder: GethNetworkDirectory,
        validators: Sequence[GethNode],
        rpc_nodes: Sequence[GethNode],
        nursery: trio.Nursery,
    ) -> None:
        self.chain_id = folder.chain_id
        self.purse_file = folder.funding_key_file
        self.purse: Key = load_key(folder.funding_key_file)
        self.validators = tuple(validators)
        self.rpc_nodes = tuple(rpc_nodes)
        self._period = folder.period
        self._nursery = nursery
        self._funding_lock = trio.Lock()

    @property
    def nodes(self) -> tuple[GethNode, ...]:
        """All nodes, with the RPC nodes first, which is the order in which `swarm.toml` should list them."""
        return self.rpc_nodes + self.validators

    @property
    def urls(self) -> tuple[str, ...]:
        """The JSON-RPC URLs of all nodes, with the RPC nodes first."""
        return tuple(node.url for node in self.nodes)

    async def fund(self, address: Address) -> bool:
        """Top up an account with gas money from the network's funding account.

        Args:
            address: The account to fund.

        Returns:
            `True` if the account was funded, or `False` if it already has enough.
        """
        async with self._funding_lock, RpcClient(self.urls, chain_id=self.chain_id) as rpc:
            return await fund(rpc, address, self.purse)

    async def kill(self, node: GethNode) -> None:
        """Kill a node with SIGKILL, and wait until it has exited.

        Args:
            node: The node to kill. Nothing happens if it is not running.
        """
        await node.kill()

    async def start(self, node: GethNode) -> None:
        """Restart a killed node with the same directory, ports and peers. It may still have to catch up afterward.

        Args:
            node: The node to restart.

        Raises:
            ChainUnreachable: If the node does not start.
        """
        await self._nursery.start(node.run)
        await connect_to_peers(
            node, self.nodes
        )  # An isolated validator would produce blocks that no other node accepts.
        await start_mining(node)

    async def bring_up(self) -> None:
        """Start and connect all nodes, whose databases must already hold the genesis block, and wait until each has a
        new block.

        Raises:
            ChainUnreachable: If a node does not start, the nodes do not connect, or no block is produced.
        """
        await run_on_all_nodes_concurrently(self.nodes, lambda node: self._nursery.start(node.run))
        # Only one node of each pair dials. If both did, each could drop one of the two connections as a duplicate.
        for number, node in enumerate(self.nodes):
            for other in self.nodes[:number]:
                await node.ipc_call("admin_addPeer", other.enode)
        with trio.move_on_after(_WAIT_FOR_PEERS_TIMEOUT) as scope:
            await run_on_all_nodes_concurrently(self.nodes, lambda node: wait_for_peers(node, len(self.nodes) - 1))
        if scope.cancelled_caught:
            raise ChainUnreachable(
                f"The geth nodes did not connect to each other within {_WAIT_FOR_PEERS_TIMEOUT:.0f} seconds.",
                "Start the network again.",
            )
        await run_on_all_nodes_concurrently(self.validators, start_mining)
        await wait_for_next_block(self.nodes)
        self._nursery.start_soon(resolve_stalled_forks, self.nodes, _BLOCK_INTERVALS_UNTIL_STALLED * self._period)


async def run_geth(
    folder: str | Path,
    *,
    validators: int = 4,
    rpc_nodes: int = 0,
    chain_id: int | None = None,
    period: int = 1,
    host: str = "127.0.0.1",
    port: int = 0,
    binary: str | os.PathLike[str] | None = None,
    task_status: TaskStatus[GethNetwork] = trio.TASK_STATUS_IGNORED,
) -> None:
    """Run a Clique network of geth nodes as local processes until canceled.

    Args:
        folder: The directory that keeps the network's keys and chain across restarts.
        validators: The number of nodes that produce blocks. More than half of them must be running.
        rpc_nodes: The number of additional nodes that produce no blocks.
        chain_id: The chain ID of a new network. For a stored network it must match, if given.
        period: Seconds between blocks.
        host: The address on which each node serves JSON-RPC.
        port: The JSON-RPC port of the first node, or 0 for free ports. The other nodes use the following ports, RPC
            nodes before validators.
        binary: The path of geth. By default it is searched for.
        task_status: Receives a `GethNetwork` once every node has a new block.

    Raises:
        ConfigError: If an argument is invalid, no suitable geth is found, or `folder` is unusable or holds another
            network.
        PortInUse: If a port is taken.
        ChainUnreachable: If a node does not start, or exits by itself.
    """
    require_trio("run_geth")
    folder = expand_user(folder)
    geth = await trio.to_thread.run_sync(find_geth, binary)
    network_folder = await trio.to_thread.run_sync(
        partial(
            open_or_create_geth_network_dir,
            folder,
            validators=validators,
            rpc_nodes=rpc_nodes,
            chain_id=chain_id,
            period=period,
        )
    )
    count = validators + rpc_nodes
    ports = allocate_ports(count, 2, host, port)
    # A Unix socket's path is limited to about a hundred bytes, and the folder's path may be longer.
    with tempfile.TemporaryDirectory(prefix="geth-") as sockets:
        nodes = [
            GethNode(
                geth,
                network_folder,
                node_folder,
                host,
                (ports[number][0], ports[number][1]),
                Path(sockets, str(number)),
            )
            for number, node_folder in enumerate(network_folder.rpc_nodes + network_folder.validators)
        ]
        with unwrapped():
            await run_on_all_nodes_concurrently(nodes, GethNode.init)
            async with trio.open_nursery() as nursery:
                network = GethNetwork(network_folder, nodes[rpc_nodes:], nodes[:rpc_nodes], nursery)
                await network.bring_up()
                task_status.started(network)
