"""The rounds that `swarmp2p check` says a balance covers agree with what rounds cost on anvil."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from interop.support.swarm_on_anvil import needs_anvil, open_anvil_swarm
from swarmp2p.common.home import key_of
from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.types import Phase
from swarmp2p.project.diagnostics.gas_balance import check_gas_balance
from tests.peer.on_chain import NAMES

pytestmark = needs_anvil
ROUNDS = 4


async def test_the_estimate_follows_from_the_members_own_transactions(tmp_path: Path) -> None:
    async with open_anvil_swarm(tmp_path, rounds=ROUNDS, block_time=None) as swarm:
        async with swarm.running():
            pass
        await swarm.check_ended(ROUNDS)
        for name in NAMES:
            address = to_hex(key_of(swarm.founded.home(name)).address)
            assert 0 < await swarm.rpc.number("eth_getBalance", address, "latest") < TOP_UP_TARGET_BALANCE_WEI

        rpc, account = swarm.rpc, key_of(swarm.founded.home(NAMES[0])).address
        first, last = [(await swarm.contract.result(round_)).block_number for round_ in (1, ROUNDS)]
        gas = 0
        for block in range(first + 1, last + 1):
            receipts = await rpc.call("eth_getBlockReceipts", hex(block))
            gas += sum(int(receipt["gasUsed"], 16) for receipt in receipts if receipt["from"] == to_hex(account))
        cost = gas // (ROUNDS - 1) * await rpc.number("eth_gasPrice")
        manifest = load_manifest(swarm.founded.manifest)
        view = replace(await swarm.contract.state(), phase=Phase.COLLECTING, max_rounds=ROUNDS + 500)

        await rpc.call("anvil_setBalance", to_hex(account), hex(300 * cost))
        estimate, warning = await check_gas_balance(manifest, swarm.contract, view, account)
        (rounds,) = re.findall(r"about (\d+) rounds", estimate.said)
        assert int(rounds) == pytest.approx(300, rel=0.2)
        assert "500 rounds" in warning.said

        await rpc.call("anvil_setBalance", to_hex(account), hex(1_000 * cost))
        (estimate,) = await check_gas_balance(manifest, swarm.contract, view, account)
        assert not estimate.mends

        await rpc.call("anvil_setBalance", to_hex(account), "0x1")
        (estimate,) = await check_gas_balance(manifest, swarm.contract, view, account)
        assert estimate.mends
        assert await rpc.number("eth_getBalance", to_hex(account), "latest") == 1
