"""The custom layers example on anvil, with the chain, reward policy, store and network all replaced."""

from pathlib import Path

import pytest
import trio

from examples.own_layers.layers import open_chain
from examples.own_layers.policy import SquareRootShares, compiled
from examples.own_layers.swarm import Options, run
from interop.support.swarm_on_anvil import needs_anvil
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import deploy_policy
from swarmp2p.control.devchain.anvil import ANVIL_CHAIN_ID
from swarmp2p.testing.chain_checks import check_chain
from swarmp2p.testing.reward_checks import check_policy_contract
from tests.examples.own_layers_support import check_outcome
from tests.long_runs import long_cases

pytestmark = [
    needs_anvil,  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]


async def test_the_chain_and_the_policy_on_it_pass_the_public_checks(tmp_path: Path) -> None:
    key = Key.generate()
    async with open_chain("anvil", tmp_path) as url:
        await check_chain(url, ANVIL_CHAIN_ID)
        async with RpcClient([url]) as rpc:
            await fund(rpc, key.address)
            await check_policy_contract(rpc, await deploy_policy(rpc, key.secret, compiled()), SquareRootShares())


@pytest.mark.parametrize("network", ["libp2p", *long_cases(["memory"])])
async def test_swarm_trains_with_every_layer_replaced(tmp_path: Path, network: str) -> None:
    options = Options("anvil", "own", "own", network)
    with trio.fail_after(120):
        outcome = await run(options, tmp_path)
    check_outcome(outcome, options)
    assert outcome.manifest.chain_id == ANVIL_CHAIN_ID
