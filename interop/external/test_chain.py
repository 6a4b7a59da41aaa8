"""A running blockchain passes the conformance check, which ends with a swarm. The test uses only accounts of its own."""

import os

import pytest
import trio

from swarmp2p.common.identity import load_key
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.testing.chain_checks import check_chain

pytestmark = pytest.mark.external("--chain-rpc")

TIMEOUT = 1100


async def test_the_chain_carries_a_swarm(request):
    url = request.config.getoption("--chain-rpc")
    path = request.config.getoption("--chain-key")
    payer = path and load_key(path.expanduser(), os.environ.get("SWARMP2P_PASSWORD"))
    async with RpcClient([url]) as rpc:
        chain_id = await rpc.number("eth_chainId")
    with trio.fail_after(TIMEOUT):
        await check_chain(url, chain_id, purse=payer)
