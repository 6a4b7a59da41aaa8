"""Contracts whose code, constructor arguments or initial storage differ from the manifest are rejected."""

from dataclasses import replace
from pathlib import Path

import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.control.chain.abi_codec import load_compiled_contract
from swarmp2p.control.chain.contract import SwarmContract, deploy_swarm_contract
from swarmp2p.control.chain.deployment import contract_creation_code
from swarmp2p.control.chain.enrollment import verify_deployed_swarm_contracts
from swarmp2p.control.chain.transactions import TransactionSender
from swarmp2p.control.chain.treasury import TreasuryContractClient, deploy_policy, deploy_treasury
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.core.errors import ConfigError, TransactionFailed, WrongChain
from swarmp2p.core.treasury_types import TreasuryParameters
from swarmp2p.core.types import NO_ADDRESS
from tests.control.chain.paid_swarm import paid_swarm

pytestmark = pytest.mark.integration


async def test_mismatched_treasury_or_policy_is_rejected(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        rpc, secret, rewards = swarm.rpc, swarm.keys[0].secret, swarm.rewards
        terms, own = await swarm.treasury(0).terms(), "0x" + (await swarm.treasury(0).terms()).policy.hex()
        swarm_address = swarm.manifest.contract
        by, policy_by = rewards.treasury_transaction, rewards.policy_transaction

        async def check(
            address: bytes, terms: TreasuryParameters, policy: str, by: bytes, policy_by: bytes = b""
        ) -> None:
            await TreasuryContractClient(rpc, address, secret).verify_deployment(
                swarm_address, terms, policy, by, policy_by
            )

        async def refused(
            match: str, address: bytes, terms: TreasuryParameters, policy: str, by: bytes, policy_by: bytes = b""
        ) -> None:
            with pytest.raises(WrongChain, match=match):
                await check(address, terms, policy, by, policy_by)

        await check(rewards.treasury, terms, "equal", by, policy_by)
        await check(rewards.treasury, terms, own, by)
        no_treasury, no_policy = "not the treasury contract specified", 'not the reward policy contract "{}"'
        await refused(no_policy.format("weight"), rewards.treasury, terms, "weight", by, policy_by)
        await refused(no_treasury, rewards.treasury, replace(terms, per_round=1), "equal", by, policy_by)
        await refused(no_treasury, swarm_address, terms, "equal", swarm.manifest.transaction, policy_by)
        await refused("No contract exists", swarm.keys[0].address, terms, "equal", by, policy_by)
        await refused("but not at 0x", swarm_address, terms, "equal", by, policy_by)
        await refused(
            "No blockchain node has the transaction", rewards.treasury, terms, "equal", b"\x01" * 32, policy_by
        )
        for without in ((b"", policy_by), (by, b"")):
            with pytest.raises(ConfigError, match="does not list the transaction that deployed"):
                await check(rewards.treasury, terms, "equal", *without)
        unbound = (await deploy_treasury(rpc, secret, terms, own)).treasury
        await refused("belongs to a different swarm", unbound.address, terms, "equal", unbound.transaction, policy_by)
        with pytest.raises(TransactionFailed) as caught:
            await TreasuryContractClient(rpc, unbound.address, secret).bind(swarm_address)
        assert caught.value.error == "CannotBind"
        greedy = replace(terms, policy=terms.token)
        made = (await deploy_treasury(rpc, secret, greedy, "0x" + terms.token.hex())).treasury
        await refused("but not at 0x", made.address, greedy, "equal", made.transaction, policy_by)

        # A contract that only answers like the treasury of this swarm, and a manifest that leads to it.
        compiled = load_compiled_contract("SwarmTreasury")
        values = ("0x" + terms.token.hex(), own, 1000, 0, terms.unstake_delay, terms.notice)
        code = compiled.bytecode[:-1] + bytes([compiled.bytecode[-1] ^ 1])
        data = code + contract_creation_code(compiled, values)[len(code) :]
        alike = await TransactionSender(rpc, secret, compiled).send("deploy", None, data)
        assert alike.contract is not None
        await refused(no_treasury, alike.contract, terms, "equal", alike.hash, policy_by)
        changed = replace(swarm.manifest, rewards=replace(rewards, per_round=10**6))
        with pytest.raises(WrongChain, match="a different swarm manifest"):
            await verify_deployed_swarm_contracts(rpc, changed, swarm.contract(0))


async def test_contract_with_correct_code_but_tampered_storage_is_rejected(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        rpc, secret, rewards, manifest = swarm.rpc, swarm.keys[0].secret, swarm.rewards, swarm.manifest

        async def code_at(address: bytes) -> bytes:
            return bytes.fromhex((await rpc.call("eth_getCode", "0x" + address.hex(), "latest"))[2:])

        async def stored(address: bytes, slot: int) -> int:
            return int(await rpc.call("eth_getStorageAt", "0x" + address.hex(), hex(slot), "latest"), 16)

        async def storage(address: bytes) -> dict[int, int]:
            """The first 48 storage slots, and the long byte strings that they point to."""
            found = {slot: await stored(address, slot) for slot in range(48)}
            for slot, value in list(found.items()):
                if value % 2 and 64 < value < 4096:
                    start = int.from_bytes(keccak256(slot.to_bytes(32, "big")), "big")
                    found |= {at: await stored(address, at) for at in range(start, start + (value // 2 + 31) // 32)}
            return {slot: value for slot, value in found.items() if value}

        async def alike(address: bytes) -> tuple[bytes, bytes]:
            """Deploy a copy with the same code and storage, plus one extra slot."""
            code, place = await code_at(address), 2**100
            filled = {**await storage(address), place: 10**6}
            words = [(value.to_bytes(32, "big"), slot.to_bytes(32, "big")) for slot, value in filled.items()]
            writes = b"".join(b"\x7f" + value + b"\x7f" + slot + b"\x55" for value, slot in words)
            length, start = len(code).to_bytes(2, "big"), (len(writes) + 15).to_bytes(2, "big")
            copies = b"\x61" + length + b"\x61" + start + b"\x60\x00\x39" + b"\x61" + length + b"\x60\x00\xf3"
            data = writes + copies + code
            receipt = await TransactionSender(rpc, secret, load_compiled_contract()).send(
                f"deploy:{address.hex()}", None, data
            )
            assert receipt.contract is not None
            assert await code_at(receipt.contract) == code
            assert await stored(receipt.contract, place) == 10**6
            return receipt.contract, receipt.hash

        async def refused(changed: Manifest, match: str) -> None:
            with pytest.raises(WrongChain, match=match):
                await verify_deployed_swarm_contracts(rpc, changed, SwarmContract(rpc, changed.contract, secret))

        contract, transaction = await alike(manifest.contract)
        assert await SwarmContract(rpc, contract, secret).check(manifest.digest) == manifest.config()
        await refused(
            manifest.with_contract(manifest.chain_id, contract, transaction), "not the swarm contract specified"
        )
        # Pairing a contract with another contract's deployment transaction fails too.
        await refused(manifest.with_contract(manifest.chain_id, contract, manifest.transaction), "but not at 0x")
        for other in (transaction, rewards.treasury_transaction):
            await refused(
                manifest.with_contract(manifest.chain_id, manifest.contract, other),
                "not the swarm contract specified",
            )

        terms = await swarm.treasury(0).terms()
        contract, transaction = await alike(rewards.treasury)
        with pytest.raises(WrongChain, match="not the treasury contract specified"):
            await TreasuryContractClient(rpc, contract, secret).verify_deployment(
                manifest.contract, terms, "equal", transaction, rewards.policy_transaction
            )
        policy, transaction = await alike(terms.policy)
        theirs = replace(terms, policy=policy)
        made = (await deploy_treasury(rpc, secret, theirs, "0x" + policy.hex())).treasury
        with pytest.raises(WrongChain, match='not the reward policy contract "equal"'):
            await TreasuryContractClient(rpc, made.address, secret).verify_deployment(
                manifest.contract, theirs, "equal", made.transaction, transaction
            )


async def test_verification_needs_the_matching_deployment_transaction(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        rpc, manifest, contract = swarm.rpc, swarm.manifest, swarm.contract(0)
        unnamed = replace(manifest, transaction=b"")
        with pytest.raises(ConfigError, match="does not list the transaction that deployed the swarm contract"):
            await verify_deployed_swarm_contracts(rpc, unnamed, contract)
        unnamed = manifest.with_treasury(swarm.rewards.treasury)
        with pytest.raises(ConfigError, match="does not list the transaction that deployed the treasury contract"):
            await verify_deployed_swarm_contracts(rpc, unnamed, contract)
        with pytest.raises(WrongChain, match=r"has been pruned\. Some nodes prune old transactions"):
            await verify_deployed_swarm_contracts(rpc, replace(manifest, transaction=b"\x01" * 32), contract)
        funding = await swarm.treasury(0).fund(5)
        with pytest.raises(WrongChain, match="it is not a contract deployment"):
            await verify_deployed_swarm_contracts(rpc, replace(manifest, transaction=funding.hash), contract)
        other = replace(manifest.config(), grace=31)
        deployed = await deploy_swarm_contract(rpc, swarm.keys[0].secret, other)
        with pytest.raises(WrongChain, match="its code or constructor arguments differ"):
            await SwarmContract(rpc, deployed.address, swarm.keys[0].secret).check_creation(
                manifest.config(), deployed.transaction
            )
        await SwarmContract(rpc, deployed.address, swarm.keys[0].secret).check_creation(other, deployed.transaction)


@pytest.mark.parametrize("is_earlier_release", [False, True])
async def test_the_deployment_says_which_rule_chooses_the_best_model(tmp_path, monkeypatch, is_earlier_release):
    with monkeypatch.context() as founder:
        if is_earlier_release:
            founder.setattr("swarmp2p.control.chain.contract.COMBINED_SCORES_MARK", b"")
        async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
            founder.undo()
            contract = swarm.contract(0)
            await verify_deployed_swarm_contracts(swarm.rpc, swarm.manifest, contract)
    assert contract.has_strict_votes is is_earlier_release


async def test_custom_policy_is_verified_without_its_deployment_transaction(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        rpc, secret, rewards = swarm.rpc, swarm.keys[0].secret, swarm.rewards
        policy = await deploy_policy(rpc, secret, load_compiled_contract("WeightShares"))
        terms = replace(await swarm.treasury(0).terms(), policy=policy)
        made = await deploy_treasury(rpc, secret, terms, "0x" + policy.hex())
        assert made.policy is None
        await TreasuryContractClient(rpc, made.treasury.address, secret).verify_deployment(
            NO_ADDRESS, terms, "0x" + policy.hex(), made.treasury.transaction
        )
        assert rewards.policy_transaction
