"""The accounts and the swarm with which conformance checks try a running blockchain."""

import logging
import math
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path

import trio

from swarmp2p.common.home import KEY_FILE, Home
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.admin.founding import deploy_swarm, invite
from swarmp2p.control.chain.faucet import ETHER_TRANSFER_GAS, fund, transfer_native_currency
from swarmp2p.control.chain.fees import FeeOracle
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest import Manifest, Rewards
from swarmp2p.core.errors import SwarmError, TransactionFailed
from swarmp2p.ml.tied_tensors import write_initial_model
from swarmp2p.peer.connections.reach import Reach
from swarmp2p.peer.learner import Learner
from swarmp2p.peer.options import PeerOptions
from swarmp2p.peer.startup import open_context_from_resources, open_resources
from swarmp2p.peer.swarm_peer import SwarmPeer
from swarmp2p.testing.memory_arguments import MemoryArguments
from swarmp2p.testing.memory_network import open_memory_network
from swarmp2p.testing.round_checks import (
    MEMBER_NAMES,
    StepLearner,
    check_weighted_mean_rounds,
    failing_as_assertion,
    step_arguments,
)

_log = logging.getLogger(__name__)

DEFAULT_CHAIN_TIMEOUT = 900.0
"""The seconds within which the peers must finish both rounds. They wait for about twenty blocks."""
FOUNDER_GAS = 20_000_000
MEMBER_GAS = 4_000_000
"""The gas for which the members are funded. They use about half as much, which leaves room for rising fees."""
_REFUND_TIMEOUT = 120.0


@asynccontextmanager
async def open_funded_accounts(rpc: RpcClient, gas: Sequence[int], purse: Key | None) -> AsyncIterator[list[Key]]:
    """Yield a new account for each amount of gas. A faucet pays if there is one, and otherwise `purse`.

    What `purse` has paid and the block has not spent goes back to it, also after an error, because the keys are lost.

    Raises:
        TransactionFailed: If gas has a price, and neither a faucet nor `purse` can pay.
    """
    keys = [Key.generate() for _ in gas]
    borrowers = []
    try:
        for key, amount in zip(keys, gas, strict=True):
            try:
                await fund(rpc, key.address)
            except TransactionFailed as error:
                if purse is None or error.error != "InsufficientFunds":
                    raise
                borrowers.append(key)
                await transfer_native_currency(rpc, purse, key.address, amount * await _read_max_gas_price(rpc))
        yield keys
    finally:
        if purse is not None:
            with trio.move_on_after(_REFUND_TIMEOUT, shield=True):
                for key in borrowers:
                    await _refund(rpc, key, purse)


async def _read_max_gas_price(rpc: RpcClient) -> int:
    fees = await FeeOracle(rpc, bytes(20)).fees()
    return fees.cap if fees.price is None else fees.price


async def _refund(rpc: RpcClient, key: Key, purse: Key) -> None:
    try:
        fee = 2 * ETHER_TRANSFER_GAS * await _read_max_gas_price(rpc)
        if (rest := await rpc.number("eth_getBalance", to_hex(key.address), "latest") - fee) > 0:
            await transfer_native_currency(rpc, key, purse.address, rest)
    except SwarmError as error:  # The check's own result matters more.
        _log.warning("Could not return the unspent funds of the account %s: %s", to_hex(key.address), error)


async def check_rounds_on_chain(
    rpc: RpcClient,
    keys: Sequence[Key],
    timeout: float,
    rewards: Rewards | None = None,
    on_founded: Callable[[Manifest], Awaitable[None]] | None = None,
) -> Manifest:
    """Found a swarm of funded accounts on the chain of `rpc`, run `check_weighted_mean_rounds`, and return its manifest.

    The manifest never becomes a file, so `SWARMP2P_RPC` cannot lead the peers to another chain. They open no port.
    """
    names = MEMBER_NAMES[: len(keys)]
    timing = dict.fromkeys(("collect_timeout", "grace", "merge_timeout"), math.ceil(max(timeout, 60)))
    arguments = {**step_arguments(len(names)), **timing, "offline_grace": None}
    _, draft = MemoryArguments(arguments).build([keys[0].address], len(names))
    draft = replace(draft, rpc=rpc.urls, rewards=rewards)
    with tempfile.TemporaryDirectory(prefix="swarmp2p-") as temporary:
        folder = Path(temporary)
        for name, key in zip(names, keys, strict=True):
            save_key(key, folder / name / KEY_FILE)
        model = folder / "genesis.safetensors"
        write_initial_model(StepLearner().get_weights(), model)
        with failing_as_assertion("No swarm can be founded on the chain"), trio.fail_after(timeout):
            with Home.open(folder / names[0]) as founder:
                manifest = (await deploy_swarm(draft, founder, model)).manifest
            invitations = {
                name: await invite(manifest, keys[0], key.address, max_weight=100, days=365)
                for name, key in zip(names, keys, strict=True)
            }
            if on_founded is not None:
                await on_founded(manifest)

        @asynccontextmanager
        async def open_peer(
            name: str, learner: Learner, *, weight: Callable[[], int] | None = None
        ) -> AsyncIterator[SwarmPeer]:
            options = PeerOptions(
                learner=learner, weight=weight, invitation=invitations[name], network=network.open_host
            )
            with Home.open(folder / name) as home:
                reach = Reach(home, manifest.settings, takes_guests=False, uses_relays=False)
                async with (
                    open_resources(home, manifest, options, reach) as resources,
                    open_context_from_resources(resources, options) as context,
                    SwarmPeer.running(context) as peer,
                ):
                    yield peer

        async with open_memory_network() as network:
            await check_weighted_mean_rounds(open_peer, names, timeout)
    return manifest
