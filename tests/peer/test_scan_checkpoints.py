"""A running peer keeps its checkpoints recent, so that its next start reads little history."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import trio

from swarmp2p.control.chain import log_scan
from swarmp2p.control.chain.history import read_logs
from swarmp2p.peer.chain import chain_watcher
from swarmp2p.peer.chain.chain_watcher import verified_member_owners
from swarmp2p.peer.state.chain_facts import ChainFacts
from tests.control.chain.swarm_on_chain import chain, one_round, swarm
from tests.peer.on_chain import NAMES, peers_on

pytestmark = pytest.mark.integration
ROUNDS = 4


@pytest.fixture(autouse=True)
def short_history(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_scan, "RESCANNED_BLOCKS", 1)
    monkeypatch.setattr(chain_watcher, "CHECKPOINT_INTERVAL_ROUNDS", 1)


def checkpoint_blocks(home: Path) -> list[int]:
    return [json.loads(path.read_text())["checkpoint"]["block"] for path in home.glob("scans/*.json")]


async def test_a_restart_counts_all_updates_without_reading_the_first_round(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    counts, first_blocks = list[int](), list[int]()

    async def read_and_note(*arguments: Any) -> Any:
        first_blocks.append(arguments[3])
        return await read_logs(*arguments)

    async with chain(tmp_path / "chain") as endpoint, peers_on(endpoint.url, tmp_path, rounds=ROUNDS) as peers:
        name, learner = NAMES[0], peers.learners[NAMES[0]]
        vars(learner)["belongs_to"] = lambda swarm, member, updates: counts.append(updates)
        learner.hold_at = ROUNDS
        async with peers.running():
            await peers.until(lambda view: view.round == ROUNDS)
            first_merge = (await peers.contract.result(1)).block_number
            while sum(block >= first_merge for block in checkpoint_blocks(peers.founded.home(name))) < 2:
                await trio.sleep(0.02)
            learner.go_on.set()
        monkeypatch.setattr(log_scan, "read_logs", read_and_note)
        await peers.run(name)
    assert counts == [0, ROUNDS]
    assert min(first_blocks) > first_merge


async def test_enrollments_that_a_node_once_omitted_are_read_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def omit_all(*_: object) -> list[Any]:
        return []

    async with swarm(tmp_path / "chain") as made:
        await one_round(made)
        contract, members = made.contract(0), {key.address for key in made.keys}
        contract.scanner.folder = tmp_path / "scans"
        with monkeypatch.context() as patched:
            patched.setattr(log_scan, "read_logs", omit_all)
            await contract.enrolments()
        assert await contract.enrolments() == ()
        context: Any = SimpleNamespace(
            contract=contract, manifest=made, config=made.config, domain=made.domain, chain=ChainFacts()
        )
        assert (await verified_member_owners(context, members)).keys() == members
