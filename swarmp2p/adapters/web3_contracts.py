"""Access to a swarm's contracts as web3.py `Contract` objects, for your own scripts and web pages.

docs/guides/operations/run-a-node.md has an example that lists members, claims rewards and follows merges.

Functions, events and structs have the names of `contracts/src/interfaces/`, and structs are returned as named tuples. A
reverted call raises a `ContractCustomError` that names the reason. For web pages and other languages, `swarmp2p abi
swarm.toml` prints the addresses and ABIs as JSON.

A peer does not use web3.py, and importing `swarmp2p` does not import it.
"""

import json
import os
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, cast

import trio
from eth_account import Account
from eth_utils.address import to_checksum_address
from multiformats import CID
from web3 import Web3
from web3.contract import Contract
from web3.exceptions import ContractCustomError
from web3.middleware import ExtraDataToPOAMiddleware, SignAndSendRawMiddlewareBuilder
from web3.providers.base import JSONBaseProvider
from web3.types import RPCEndpoint, RPCResponse

from swarmp2p import timeouts
from swarmp2p.common.file_names import MANIFEST_FILE, PEER_HOME_DIR
from swarmp2p.common.files import expand_user
from swarmp2p.common.home import KEY_FILE, read_seat_addresses, use_peer_home_dir
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import Artefact, contract_addresses_and_abis, load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.history import read_round_leaders
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, unwrap_json_rpc_result
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.errors import ChainUnreachable, ConfigError
from swarmp2p.core.types import NO_DIGEST
from swarmp2p.dataplane.content import unixfs
from swarmp2p.peer.hosting.chain_hint import add_home_hint
from swarmp2p.peer.hosting.home_description import find_manifest, is_manifest_of


class FailoverProvider(JSONBaseProvider):
    """A web3.py provider that tries several nodes of one chain in order of preference.

    Requests raise `ChainUnreachable` if no node answers, and `WrongChain` if all nodes serve another chain.

    Args:
        urls: The nodes' RPC URLs.
        chain_id: The expected chain ID.
        contracts: The contracts whose custom errors are decoded in exceptions. web3.py itself would show only their
            bytes.
        timeout: Seconds to wait for a node's answer.
        home: The home whose key and known addresses are used to reach members' ports.
        fallbacks: The multiaddrs of further members, which are asked if `urls` has only members and all of them fail.
        **options: Further arguments of `RpcClient`.
    """

    def __init__(
        self,
        urls: Sequence[str],
        chain_id: int,
        contracts: Sequence[Artefact],
        timeout: float,
        *,
        home: Path | None = None,
        fallbacks: Sequence[str] = (),
        **options: Any,
    ) -> None:
        super().__init__()
        self._open_client = partial(RpcClient, urls, chain_id=chain_id, timeout=timeout, **options)
        self._home = home
        self._fallbacks = fallbacks
        self._lock = threading.Lock()
        self._client: _ThreadedRpcClient | None = None
        self._errors = {
            selector: contract
            for contract in contracts
            for selector, (name, _) in contract.errors.items()
            if name not in ("Error", "Panic")  # web3.py already decodes these two.
        }

    def close(self) -> None:
        """Close the connections. The next request opens new ones."""
        with self._lock:
            client, self._client = self._client, None
        if client is not None:
            client.close()

    def make_request(self, method: RPCEndpoint, params: Any) -> RPCResponse:
        request = json.loads(self.encode_rpc_request(method, params))
        response = self._run(lambda rpc: rpc.answer(request["method"], request["params"]))
        try:
            unwrap_json_rpc_result(method, response)
        except JsonRpcResponseError as error:
            contract = self._errors.get(error.data[:4])
            if contract is not None:
                raise ContractCustomError(contract.describe_revert(error.data), "0x" + error.data.hex()) from None
        return cast(RPCResponse, response)

    def make_batch_request(self, requests: list[tuple[RPCEndpoint, Any]]) -> list[RPCResponse] | RPCResponse:
        calls = [(item["method"], item["params"]) for item in json.loads(self.encode_batch_rpc_request(requests))]
        try:
            results = self._run(lambda rpc: rpc.batch(calls))
        except JsonRpcResponseError:
            return [self.make_request(method, params) for method, params in requests]
        return [
            cast(RPCResponse, {"jsonrpc": "2.0", "id": index, "result": item}) for index, item in enumerate(results)
        ]

    def _run[ResultT](self, call: Callable[[RpcClient], Awaitable[ResultT]]) -> ResultT:
        async def call_from_home(rpc: RpcClient) -> ResultT:
            with _use_home(self._home):
                return await call(rpc)

        with self._lock:
            if self._client is None:
                rpc = self._open_client()
                if not rpc.own_nodes:
                    rpc.fall_back_to(self._fallbacks)
                self._client = _ThreadedRpcClient(rpc)
            client = self._client
        return client.run(call_from_home)


class _ThreadedRpcClient:
    """An `RpcClient` on its own trio thread, so that web3.py's callers can block whatever runs in their threads."""

    def __init__(self, rpc: RpcClient) -> None:
        self._rpc = rpc
        self._started: Future[tuple[trio.Nursery, trio.lowlevel.TrioToken]] = Future()
        threading.Thread(target=trio.run, args=(self._serve,), name="web3 nodes", daemon=True).start()

    async def _serve(self) -> None:
        async with self._rpc, trio.open_nursery() as nursery:
            self._started.set_result((nursery, trio.lowlevel.current_trio_token()))
            await trio.sleep_forever()

    def run[ResultT](self, call: Callable[[RpcClient], Awaitable[ResultT]]) -> ResultT:
        nursery, token = self._started.result()
        future: Future[ResultT] = Future()

        async def task() -> None:
            try:
                future.set_result(await call(self._rpc))
            except trio.Cancelled:
                future.set_exception(
                    ChainUnreachable("The connection to the blockchain nodes was closed.", "Retry the request.")
                )
                raise
            except Exception as error:
                future.set_exception(error)

        token.run_sync_soon(nursery.start_soon, task)
        return future.result()

    def close(self) -> None:
        """Close the connections, and fail pending requests with `ChainUnreachable`."""
        nursery, token = self._started.result()
        token.run_sync_soon(nursery.cancel_scope.cancel)


MAX_BLOCK_EXTRA_DATA_BYTES = 32
"""Ethereum's limit on a block's `extraData`. Clique and QBFT exceed it, because they store validator signatures there."""


@dataclass(frozen=True, slots=True)
class SwarmContracts:
    """The web3.py contracts of one swarm, and the connection that they share."""

    web3: Web3
    swarm: Contract
    treasury: Contract | None
    """The treasury contract. Like `token`, it is `None` in a swarm without payments."""
    token: Contract | None
    _manifest: Manifest | None = field(default=None, repr=False, compare=False)

    def cid(self, digest: bytes, *, is_update: bool = False) -> CID:
        """Return the IPFS CID of a model that the contract names by its digest.

        Args:
            digest: The 32 bytes from the contract, such as `state().head`, `result(round).merged` or an event's argument.
            is_update: Whether the digest is that of a member's update. A CID depends on the file's size, and an encoded
                update may be smaller than the model.

        Returns:
            The CID. Calling `str` on it gives its usual text.

        Raises:
            ConfigError: If `digest` is not 32 bytes, or is zero, as in the result of a round that merged nothing.
        """
        if not isinstance(digest, bytes) or len(digest) != len(NO_DIGEST):
            raise ConfigError(
                f"Invalid value for `digest`: {digest!r:.80}.", "Pass the 32 bytes that the contract returned."
            )
        if digest == NO_DIGEST:
            raise ConfigError(
                "`digest` is zero, which means that the contract has recorded no model there.",
                "Take the digests from the `Merged` events, because not every round merges a model.",
            )
        config = self._require_manifest().config()
        return unixfs.cid(bytes(digest), config.update_size if is_update else config.size)

    def leaders(self, round: int) -> list[str]:
        """Return the leaders that the contract elected in a round, which may have ended long ago.

        The contract's own `leaders` function gives the same answer, but only while the round is merging. This method
        repeats the election from the round's events.

        Args:
            round: The contract's number of the round, as in its events.

        Returns:
            The checksummed address of each slice's leader, even if it has since left or changed its key, or the round
            was aborted or rolled back. The list is empty if the round has not been sealed, and so has had no election.

        Raises:
            ConfigError: If `round` is negative.
            ChainUnreachable: If no node answers.
        """
        if round < 0:
            raise ConfigError(f"Invalid value for `round`: {round}.", "Pass the number of a round. The first is 1.")
        manifest = self._require_manifest()
        salt = self.swarm.functions.salt().call()
        provider = cast(FailoverProvider, self.web3.provider)
        leaders = provider._run(
            lambda rpc: read_round_leaders(rpc, manifest.contract, salt, round, manifest.transaction)
        )
        return [to_checksum_address(leader) for leader in leaders]

    def _require_manifest(self) -> Manifest:
        if self._manifest is None:
            raise ConfigError("These contracts have no swarm manifest.", "Create them with `open_contracts`.")
        return self._manifest


def open_contracts(manifest: str | Path, *, key: Key | None = None, timeout: float | None = None) -> SwarmContracts:
    """Connect to a swarm's smart contracts, as named in its configuration file (the manifest).

    The call blocks while it checks that the contracts' code is that of a swarmp2p release, and that they were deployed
    with the manifest's settings.

    Args:
        manifest: A member's home or project folder, or the `swarm.toml` of a founded swarm. The manifest's RPC URLs are
            tried in turn, now and whenever one fails. A peer may be running in the home.
        key: The key that signs and pays for calls of `transact()`. With `None`, access is read-only. If the chain is
            reached through members' ports, this key identifies you to them. Without it, the key of the home or project
            folder does, also if `manifest` is the `swarm.toml` in it, or else the key in the default home.
        timeout: Seconds to wait for a node's answer. Defaults to `timeouts.NODE_ANSWER`, scaled for latency.

    Returns:
        An object with the contracts `swarm`, `treasury` and `token`, and their connection `web3`. Its method `cid(digest)`
        converts one of the contract's digests, and `leaders(round)` returns the leaders of any round so far.

    Raises:
        ConfigError: If the manifest is missing or invalid, or its swarm is not founded yet.
        AgreementMissing: If the manifest lacks a founder's signature.
        ChainUnreachable: If no node answers.
        WrongChain: If the nodes serve another chain, or the deployed contracts do not match the manifest.

    Example:
        ```python
        contracts = open_contracts("state")
        head = contracts.swarm.functions.state().call().head
        print(contracts.cid(head), contracts.leaders(1))
        ```
    """
    manifest_file, home = _find_manifest_and_home(manifest)
    terms = load_manifest(manifest_file)
    node_timeout = (
        timeouts.scale_for_latency(timeouts.NODE_ANSWER, terms.settings.round_trip) if timeout is None else timeout
    )
    try:
        with ThreadPoolExecutor(1) as thread:  # The caller may be inside an event loop.
            thread.submit(trio.run, _verify_swarm_contract_deployment, terms, node_timeout, key, home).result()
    except ChainUnreachable as error:
        if home is not None:
            add_home_hint(error, home, expand_user(manifest_file))
        raise
    artifacts = [
        load_compiled_contract(name, LATEST_CONTRACT_VERSION) for name in ("Swarm", "SwarmTreasury", "SwarmToken")
    ]
    with _use_home(home):
        seats = read_seat_addresses(terms.founders)
    provider = FailoverProvider(
        terms.rpc, terms.chain_id, artifacts, node_timeout, home=home, fallbacks=seats, key=key, agree=terms.q
    )
    web3 = Web3(provider)
    if is_proof_of_authority_chain(web3):
        web3.middleware_onion.inject(ExtraDataToPOAMiddleware, layer=0)
    if key is not None:
        account = Account.from_key(key.secret)
        web3.middleware_onion.inject(SignAndSendRawMiddlewareBuilder.build(account), layer=0)
        web3.eth.default_account = account.address
    contracts = {
        name: web3.eth.contract(to_checksum_address(deployment["address"]), abi=deployment["abi"], decode_tuples=True)
        for name, deployment in contract_addresses_and_abis(terms).items()
    }
    return SwarmContracts(web3, contracts["swarm"], contracts.get("treasury"), contracts.get("token"), terms)


def _find_manifest_and_home(given: str | Path) -> tuple[str | Path, Path | None]:
    """Return the manifest and the home, if there is one, that the argument of `open_contracts` stands for."""
    path = expand_user(given).absolute()
    if not os.path.isdir(path):
        home = _find_home_in(path.parent)
        # A key that merely lies next to the manifest must not displace the default home's.
        return given, home if home is not None and is_manifest_of(home, path) else None
    home = _find_home_in(path)
    manifest = find_manifest(path)
    if manifest is None:
        raise ConfigError(
            f"Could not find a swarm manifest for the directory {path}.",
            f"Pass the home or project folder of a member that has joined a swarm, or the path of a {MANIFEST_FILE}.",
        )
    return manifest, home


def _find_home_in(folder: Path) -> Path | None:
    return next((home for home in (folder, folder / PEER_HOME_DIR) if os.path.isfile(home / KEY_FILE)), None)


def _use_home(home: Path | None) -> AbstractContextManager[None]:
    # The key is read only if a member's port asks for it, so a plain node needs no password for an encrypted key.
    return nullcontext() if home is None else use_peer_home_dir(home)


async def _verify_swarm_contract_deployment(
    manifest: Manifest, timeout: float, key: Key | None, home: Path | None
) -> None:
    with _use_home(home):
        async with RpcClient.of(manifest, timeout=timeout, key=key) as rpc:
            await verify_deployed_swarm_contracts(
                rpc, manifest, SwarmContract(rpc, manifest.contract, Key.generate().secret)
            )


def is_proof_of_authority_chain(web3: Web3) -> bool:
    """Return whether the chain's blocks carry validator signatures, which web3.py rejects without its PoA middleware.

    The first block is checked as well as the latest, because a chain may have changed its consensus.
    """
    for block_tag in ("earliest", "latest"):
        block = web3.provider.make_request(RPCEndpoint("eth_getBlockByNumber"), [block_tag, False]).get("result")
        if block and len(bytes.fromhex(block.get("extraData", "0x")[2:])) > MAX_BLOCK_EXTRA_DATA_BYTES:
            return True
    return False
