"""All released contract versions stay packaged and supported, because swarms keep theirs."""

from collections.abc import Awaitable, Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import httpx
import pytest

import swarmp2p.control.chain
from swarmp2p.common.identity import Key, keccak256
from swarmp2p.control.chain.abi_codec import contract_addresses_and_abis, load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract, deploy_swarm_contract
from swarmp2p.control.chain.faucet import fund
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.chain.treasury import TreasuryContractClient, deploy_token, deploy_treasury
from swarmp2p.control.terms.manifest import Manifest, Rewards
from swarmp2p.core.config import LATEST_CONTRACT_VERSION
from swarmp2p.core.eip712 import signing_digest
from swarmp2p.core.errors import TransactionFailed, WrongChain
from swarmp2p.core.messages import NodeKey
from swarmp2p.core.treasury_types import Totals, TreasuryAccountBalances, TreasuryParameters
from swarmp2p.core.types import NO_ADDRESS, Status, ValidationReportFlag
from swarmp2p.testing.local_swarm import local_draft
from tests.control.chain.swarm_on_chain import Swarm, swarm

ABI = Path(swarmp2p.control.chain.__file__).parent / "abi"
VERSION = keccak256(b"version()")[:4]


class Counting(httpx.AsyncBaseTransport):
    """A real transport that counts requests by method."""

    def __init__(self) -> None:
        self._real = httpx.AsyncHTTPTransport()
        self.counts: dict[str, int] = {}

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        method = (await request.aread()).partition(b'"method":"')[2].partition(b'"')[0].decode()
        self.counts[method] = self.counts.get(method, 0) + 1
        return await self._real.handle_async_request(request)

    async def aclose(self) -> None:
        await self._real.aclose()


def test_exactly_the_supported_contract_versions_are_packaged() -> None:
    folders = {int(folder.name): folder for folder in ABI.iterdir()}
    assert sorted(folders) == list(range(1, LATEST_CONTRACT_VERSION + 1))


def test_every_contract_version_loads_and_the_latest_is_the_default() -> None:
    assert load_compiled_contract("Swarm", 1).bytecode != load_compiled_contract("Swarm", 2).bytecode
    assert load_compiled_contract() == load_compiled_contract("Swarm", LATEST_CONTRACT_VERSION)
    for version in range(1, LATEST_CONTRACT_VERSION + 1):
        for name in ("Swarm", "SwarmTreasury"):
            compiled = load_compiled_contract(name, version)
            assert (VERSION in {function.selector for function in compiled.functions.values()}) == (version > 1)
            assert (b"\x63" + VERSION in compiled.bytecode) == (version > 1)


@pytest.mark.parametrize("name", ["Swarm", "SwarmTreasury"])
def test_the_last_version_has_all_events_and_errors(name: str) -> None:
    """One ABI can then decode the events and errors of every version."""
    last = load_compiled_contract(name, LATEST_CONTRACT_VERSION)
    for version in range(1, LATEST_CONTRACT_VERSION):
        earlier = load_compiled_contract(name, version)
        assert earlier.errors.items() <= last.errors.items()
        for event, found in earlier.events.items():
            names = [(entry["name"], entry["type"], entry["indexed"]) for entry in found.inputs]
            assert names == [(e["name"], e["type"], e["indexed"]) for e in last.events[event].inputs]


@pytest.mark.parametrize("version", [1, 2, 3])
def test_exported_abis_match_the_swarms_contract_version(version: int, monkeypatch: pytest.MonkeyPatch) -> None:
    draft = local_draft(
        (b"\x01" * 20,), 1, 1, ("http://a",), rewards=Rewards(b"\x02" * 20, "equal", 1, treasury=b"\x03" * 20)
    )
    manifest = draft.with_genesis(b"\x04" * 32, 100, b"\x05" * 32).with_contract(1, b"\x06" * 20)
    config = replace(manifest.config(), contracts=version)
    monkeypatch.setattr(Manifest, "config", lambda _: config)
    found = contract_addresses_and_abis(manifest)
    assert found["swarm"] == {
        "address": "0x" + "06" * 20,
        "abi": list(load_compiled_contract("Swarm", version).entries),
    }
    assert found["treasury"]["abi"] == list(load_compiled_contract("SwarmTreasury", version).entries)
    assert found["token"]["address"] == "0x" + "02" * 20


async def deploy_version_stub(made: Swarm, version: int) -> bytes:
    """Deploy a contract that returns `version` for every call."""
    runtime = b"\x63" + VERSION + b"\x50\x7f" + version.to_bytes(32, "big") + bytes.fromhex("60005260206000f3")
    code = (
        bytes([0x60, len(runtime)]) + bytes.fromhex("600c60003960") + bytes([len(runtime)]) + b"\x60\x00\xf3" + runtime
    )
    receipt = await TransactionSender(made.rpc, made.keys[0].secret, load_compiled_contract()).send(
        f"deploy:{version}", None, code
    )
    assert receipt.contract is not None
    return receipt.contract


@pytest.mark.integration
async def test_a_newer_version_asks_for_a_newer_release(tmp_path: Path) -> None:
    async with swarm(tmp_path) as made:
        secret = made.keys[0].secret
        there = await deploy_version_stub(made, LATEST_CONTRACT_VERSION + 1)
        contract, treasury = SwarmContract(made.rpc, there, secret), TreasuryContractClient(made.rpc, there, secret)
        calls: list[Callable[[], Awaitable[Any]]] = [
            contract.check, contract.state, contract.ready, treasury.terms, treasury.refund,
            lambda: contract.check_creation(made.config, b"\x01" * 32),
        ]  # fmt: skip
        for call in calls:
            with pytest.raises(WrongChain, match=f"is version {LATEST_CONTRACT_VERSION + 1}") as caught:
                await call()
            assert caught.value.hint == "Install a newer release of swarmp2p."
        for version in (0, 2**256 - 1):
            with pytest.raises(WrongChain):
                await SwarmContract(made.rpc, await deploy_version_stub(made, version), secret).state()


@pytest.mark.integration
@pytest.mark.parametrize(("version", "calls"), [(1, 2), (2, 3), (3, 3)])
async def test_contract_version_is_fetched_once(tmp_path: Path, version: int, calls: int) -> None:
    async with swarm(tmp_path, contracts=version) as made:
        transport = Counting()
        async with RpcClient(made.rpc.urls, transport=transport) as rpc:
            contract = SwarmContract(rpc, made.address, made.keys[0].secret)
            assert await contract.config() == made.config
            assert await contract.version() == version
            assert (await contract.state()).round == 1
        assert transport.counts == {"eth_getCode": 1, "eth_call": calls, "eth_blockNumber": 1}


@pytest.mark.integration
async def test_each_version_is_compared_with_its_own_code(tmp_path: Path) -> None:
    async with swarm(tmp_path) as made:
        secret = made.keys[0].secret
        for version in (1, 2, 3):
            config = replace(made.config, contracts=version)
            deployed = await deploy_swarm_contract(made.rpc, secret, config)
            contract = SwarmContract(made.rpc, deployed.address, secret)
            # A program may hold a configuration that says nothing of versions.
            for same in (config, made.config):
                await contract.check_creation(same, deployed.transaction)
            with pytest.raises(WrongChain, match="its code or constructor arguments differ"):
                await contract.check_creation(replace(config, grace=61), deployed.transaction)


@pytest.mark.integration
async def test_identical_configurations_get_distinct_salts(tmp_path: Path) -> None:
    """This must hold even within one second on a chain without block hashes."""
    async with swarm(tmp_path) as made:
        secret = made.keys[0].secret
        creations: set[str] = set()
        for _ in range(2):
            deployed = await deploy_swarm_contract(made.rpc, secret, made.config)
            sent = await made.rpc.call("eth_getTransactionByHash", "0x" + deployed.transaction.hex())
            creations.add(sent.get("input", sent.get("data")))
            await SwarmContract(made.rpc, deployed.address, secret).check_creation(made.config, deployed.transaction)
        first, second = (bytes.fromhex(each[2:]) for each in creations)
        at = len(load_compiled_contract().bytecode) + 32
        assert first[:at] + first[at + 32 :] == second[:at] + second[at + 32 :]


@pytest.mark.integration
async def test_owner_registers_a_node_key(tmp_path: Path) -> None:
    async with swarm(tmp_path, contracts=2) as made:
        owner, node = made.keys[1], Key.from_seed("node")
        await fund(made.rpc, node.address)
        consent = node.sign(signing_digest(NodeKey(owner.address), made.domain, keccak256))
        with pytest.raises(TransactionFailed, match="NoConsent"):
            await made.contract(1).name_key(node.address, owner.sign(keccak256(b"")))
        await made.contract(1).name_key(node.address, consent)
        await made.enrol(1, made.contract(1))
        at_work = SwarmContract(made.rpc, made.address, node.secret)
        await at_work.submit_update(1, b"\x07" * 32, 5, 0, ValidationReportFlag(0))
        (member,) = (await at_work.state()).members
        assert (member.address, member.owner, member.status) == (node.address, owner.address, Status.ACTIVE)
        assert (member.digest, member.last_round) == (b"\x07" * 32, 1)
        assert [await at_work.member(each.address) for each in (owner, node)] == [member, member]
        assert await at_work.owner_of(node.address) == owner.address
        assert (await at_work.state()).owned_by(owner.address) == member


@pytest.mark.integration
async def test_version_1_does_not_support_node_keys(tmp_path: Path) -> None:
    async with swarm(tmp_path, contracts=1) as made:
        await made.enrol(0, made.contract(0))
        (member,) = (await made.contract(0).state()).members
        assert member.owner == member.address == made.keys[0].address
        with pytest.raises(WrongChain, match=r"is version 1, which does not support nameKey\(\)"):
            await made.contract(0).name_key(b"\x01" * 20, bytes(65))


@pytest.mark.integration
@pytest.mark.parametrize("version", [1, 2, 3])
async def test_treasury_accepts_funds_and_stakes_in_every_version(tmp_path: Path, version: int) -> None:
    async with swarm(tmp_path) as made:
        rpc, secret, me = made.rpc, made.keys[0].secret, made.keys[0].address
        token = await deploy_token(rpc, secret, "Swarm Money", "SWM", 1000, me)
        terms = TreasuryParameters(token, NO_ADDRESS, 100, 1000, 60, 50 if version > 1 else 0)
        deployed = await deploy_treasury(rpc, secret, terms, "equal", version=version)
        treasury = TreasuryContractClient(rpc, deployed.treasury.address, secret)
        config = replace(made.config, contracts=version, treasury=treasury.address)
        address = (await deploy_swarm_contract(rpc, secret, config)).address
        await treasury.bind(address)
        assert deployed.policy is not None
        terms = replace(terms, policy=deployed.policy.address)
        assert await treasury.terms() == terms
        await treasury.verify_deployment(
            address, terms, "equal", deployed.treasury.transaction, deployed.policy.transaction
        )
        await treasury.fund(300)
        await treasury.stake(20)
        assert await treasury.totals() == Totals(pool=300, owed=0, staked=20, settled_round=0)
        held = TreasuryAccountBalances(owed=0, stake=20, refundable=300, unstake_at=0, forfeit=False)
        assert await treasury.account_of(me) == held
        assert await treasury.accounts_of([me]) == {me: held}
