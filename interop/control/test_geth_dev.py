"""Chain conformance and the swarm lifecycle on a current geth, with the rules of the latest fork."""

from pathlib import Path

import pytest

from interop.support.cli_lifecycle import Commands, live
from interop.support.geth_dev import CHAIN_ID, geth_dev, needs_geth_dev
from swarmp2p.control.chain.fees import MAX_TRANSACTION_GAS
from swarmp2p.control.chain.json_rpc import to_hex
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.testing.chain_checks import check_chain

pytestmark = [
    pytest.mark.long,
    needs_geth_dev,  # py-libp2p leaves sockets and streams of an ended host to the garbage collector
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
MAX_INITCODE_SIZE = 2 * 24_576
"""The limit of EIP-3860, in bytes."""


async def test_geth_dev_passes_the_conformance_check(tmp_path: Path) -> None:
    async with geth_dev(tmp_path, period=1) as url:
        await check_chain(url, CHAIN_ID)


async def test_cli_lifecycle_works_and_audit_passes_after_a_node_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The audit starts immediately, while the restarted node may still be indexing transactions."""
    run = Commands(tmp_path)
    async with geth_dev(tmp_path, period=1) as url:
        monkeypatch.setenv("SWARMP2P_RPC", url)
        manifest = await live(run)
    async with geth_dev(tmp_path, period=1) as url:
        monkeypatch.setenv("SWARMP2P_RPC", url)
        assert "Audit passed" in await run("audit", str(manifest))
        await _deployments_fit(url, manifest)


async def _deployments_fit(url: str, manifest: Path) -> None:
    """Check that the deployments, including their gas margin, are within the limits for one transaction."""
    agreed = load_manifest(manifest)
    assert agreed.rewards is not None
    hashes = {"Swarm": agreed.transaction, "SwarmTreasury": agreed.rewards.treasury_transaction}
    async with RpcClient([url]) as rpc:
        for name, hash_ in hashes.items():
            sent = await rpc.call("eth_getTransactionByHash", to_hex(hash_))
            used = int((await rpc.call("eth_getTransactionReceipt", to_hex(hash_)))["gasUsed"], 16)
            size, limit = len(sent["input"]) // 2 - 1, int(sent["gas"], 16)
            print(f"{name}: {size} bytes, {used} gas, limit {limit}")
            assert size < MAX_INITCODE_SIZE
            assert used < limit < MAX_TRANSACTION_GAS
