"""The custom layers example on anvil, with the chain, reward policy, store and network all replaced."""

from pathlib import Path

import pytest

from examples.own_layers.layers import open_chain
from examples.own_layers.policy import SquareRootShares, compiled
from examples.own_layers.swarm import REWARD_PER_ROUND, Options, Outcome, run
from interop.support.swarm_on_anvil import needs_anvil
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.treasury import deploy_policy
from swarmp2p.control.devchain.anvil import ANVIL_CHAIN_ID
from swarmp2p.core.errors import ConfigError
from swarmp2p.testing.chain_checks import check_chain
from swarmp2p.testing.reward_checks import check_policy_contract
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
            with pytest.raises(ConfigError, match="not a valid reward policy"):
                await deploy_policy(rpc, key.secret, load_compiled_contract("SwarmToken"))


def check_outcome(outcome: Outcome, options: Options) -> None:
    """Assert that all peers have the same head, and that payments match the Python model of the reward policy."""
    assert len(outcome.heads) == options.peers + 1
    assert len(set(outcome.heads.values())) == 1, outcome.heads
    foretold = [each.pay for each in outcome.predicted.rounds]
    assert not any(each.settled for each in outcome.predicted.rounds)
    assert [each.pay for each in outcome.statement.rounds] == foretold
    assert all(each.settled for each in outcome.statement.rounds)
    assert len(foretold) == options.rounds
    for each in outcome.earnings:
        assert each.paid == each.predicted > 0
    assert sum(each.paid for each in outcome.earnings) == sum(pay.paid for pay in foretold)


@pytest.mark.parametrize("network", ["libp2p", *long_cases(["memory"])])
async def test_swarm_trains_with_every_layer_replaced(tmp_path: Path, network: str) -> None:
    options = Options("anvil", "own", "own", network)
    outcome = await run(options, tmp_path)
    check_outcome(outcome, options)
    assert outcome.manifest.chain_id == ANVIL_CHAIN_ID
    shares = [options.rounds * (part * REWARD_PER_ROUND // 21) for part in (2, 3, 6, 10)]
    assert [each.paid for each in outcome.earnings] == shares
    assert (tmp_path / "observatory 1" / "own-content" / "content.sqlite").exists()
    assert not (tmp_path / "observatory 1" / "content").exists(), "the embedded store was not there"
