"""Files and error messages of a geth network, tested without geth."""

import json
import os
import socket
import stat
from functools import partial
from pathlib import Path

import pytest
import trio
from eth_account import Account

from swarmp2p.common.identity import Key, load_key
from swarmp2p.control.chain.faucet import TOP_UP_TARGET_BALANCE_WEI, fund, transfer_native_currency
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.legacy import geth as module
from swarmp2p.control.devchain.legacy.geth import (
    FUNDING_ACCOUNT_BALANCE,
    GethNetworkDirectory,
    clique_genesis,
    find_geth,
    open_or_create_geth_network_dir,
    run_geth,
)
from swarmp2p.core.errors import ChainUnreachable, ConfigError, PortInUse, TransactionFailed
from tests.control.chain.swarm_on_chain import chain
from tests.control.devchain.geth_support import script


@pytest.fixture(autouse=True)
def _no_geth(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Neither the PATH's geth nor this checkout's."""
    monkeypatch.setenv("PATH", f"{tmp_path / 'path'}:/bin:/usr/bin")
    monkeypatch.setattr(module, "_GETH_PATH_IN_REPO", str(tmp_path / "own" / "geth"))


# ---- finding geth


def test_missing_geth_error_has_an_install_hint() -> None:
    with pytest.raises(ConfigError, match="Could not find the geth executable") as caught:
        find_geth()
    assert "tools/geth" in caught.value.hint


def test_nonexistent_geth_path_is_rejected(tmp_path: Path) -> None:
    script(tmp_path / "own" / "geth")
    with pytest.raises(ConfigError, match="nowhere/geth does not exist or is not executable"):
        find_geth(tmp_path / "nowhere" / "geth")


@pytest.mark.parametrize(
    ("version", "reason"),
    [
        ("echo 'Version: 1.16.2-stable'", r"geth 1\.16, which no longer supports producing blocks with Clique"),
        ("echo 'Version: 1.14.0-stable'", r"geth 1\.14"),
        ("echo hello", "does not appear to be geth"),
    ],
)
def test_unsupported_geth_is_rejected(tmp_path: Path, version: str, reason: str) -> None:
    given = script(tmp_path / "given", version)
    with pytest.raises(ConfigError, match=reason) as caught:
        find_geth(given)
    assert "1.13.15" in caught.value.hint


def test_geth_on_path_is_preferred_unless_too_new(tmp_path: Path) -> None:
    own = script(tmp_path / "own" / "geth")
    assert find_geth() == own
    found = script(tmp_path / "path" / "geth")
    assert find_geth() == found
    script(found, "echo 'Version: 1.17.0-stable'")
    assert find_geth() == own


# ---- genesis and folder


def test_clique_genesis_has_sorted_signers_and_forks_up_to_london() -> None:
    signers = [bytes([9]) * 20, bytes([1]) * 20, bytes([5]) * 20]
    genesis = clique_genesis(77, 2, signers, {b"\xaa" * 20: 10**20})
    extra = bytes.fromhex(genesis["extraData"][2:])
    assert extra[:32] == bytes(32)
    assert extra[32:-65] == b"".join(sorted(signers))
    assert extra[-65:] == bytes(65)
    assert genesis["config"]["chainId"] == 77
    assert genesis["config"]["clique"] == {"period": 2, "epoch": 30_000}
    forks = {name: block for name, block in genesis["config"].items() if name.endswith("Block")}
    assert forks["londonBlock"] == 0
    assert set(forks.values()) == {0}
    assert not any(name.endswith("Time") for name in genesis["config"]), "Clique ends with London"
    assert genesis["alloc"] == {"0x" + "aa" * 20: {"balance": hex(10**20)}}


def test_reopened_directory_keeps_its_network(tmp_path: Path) -> None:
    folder = tmp_path / "chain"
    made = open_or_create_geth_network_dir(folder, validators=3, rpc_nodes=1, chain_id=77)
    genesis = json.loads((folder / "genesis.json").read_text())
    assert genesis["config"]["chainId"] == 77
    assert genesis["alloc"] == {
        "0x" + load_key(made.funding_key_file).address.hex(): {"balance": hex(FUNDING_ACCOUNT_BALANCE)}
    }
    signers = sorted(node.signer for node in made.validators if node.signer)
    assert len(signers) == 3
    assert bytes.fromhex(genesis["extraData"][2:])[32:-65] == b"".join(signers)
    assert open_or_create_geth_network_dir(folder, validators=3, rpc_nodes=1) == made
    more = open_or_create_geth_network_dir(folder, validators=3, rpc_nodes=2, chain_id=77)
    assert more.rpc_nodes[0] == made.rpc_nodes[0]
    assert json.loads((folder / "genesis.json").read_text()) == genesis
    for file in folder.rglob("*"):
        assert stat.S_IMODE(file.stat().st_mode) & 0o077 == 0, f"others can read {file}"


def test_keys_use_geths_formats(tmp_path: Path) -> None:
    network = open_or_create_geth_network_dir(tmp_path, validators=1)
    (node,) = network.validators
    (keystore,) = (node.path / "keystore").iterdir()
    secret = Account.decrypt(json.loads(keystore.read_text()), (tmp_path / "password").read_text())
    assert Key(bytes(secret)).address == node.signer
    assert len(node.node_key.read_text().strip()) == 64
    enode = node.enode(30303)
    assert enode.startswith("enode://")
    assert enode.endswith("@127.0.0.1:30303?discport=0")
    assert len(enode.removeprefix("enode://").split("@")[0]) == 128


@pytest.mark.parametrize(
    "other", [{"validators": 4}, {"validators": 3, "chain_id": 78}, {"validators": 3, "period": 2}]
)
def test_existing_network_with_other_settings_is_rejected(tmp_path: Path, other: dict[str, int]) -> None:
    open_or_create_geth_network_dir(tmp_path, validators=3, chain_id=77)
    with pytest.raises(
        ConfigError, match=r"already contains a network \(3 validators, chain ID 77, block period 1 s\)"
    ):
        open_or_create_geth_network_dir(tmp_path, **other)


@pytest.mark.parametrize("text", ["", "[]", "{}", '{"chain_id": "x", "validators": 1, "period": 1}'])
def test_invalid_network_file_is_rejected(tmp_path: Path, text: str) -> None:
    (tmp_path / "network.json").write_text(text)
    with pytest.raises(ConfigError, match="does not contain valid settings for a geth network"):
        open_or_create_geth_network_dir(tmp_path, validators=1)


def test_partially_created_directory_is_completed(tmp_path: Path) -> None:
    made = open_or_create_geth_network_dir(tmp_path, validators=2)
    purse = load_key(made.funding_key_file).address
    (tmp_path / "network.json").unlink()
    (tmp_path / "genesis.json").unlink()
    again: GethNetworkDirectory = open_or_create_geth_network_dir(tmp_path, validators=2)
    assert again == made
    assert load_key(again.funding_key_file).address == purse


@pytest.mark.parametrize("numbers", [(0, 0, 1), (17, 0, 1), (1, -1, 1), (1, 0, 0)])
def test_invalid_node_counts_or_period_are_rejected(tmp_path: Path, numbers: tuple[int, int, int]) -> None:
    validators, rpc_nodes, period = numbers
    with pytest.raises(ConfigError, match="1 to 16 validators"):
        open_or_create_geth_network_dir(tmp_path, validators=validators, rpc_nodes=rpc_nodes, period=period)


def test_file_as_data_directory_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"Cannot use .* as the chain's data directory"):
        open_or_create_geth_network_dir(tmp_path / "file", validators=1)


# ---- processes


async def test_startup_failure_shows_the_nodes_output(tmp_path: Path) -> None:
    geth = script(tmp_path / "geth", run="echo Fatal: no disk; exit 1")
    with pytest.raises(ChainUnreachable, match=r"validator-1 failed to start: Fatal: no disk"):
        await run_geth(tmp_path / "chain", validators=1, binary=geth)


async def test_init_failure_shows_geths_error(tmp_path: Path) -> None:
    geth = script(tmp_path / "geth", init="echo Fatal: incompatible genesis >&2; exit 1")
    with pytest.raises(ChainUnreachable, match=r"`geth init` failed for the node \S+: Fatal: incompatible genesis"):
        await run_geth(tmp_path / "chain", validators=2, binary=geth)


async def test_cancelling_ends_the_processes(tmp_path: Path) -> None:
    geth = script(tmp_path / "geth", run=f"echo $$ >> {tmp_path}/pids; exec sleep 60")
    pids = tmp_path / "pids"
    async with trio.open_nursery() as nursery:
        nursery.start_soon(partial(run_geth, tmp_path / "chain", validators=2, rpc_nodes=1, binary=geth))
        while not pids.exists() or len(pids.read_text().split()) < 3:
            await trio.sleep(0.02)
        nursery.cancel_scope.cancel()
    for pid in pids.read_text().split():
        with pytest.raises(ProcessLookupError):
            os.kill(int(pid), 0)


async def test_unavailable_ports_are_reported(tmp_path: Path) -> None:
    geth = script(tmp_path / "geth")
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(PortInUse, match="Cannot listen on port"):
        await run_geth(tmp_path / "chain", validators=1, binary=geth, port=taken.getsockname()[1])
    with pytest.raises(ConfigError, match="Cannot allocate 4 consecutive ports starting at 65534"):
        await run_geth(tmp_path / "chain", validators=1, rpc_nodes=3, binary=geth, port=65534)


# ---- the funding account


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
