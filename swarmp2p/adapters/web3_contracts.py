"""Access to a swarm's contracts as web3.py `Contract` objects, for your own scripts and web pages.

docs/guides/operations/run-a-node.md has an example that lists members, claims rewards and follows merges.

Functions, events and structs have the names of `contracts/src/interfaces/`, and structs are returned as named tuples. A
reverted call raises a `ContractCustomError` that names the reason. For web pages and other languages, `swarmp2p abi
swarm.toml` prints the addresses and ABIs as JSON.

A peer does not use web3.py, and importing `swarmp2p` does not import it.
"""

import json
import threading
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, TypeVar, cast

import trio
from eth_account import Account
from eth_utils.address import to_checksum_address
from web3 import Web3
from web3.contract import Contract
from web3.exceptions import ContractCustomError
from web3.middleware import ExtraDataToPOAMiddleware, SignAndSendRawMiddlewareBuilder
from web3.providers.base import JSONBaseProvider
from web3.types import RPCEndpoint, RPCResponse

from swarmp2p import timeouts
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import Artefact, contract_addresses_and_abis, load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.json_rpc import JsonRpcResponseError, unwrap_json_rpc_result
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.errors import ChainUnreachable

ResultT = TypeVar("ResultT")


class FailoverProvider(JSONBaseProvider):
    """A web3.py provider that tries several nodes of one chain in order of preference.

    Requests raise `ChainUnreachable` if no node answers, and `WrongChain` if all nodes serve another chain.

    Args:
        urls: The nodes' RPC URLs.
        chain_id: The expected chain ID.
        contracts: The contracts whose custom errors are decoded in exceptions. web3.py itself would show only their
            bytes.
        timeout: Seconds to wait for a node's answer.
        **options: Further arguments of `RpcClient`.
    """

    def __init__(
        self, urls: Sequence[str], chain_id: int, contracts: Sequence[Artefact], timeout: float, **options: Any
    ) -> None:
        super().__init__()
        self._open_client = partial(RpcClient, urls, chain_id=chain_id, timeout=timeout, **options)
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

    def _run(self, call: Callable[[RpcClient], Awaitable[ResultT]]) -> ResultT:
        with self._lock:
            if self._client is None:
                self._client = _ThreadedRpcClient(self._open_client())
            client = self._client
        return client.run(call)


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

    def run(self, call: Callable[[RpcClient], Awaitable[ResultT]]) -> ResultT:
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


def open_contracts(manifest: str | Path, *, key: Key | None = None, timeout: float | None = None) -> SwarmContracts:
    """Connect to a swarm's smart contracts, as named in its configuration file (the manifest).

    The call blocks while it checks that the contracts' code is that of a swarmp2p release, and that they were deployed
    with the manifest's settings.

    Args:
        manifest: The `swarm.toml` of a founded swarm. Its RPC URLs are tried in turn, now and whenever one fails.
        key: The key that signs and pays for calls of `transact()`. With `None`, access is read-only. If the chain is
            reached through members' ports, this key, or else the key in the default peer directory, identifies you to
            them.
        timeout: Seconds to wait for a node's answer. Defaults to `timeouts.NODE_ANSWER`, scaled for latency.

    Returns:
        The contracts and their `Web3` connection.

    Raises:
        ConfigError: If the manifest is invalid, or its swarm is not founded yet.
        AgreementMissing: If the manifest lacks a founder's signature.
        ChainUnreachable: If no node answers.
        WrongChain: If the nodes serve another chain, or the deployed contracts do not match the manifest.

    Example:
        ```python
        contracts = open_contracts("swarm.toml")
        print(contracts.swarm.address, contracts.web3.eth.block_number)
        ```
    """
    terms = load_manifest(manifest)
    node_timeout = (
        timeouts.scale_for_latency(timeouts.NODE_ANSWER, terms.settings.round_trip) if timeout is None else timeout
    )
    with ThreadPoolExecutor(1) as thread:  # The caller may be inside an event loop.
        thread.submit(trio.run, _verify_swarm_contract_deployment, terms, node_timeout, key).result()
    artifacts = [
        load_compiled_contract(name, LATEST_CONTRACT_VERSION) for name in ("Swarm", "SwarmTreasury", "SwarmToken")
    ]
    web3 = Web3(FailoverProvider(terms.rpc, terms.chain_id, artifacts, node_timeout, key=key, agree=terms.q))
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
    return SwarmContracts(web3, contracts["swarm"], contracts.get("treasury"), contracts.get("token"))


async def _verify_swarm_contract_deployment(manifest: Manifest, timeout: float, key: Key | None) -> None:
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
