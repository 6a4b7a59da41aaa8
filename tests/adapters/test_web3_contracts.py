"""Access to a swarm's contracts through web3.py from a user's program."""

import json
import shutil
import socket
import subprocess
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import trio
from click.testing import CliRunner
from web3.exceptions import ContractCustomError

from swarmp2p import BlockingSwarmPeer
from swarmp2p.adapters.numpy import NumpyLearner
from swarmp2p.adapters.web3_contracts import SwarmContracts, open_contracts
from swarmp2p.cli import inspection
from swarmp2p.common.home import SEATS_FILE, key_of
from swarmp2p.common.identity import Key, save_key
from swarmp2p.control.chain.history import read_swarm_contract_events
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.manifest_file import load_manifest, render
from swarmp2p.core.errors import AgreementMissing, ChainUnreachable, ConfigError, WrongChain
from swarmp2p.core.types import VoteKind
from swarmp2p.dataplane.content.unixfs import cid
from swarmp2p.dataplane.network.peer_ids import peer_id_of
from swarmp2p.money.settlement import pending_settlements
from tests.control.chain.paid_swarm import PaidSwarm, homes, paid_swarm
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
        manifest_file(swarm, tmp_path / "1")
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
        merged = [cid((await swarm.contract(0).result(number)).merged, swarm.manifest.size) for number in (1, 2)]
        assert [line.partition(" led by 0x")[0] for line in said[3:]] == [
            f"round {number} merged {model}" for number, model in enumerate(merged, 1)
        ]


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


async def test_leaders_of_past_rounds_are_those_that_the_contract_named_during_the_merge(tmp_path: Path) -> None:
    answers: dict[int, list[str]] = {}

    async def seal(*members: int) -> None:
        await swarm.submit(*members)
        number = (await swarm.contract(0).state()).round
        answers[number] = await trio.to_thread.run_sync(contracts.swarm.functions.leaders(number).call)
        assert await trio.to_thread.run_sync(contracts.leaders, number) == answers[number]

    async with paid_swarm(tmp_path, 5, k_max=4, f=1, min_updates=2) as swarm:
        swarm.keys = await homes(swarm.rpc, tmp_path, 7)
        contracts = await trio.to_thread.run_sync(open_contracts, manifest_file(swarm, tmp_path))
        for member in range(5):
            await swarm.enrol(member)
        await seal(0, 1, 2, 3, 4)
        await swarm.merge([0, 1])

        # In round 2, two members leave after their updates. Four of the five lead, so at least one of those two does.
        for member in (3, 4):
            await swarm.submit(member)
            await swarm.contract(member).leave()
        await seal(0, 1, 2)
        await swarm.merge([0, 1])

        # Newcomers take their indices. Round 3 is then rolled back before it is sealed.
        for member, index in ((5, 3), (6, 4)):
            await swarm.enrol(member)
            assert (await swarm.contract(0).member(swarm.keys[member].address)).index == index
        await swarm.submit(0)
        await swarm.vote(VoteKind.ROLLBACK, [0, 1, 2, 5], arg=1)

        # Round 4 is elected from the restored model, without an expelled member, and is rolled back in mid-merge.
        await swarm.submit(6)
        await swarm.vote(VoteKind.EXPEL, [0, 1, 2, 5], target=6)
        await seal(0, 1, 2, 5)
        await swarm.vote(VoteKind.ROLLBACK, [0, 1, 2, 5], arg=0)

        await seal(0, 1, 2, 5)
        await swarm.merge([0, 1])
        await swarm.vote(VoteKind.STOP, [0, 1, 2, 5])

        assert {number: len(leaders) for number, leaders in answers.items()} == {1: 4, 2: 4, 4: 4, 5: 4}
        for number in range(8):
            assert await trio.to_thread.run_sync(contracts.leaders, number) == answers.get(number, [])
        with pytest.raises(ContractCustomError, match="WrongPhase"):
            await trio.to_thread.run_sync(contracts.swarm.functions.leaders(1).call)
        with pytest.raises(ConfigError, match="`round`"):
            contracts.leaders(-1)


async def test_cid_depends_on_the_kind_of_file_and_refuses_other_values(tmp_path: Path) -> None:
    async with paid_swarm(tmp_path, 1, f=0, min_updates=1, rule="weighted_mean/1;codec=int8") as swarm:
        contracts = await trio.to_thread.run_sync(open_contracts, manifest_file(swarm, tmp_path))
    digest = swarm.manifest.genesis
    assert contracts.cid(digest) == swarm.manifest.genesis_cid
    assert (contracts.cid(digest).codec.name, contracts.cid(digest, is_update=True).codec.name) == ("dag-pb", "raw")
    for invalid in (bytes(32), digest[1:], digest.hex()):
        with pytest.raises(ConfigError, match="`digest`"):
            contracts.cid(invalid)


def test_a_member_reads_the_contract_through_the_founder_with_the_key_of_its_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def options(home: Path) -> dict[str, Any]:
        learner = NumpyLearner({"w": np.zeros(3)}, step=lambda weights: {"w": weights["w"] + 1})
        return {"home": home, "learner": learner, "listen": "127.0.0.1:0"}

    def read_head(path: Path, **keywords: Any) -> Any:
        contracts = open_contracts(path, **keywords)
        assert bool(contracts.web3.eth.default_account) == bool(keywords)
        head = contracts.cid(contracts.swarm.functions.state().call().head)
        contracts.web3.provider.close()
        return head

    monkeypatch.setenv("SWARMP2P_HOME", str(tmp_path / "no home"))
    monkeypatch.chdir(tmp_path)
    home = tmp_path / "south"
    with (
        BlockingSwarmPeer.create(members=3, rounds=2, **options(tmp_path / "north")) as north,
        BlockingSwarmPeer.join(north.ticket("south"), **options(home)),
    ):
        project = tmp_path / "project"
        project.mkdir()
        (project / "me").symlink_to(home)
        shutil.copy(home / "swarm.toml", project)
        for path in (home, home / "swarm.toml", project, project / "swarm.toml"):
            assert read_head(path) == north.head
        assert read_head(home, key=key_of(home)) == north.head

        described = json.loads(CliRunner().invoke(inspection.abi_command, ["--home", str(home)]).output)
        assert described["swarm"]["address"] == open_contracts(home).swarm.address

        # If the member in the manifest is gone, the validators that the home knows answer instead.
        copy = tmp_path / "copy"
        save_key(key_of(home), copy / "key")
        manifest = load_manifest(home / "swarm.toml")
        seats = {"genesis": manifest.founders[0].hex(), "occupied": {"north": north.multiaddrs}}
        (copy / SEATS_FILE).write_text(json.dumps(seats))
        with socket.socket() as closed:
            closed.bind(("127.0.0.1", 0))
            gone = f"/ip4/127.0.0.1/tcp/{closed.getsockname()[1]}/p2p/{peer_id_of(Key.from_seed('gone').public)}"
            (copy / "swarm.toml").write_text(render(replace(manifest, rpc=(gone,))), encoding="utf-8")
            assert read_head(copy) == north.head

        # The default home still applies to a manifest that lies next to a key from outside the swarm.
        save_key(Key.from_seed("stranger"), tmp_path / "other/key")
        shutil.copy(home / "swarm.toml", tmp_path / "other")
        monkeypatch.setenv("SWARMP2P_HOME", str(home))
        assert read_head(tmp_path / "other/swarm.toml") == north.head


def test_a_folder_without_a_swarm_is_named(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=tmp_path.name):
        open_contracts(tmp_path)


def test_the_package_does_not_import_web3() -> None:
    subprocess.run(
        [sys.executable, "-c", "import sys, swarmp2p.peer, swarmp2p.cli; assert 'web3' not in sys.modules"], check=True
    )
