"""Access to a swarm's contracts through web3.py from a user's program."""

import json
import socket
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import trio
from click.testing import CliRunner
from web3.exceptions import ContractCustomError

from swarmp2p.adapters.web3_contracts import SwarmContracts, open_contracts
from swarmp2p.cli import inspection
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import AgreementMissing, ChainUnreachable, ConfigError, WrongChain
from swarmp2p.core.types import VoteKind
from swarmp2p.money.settlement import pending_settlements
from tests.control.chain.paid_swarm import PaidSwarm, paid_swarm
from tests.reader.blocks import ROOT, blocks_of


def manifest_file(swarm: PaidSwarm, folder: Path, **changes: Any) -> Path:
    path = folder / "swarm.toml"
    path.write_text(render(replace(swarm.manifest, **changes)), encoding="utf-8")
    return path


def example() -> str:
    """The program in the manual."""
    return next(
        block.body
        for block in blocks_of(ROOT / "docs/guides/operations/run-a-node.md")
        if "open_contracts" in block.body
    )


async def test_the_example_runs_as_written(tmp_path: Path) -> None:
    """The example lists three members, claims alice's reward and prints merges, including one during its run."""
    async with paid_swarm(tmp_path, 3) as swarm:
        await swarm.treasury(0).fund(2000)
        for member in range(3):
            await swarm.enrol(member)
        await swarm.play([0, 1, 2], [0, 1])
        manifest_file(swarm, tmp_path)
        (tmp_path / "alice").symlink_to(tmp_path / "1")
        alice = swarm.keys[1].address
        (tmp_path / "example.py").write_text(example())
        records = await read_swarm_contract_events(swarm.rpc, swarm.manifest.contract, await swarm.rpc.block_number())
        await swarm.treasury(0).settle(pending_settlements(records, 0))
        async with trio.open_nursery() as nursery:
            run = partial(
                trio.run_process, [sys.executable, "example.py"], cwd=tmp_path, capture_stdout=True, check=True
            )
            done: list[subprocess.CompletedProcess[bytes]] = []

            async def keep() -> None:
                done.append(await run())

            nursery.start_soon(keep)
            while not await swarm.balance(alice):
                await swarm.rpc.wait_for_block(await swarm.rpc.block_number(), 10)
            await swarm.play([0, 1, 2], [0, 1])
            await swarm.vote(VoteKind.STOP, [0, 1])
        said = done[0].stdout.decode().splitlines()
        assert [line.split("has index")[1] for line in said[:3]] == [
            f" {index} and submitted last in round 1" for index in range(3)
        ]
        merged = [(await swarm.contract(0).result(number)).merged.hex() for number in (1, 2)]
        assert said[3:] == [f"round {number} merged {digest}" for number, digest in enumerate(merged, 1)]


async def test_treasury_and_token_are_callable_and_reverts_are_decoded(tmp_path: Path) -> None:
    def use(contracts: SwarmContracts) -> None:
        assert contracts.treasury is not None
        assert contracts.token is not None
        assert contracts.treasury.functions.swarm().call() == contracts.swarm.address
        assert contracts.token.functions.symbol().call() == "SWM"
        assert contracts.web3.eth.get_block("latest")["extraData"] is not None
        with pytest.raises(ContractCustomError, match=r"NothingOwed\(0x"):
            contracts.treasury.functions.claim([]).transact()

    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        path = manifest_file(swarm, tmp_path)
        use_it = partial(open_contracts, path, key=swarm.keys[0])
        await trio.to_thread.run_sync(lambda: use(use_it()))


async def test_abi_command_prints_addresses_and_abis_as_json(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        path = str(manifest_file(swarm, tmp_path))
        described = json.loads(CliRunner().invoke(inspection.abi_command, [path]).output)
        contracts = await trio.to_thread.run_sync(open_contracts, path)
        assert described.pop("chain_id") == swarm.manifest.chain_id
        assert described.keys() == {"swarm", "treasury", "token"}
        for name, each in described.items():
            made = getattr(contracts, name)
            assert (each["address"], each["abi"]) == (made.address, made.abi)


async def test_open_contracts_rejects_unreachable_chains_and_mismatched_manifests(tmp_path: Path) -> None:
    async def refused(kind: type[Exception], match: str, manifest: Manifest) -> None:
        path = tmp_path / "other.toml"
        path.write_text(render(manifest), encoding="utf-8")
        with pytest.raises(kind, match=match):
            await trio.to_thread.run_sync(open_contracts, path)

    async with paid_swarm(tmp_path, 1, f=0, min_updates=1) as swarm:
        good = swarm.manifest
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            nobody = f"http://127.0.0.1:{closed.getsockname()[1]}"
            await refused(ChainUnreachable, "Cannot reach any blockchain node", replace(good, rpc=(nobody,)))
            path = manifest_file(swarm, tmp_path, rpc=(nobody, *good.rpc))
            await trio.to_thread.run_sync(lambda: open_contracts(path).web3.eth.block_number)
        await refused(WrongChain, "serves chain ID 31415", replace(good, chain_id=1))
        await refused(WrongChain, "No contract exists at", replace(good, contract=b"\x01" * 20))
        treasury = good.with_treasury(good.contract, good.transaction, swarm.rewards.policy_transaction)
        await refused(WrongChain, "configuration does not match the swarm manifest", treasury)
        await refused(AgreementMissing, "sign", replace(good, grace=31))
        draft = tmp_path / "draft.toml"
        draft.write_text("")
        with pytest.raises(ConfigError, match="draft"):
            await trio.to_thread.run_sync(open_contracts, draft)


def test_the_package_does_not_import_web3() -> None:
    subprocess.run(
        [sys.executable, "-c", "import sys, swarmp2p.peer, swarmp2p.cli; assert 'web3' not in sys.modules"], check=True
    )
