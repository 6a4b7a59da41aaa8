"""A running blockchain passes the conformance check and carries a swarm. The tests use only accounts of their own."""

import os
from functools import partial

import pytest
import trio

from interop.support.mean_learner import MeanLearner, genesis
from swarmp2p import SwarmPeer
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, load_key, save_key
from swarmp2p.control.chain import faucet
from swarmp2p.control.chain.fees import FeeOracle
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.rpc_override import RPC_ENV_VAR
from swarmp2p.testing.chain_checks import check_chain
from swarmp2p.testing.local_swarm import local_swarm

pytestmark = pytest.mark.external("--chain-rpc")

MEMBERS, ROUNDS = ("alice", "bob"), 2
CHECK_GAS, MEMBER_GAS = 1_000_000, 20_000_000
"""The gas for which the account of the conformance check and each member's account are funded."""
TIMEOUT = 900


@pytest.fixture
def url(request):
    return request.config.getoption("--chain-rpc")


@pytest.fixture
def payer(request):
    path = request.config.getoption("--chain-key")
    return path and load_key(path.expanduser(), os.environ.get("SWARMP2P_PASSWORD"))


async def read_max_gas_price(rpc):
    fees = await FeeOracle(rpc, bytes(20)).fees()
    return fees.cap if fees.price is None else fees.price


async def limit_top_ups(url, gas, monkeypatch):
    """Make `fund` transfer the price of `gas` instead of the 10 units of currency that suit a test chain."""
    async with RpcClient([url]) as rpc:
        monkeypatch.setattr(faucet, "TOP_UP_TARGET_BALANCE_WEI", gas * await read_max_gas_price(rpc))


async def test_the_chain_supports_what_a_swarm_needs(url, payer, monkeypatch):
    await limit_top_ups(url, CHECK_GAS, monkeypatch)
    async with RpcClient([url]) as rpc:
        chain_id = await rpc.number("eth_chainId")
    with trio.fail_after(TIMEOUT):
        await check_chain(url, chain_id, purse=payer)


@pytest.fixture
def funded_homes(url, payer, tmp_path, monkeypatch):
    """A directory with the members' funded keys. The funds that remain afterward go back to the payer."""
    keys = [Key.generate() for _ in MEMBERS]
    for name, key in zip(MEMBERS, keys, strict=True):
        save_key(key, tmp_path / name / KEY_FILE)

    async def fund():
        await limit_top_ups(url, MEMBER_GAS, monkeypatch)
        async with RpcClient([url]) as rpc:
            for key in keys:
                await faucet.fund(rpc, key.address, payer)

    async def refund():
        async with RpcClient([url]) as rpc:
            for key in keys:
                fee = 2 * faucet.ETHER_TRANSFER_GAS * await read_max_gas_price(rpc)
                if (rest := await rpc.number("eth_getBalance", to_hex(key.address), "latest") - fee) > 0:
                    await faucet.transfer_native_currency(rpc, key, payer.address, rest)

    try:
        trio.run(fund)
        yield tmp_path
    finally:
        if payer is not None:
            trio.run(refund)


def test_two_members_train_on_the_chain(url, funded_homes, monkeypatch):
    monkeypatch.setenv(RPC_ENV_VAR, url)  # swarm.toml leaves out a URL that contains a secret.
    models = {}

    async def run_learner(swarm, name):
        async with SwarmPeer.open(swarm.manifest, learner=MeanLearner(), weight=10, **swarm.options(name)) as peer:
            models[name] = [round_.merged async for round_ in peer.rounds()]

    async def train(swarm):
        with trio.fail_after(TIMEOUT):
            async with trio.open_nursery() as nursery:
                for name in MEMBERS:
                    nursery.start_soon(partial(run_learner, swarm, name))

    timeouts = dict.fromkeys(("collect_timeout", "grace", "merge_timeout"), TIMEOUT)
    with local_swarm(genesis(), MEMBERS, rounds=ROUNDS, folder=funded_homes, rpc=url, **timeouts) as swarm:
        trio.run(train, swarm)
    assert models["alice"] == models["bob"]
    assert len(set(models["alice"])) == ROUNDS
