"""The sites' chain passes the conformance check, and carries a swarm with stakes and rewards."""

import json

import pytest

from interop.support import cli_lifecycle
from swarmp2p.control.devchain import run_validators
from swarmp2p.testing.chain_checks import check_chain

pytestmark = pytest.mark.needs("validator")


async def test_chain_conforms_and_pays_rewards_to_members_with_stakes(tmp_path, nursery, monkeypatch):
    network, run = await nursery.start(run_validators, tmp_path / "chain"), cli_lifecycle.Commands(tmp_path)
    await check_chain(network.urls[1], network.chain_id)
    monkeypatch.setenv("SWARMP2P_RPC", network.urls[2])
    manifest = str(await cli_lifecycle.live(run, stake=500))
    paid = json.loads(await run("rewards", manifest, "--json"))
    assert (int(paid["staked"]), len(paid["rounds"])) == (1000, 3)
    assert int(json.loads(await run("balance", manifest, "--json", home="bob"))["balance"]) > 0
