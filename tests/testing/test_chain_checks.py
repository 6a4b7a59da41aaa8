"""The checks of a chain and of a reward policy end with a swarm on that chain, and return a funding account's money."""

import json
from contextlib import contextmanager
from dataclasses import replace

import pytest

from interop.support.node_proxy import forward, proxy
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import deploy_policy
from swarmp2p.money.reward_policy import EqualShares
from swarmp2p.testing import chain_swarm, reward_checks
from swarmp2p.testing.chain_checks import check_chain
from swarmp2p.testing.reward_checks import check_policy_contract

pytestmark = pytest.mark.integration

CHAIN_ID = 31415


@contextmanager
def refusing(url, is_refused):
    """Yield the URL of a node that answers some requests with an error."""

    def answer(path, authorization, body):
        request = json.loads(body)
        if isinstance(request, dict) and is_refused(request):
            error = {"code": -32601, "message": "not on this node"}
            return 200, {}, json.dumps({"jsonrpc": "2.0", "id": request["id"], "error": error}).encode()
        return 200, {}, forward(url, body)

    with proxy(answer) as port:
        yield f"http://127.0.0.1:{port}"


def is_faucet(request):
    return request["method"] == "swarm_faucet"


async def deploy(url, compiled):
    key = Key.generate()
    async with RpcClient([url]) as rpc:
        await fund(rpc, key.address)
        return await deploy_policy(rpc, key.secret, compiled)


@pytest.fixture
def few_cases(monkeypatch):
    cases = [next(reward_checks.reward_test_cases())]
    monkeypatch.setattr(reward_checks, "reward_test_cases", lambda: cases)


async def test_a_chain_that_takes_no_large_contract_is_refused_and_the_purse_is_repaid(chain_url):
    def is_large(request):
        return request["method"] == "eth_sendRawTransaction" and len(request["params"][0]) > 10_000

    purse = Key.generate()
    async with RpcClient([chain_url]) as rpc:
        await fund(rpc, purse.address)
        before = await rpc.number("eth_getBalance", to_hex(purse.address), "latest")
        with (
            refusing(chain_url, lambda request: is_faucet(request) or is_large(request)) as url,
            pytest.raises(AssertionError, match=r"No swarm can be founded.*not on this node"),
        ):
            await check_chain(url, CHAIN_ID, purse=purse)
        spent = before - await rpc.number("eth_getBalance", to_hex(purse.address), "latest")
        assert 0 < spent < 1_000_000 * await chain_swarm._read_max_gas_price(rpc)


@pytest.mark.usefixtures("few_cases")
async def test_a_policy_that_answers_only_direct_calls_is_refused(chain_url):
    equal = load_compiled_contract("EqualShares")
    real = await deploy(chain_url, equal)
    runtime = bytes.fromhex(
        "3332146009573d80fd5b"  # Revert if the caller is a contract, such as a treasury.
        f"363d80373d80363d73{real.hex()}5afa503d6000803e3d6000f3"  # Otherwise, return the real policy's answer.
    )
    creation = bytes.fromhex(f"60{len(runtime):02x}80600b6000396000f3") + runtime
    address = await deploy(chain_url, replace(equal, bytecode=creation))
    async with RpcClient([chain_url]) as rpc:
        await check_policy_contract(rpc, address, EqualShares(), read_only=True)
        with pytest.raises(AssertionError, match="rounds of a real swarm cannot be"):
            await check_policy_contract(rpc, address, EqualShares())


@pytest.mark.usefixtures("few_cases")
async def test_a_policy_is_only_compared_where_nobody_pays_for_gas(chain_url):
    address = await deploy(chain_url, load_compiled_contract("EqualShares"))
    with refusing(chain_url, is_faucet) as url:
        async with RpcClient([url]) as rpc:
            with pytest.warns(UserWarning, match="`purse`"):
                await check_policy_contract(rpc, address, EqualShares())
