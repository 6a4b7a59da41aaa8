"""Joining a swarm and renewing a membership with `swarmp2p join`."""

import time
from pathlib import Path

import numpy as np
import pytest
import trio
from click.testing import CliRunner, Result
from safetensors.numpy import save_file

from swarmp2p.cli import cli
from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.chain_view import Member
from swarmp2p.core.errors import InvitationRefused, SchemaMismatch
from swarmp2p.testing.local_swarm import local_swarm

ADDRESS = "/ip4/192.0.2.7/tcp/4001"


def run(*arguments: str | Path) -> Result:
    return CliRunner().invoke(cli, [str(argument) for argument in arguments])


@pytest.mark.integration
def test_join_validates_its_inputs_and_renews_while_the_home_is_in_use(tmp_path: Path, chain_url: str) -> None:
    weights = {"mean": np.zeros(3, np.float32)}
    with local_swarm(weights, ["alice", "bob"], folder=tmp_path, rpc=chain_url) as swarm:
        bob = swarm.home("bob")
        join = ("join", swarm.manifest, "--home", bob, "--invitation")

        other = tmp_path / "other.safetensors"
        save_file({"mean": np.ones(3, np.float32)}, other)
        refused = run(*join, swarm.invitation("bob"), "--initial-model", other).exception
        assert isinstance(refused, SchemaMismatch)
        assert "is not the swarm's initial model: its CID is" in str(refused)
        assert member(swarm.manifest, bob).term == 0

        genesis = tmp_path / "genesis.safetensors"
        done = run(*join, swarm.invitation("bob"), "--initial-model", genesis, "--address", ADDRESS)
        assert "is now member 0 of" in done.output, done.exception
        again = run(*join, swarm.invitation("bob")).exception
        assert isinstance(again, InvitationRefused)
        assert "The invitation has already been used" in str(again)

        invitation = tmp_path / "again.json"
        with Home.open(bob) as running:
            account = "0x" + running.key.address.hex()
            alice = swarm.home("alice")
            run(
                "invite", swarm.manifest, account, "--home", alice, "--max-weight", "7", "--days", "9", "--out", invitation
            )  # fmt: skip
            done = run(*join, invitation)
        assert "is now member 0 of" in done.output, done.exception
        renewed = member(swarm.manifest, bob)
        assert (renewed.term, renewed.max_weight) == (2, 7)
        assert recorded_addresses(swarm.manifest, bob) == (ADDRESS,)


@pytest.mark.integration
def test_join_succeeds_despite_a_wrong_local_clock(
    tmp_path: Path, chain_url: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """By the local clock, the invitation has expired, and so would any new one."""
    with local_swarm({"mean": np.zeros(3, np.float32)}, ["alice"], folder=tmp_path, rpc=chain_url) as swarm:
        right = time.time
        monkeypatch.setattr(time, "time", lambda: right() + 400 * 86_400)
        done = run("join", swarm.manifest, "--home", swarm.home("alice"), "--invitation", swarm.invitation("alice"))
    assert "is now member 0 of" in done.output, done.exception
    assert "This machine's clock shows" in caplog.text


def member(manifest: Path, home: Path) -> Member:
    async def ask() -> Member:
        agreed = load_manifest(manifest)
        async with RpcClient(agreed.rpc) as rpc:
            return await SwarmContract(rpc, agreed.contract, Key.generate().secret).member(account(home))

    return trio.run(ask)


def recorded_addresses(manifest: Path, home: Path) -> tuple[str, ...]:
    async def ask() -> tuple[str, ...]:
        agreed = load_manifest(manifest)
        async with RpcClient(agreed.rpc) as rpc:
            return (await SwarmContract(rpc, agreed.contract, Key.generate().secret).addresses())[account(home)]

    return trio.run(ask)


def account(home: Path) -> bytes:
    with Home.open(home) as opened:
        return opened.key.address


@pytest.mark.parametrize("command", ["join", "leave", "agree", "vote", "prove"])
def test_membership_commands_have_help(command: str) -> None:
    assert run(command, "--help").output.startswith("Usage:")
