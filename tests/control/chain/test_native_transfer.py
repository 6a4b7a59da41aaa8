"""Transfers of ether from a funding account."""

from pathlib import Path

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI, fund, transfer_native_currency
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import TransactionFailed
from tests.control.chain.swarm_on_chain import chain


@pytest.mark.integration
async def test_native_transfer_works_on_the_embedded_chain(tmp_path: Path) -> None:
    payer, payee = Key.from_seed("payer"), Key.from_seed("payee")
    async with chain(tmp_path) as endpoint, RpcClient([endpoint.url], chain_id=endpoint.chain_id) as rpc:
        with pytest.raises(TransactionFailed, match=r"The transfer from 0x\w+ to 0x\w+ failed"):
            await transfer_native_currency(rpc, payer, payee.address, 5)
        await fund(rpc, payer.address)
        for _ in range(2):
            await transfer_native_currency(rpc, payer, payee.address, 5)
        assert int(await rpc.call("eth_getBalance", "0x" + payee.address.hex(), "latest"), 16) == 10
        assert await fund(rpc, payee.address, payer), "a chain's own faucet goes before the purse"
        assert (
            int(await rpc.call("eth_getBalance", "0x" + payee.address.hex(), "latest"), 16) >= TOP_UP_TARGET_BALANCE_WEI
        )
