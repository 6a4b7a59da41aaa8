"""Runs the manual's pages that take minutes or need the validator. tests/test_docs.py covers the others."""

from pathlib import Path

import pytest

from tests.reader.blocks import ROOT, Block, blocks_of
from tests.reader.following import Reader, reader_in

pytestmark = pytest.mark.manual

SUPPLY, STAKE = 1_000_000, 10_000


def typed(folder: str, command: str, *marks: str) -> Block:
    """Return a command block that is not part of any page."""
    return Block("a test", 0, "bash", frozenset(marks), None, (folder,), f"{command}\n")


def shown(*lines: str) -> Block:
    """Return a block with the expected output of the preceding command."""
    return Block("a test", 0, "text", frozenset(), None, ("",), "\n".join(lines))


def follow(reader: Reader, *pages: str) -> None:
    """Run the pages in order, in the same folders and terminals."""
    for page in pages:
        reader.follow(list(blocks_of(ROOT / "docs" / f"{page}.md")))


@pytest.mark.long
def test_setup_rewards_and_membership_pages_end_with_one_model_and_correct_balances(tmp_path: Path) -> None:
    with reader_in(tmp_path) as reader:
        follow(reader, "tutorials/manual-setup", "guides/operations/rewards", "guides/operations/membership")
        stopped = {name: reader.running[name][-1].last("stopped") for name in "abc"}
        head = reader.ask("a", "status", "swarm.toml")["head"]
        assert all(f"reason max_rounds head {head} " in line for line in stopped.values()), stopped
        assert len({(tmp_path / name / "best.safetensors").read_bytes() for name in "abc"}) == 1
        (expelled,) = reader.running["d"]
        assert expelled.wait() == 1
        assert any("no longer a member" in line for line in expelled.said), expelled.said

        balances = {name: int(reader.ask(name, "balance", "swarm.toml")["balance"]) for name in "abcd"}
        paid = reader.ask("a", "rewards", "swarm.toml")
        earned = {each["address"]: int(each["earned"]) for each in paid["accounts"]}
        for name in "bcd":
            address = (tmp_path / "mail" / f"{name}.address").read_text().strip()
            assert balances[name] == STAKE + earned[address] > STAKE
        assert SUPPLY - len(paid["rounds"]) <= sum(balances.values()) <= SUPPLY


@pytest.mark.long
def test_monitoring_and_migration_guides_carry_over_the_model_and_pay_out_funds(tmp_path: Path) -> None:
    with reader_in(tmp_path) as reader:
        follow(reader, "tutorials/manual-setup", "guides/operations/monitoring", "guides/operations/migrate-a-contract")
        old, new = reader.ask("a", "status", "swarm.toml"), reader.ask("a", "status", "swarm-2.toml")
        assert (old["phase"], old["stop_reason"]) == ("stopped", "vote")
        assert new["merged_rounds"] > 0
        assert all(f"head {old['best']}" in reader.running[name][-1].said[0] for name in "abc")
        paid = reader.ask("a", "rewards", "swarm.toml")
        assert (paid["owed"], paid["staked"]) == ("0", "0")
        assert int(paid["pool"]) <= len(paid["rounds"])
        reader.follow([typed("a", "swarmp2p health swarm.toml", "fails"), shown("The node is running, but its peer …")])


@pytest.mark.long
@pytest.mark.needs("validator")
def test_chains_guide_runs_as_written(tmp_path: Path) -> None:
    with reader_in(tmp_path) as reader:
        follow(reader, "guides/operations/chains")
