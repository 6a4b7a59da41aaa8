"""Start-up errors of a CometBFT network, without evmd. See also interop/control/test_cometbft.py."""

import json
import os
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.control.devchain.data_dirs import lock_data_dir
from swarmp2p.control.devchain.embedded.evm import EmbeddedChain
from swarmp2p.control.devchain.legacy.cometbft import find_evmd, run_cometbft
from swarmp2p.control.devchain.legacy.geth import open_or_create_geth_network_dir
from swarmp2p.core.errors import ChainUnreachable, ConfigError, HomeLocked
from tests.control.devchain.geth_support import script

VERSION = "echo 0.3.2"


@pytest.mark.parametrize(
    ("version", "reason"),
    [("echo v0.7.3", r"is evmd 0\.7\.3, but only 0\.3\.x is supported"), ("echo", "does not appear to be evmd")],
)
def test_unsupported_evmd_is_rejected(tmp_path: Path, version: str, reason: str) -> None:
    with pytest.raises(ConfigError, match=reason) as caught:
        find_evmd(script(tmp_path / "evmd", version))
    assert "tools/evmd" in caught.value.hint


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"validators": 17}, "1 to 16 validators"),
        ({"rpc_nodes": -1}, "0 or more RPC nodes"),
        ({"chain_id": 7}, r"chain ID 7: a CometBFT development chain \(evmd 0\.3\) always has the ID 262144"),
    ],
)
async def test_invalid_node_counts_or_chain_id_are_rejected(tmp_path: Path, wrong: dict[str, Any], said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        await run_cometbft(tmp_path, **wrong)


async def test_cometbft_rejects_embedded_and_geth_directories(tmp_path: Path) -> None:
    EmbeddedChain(tmp_path).close()
    with pytest.raises(ConfigError, match="already contains an embedded chain, not a network of CometBFT validators"):
        await run_cometbft(tmp_path)
    open_or_create_geth_network_dir(tmp_path, validators=1)
    EmbeddedChain(tmp_path).close()
    (tmp_path / "chain.sqlite").unlink()
    with pytest.raises(ConfigError, match="already contains a network of geth nodes") as caught:
        await run_cometbft(tmp_path)
    assert "--validators" in caught.value.hint


def test_embedded_chain_and_geth_reject_a_cometbft_directory(tmp_path: Path) -> None:
    (tmp_path / "cometbft").mkdir()
    with pytest.raises(ConfigError, match=r"not an embedded chain.*--cometbft"):
        EmbeddedChain(tmp_path)
    with pytest.raises(ConfigError, match=r"not a network of geth nodes.*--cometbft"):
        open_or_create_geth_network_dir(tmp_path, validators=1)
    assert os.listdir(tmp_path) == ["cometbft"]


@pytest.mark.parametrize(
    ("genesis", "said"),
    [
        (
            {"app_state": {"genutil": {"gen_txs": [{}] * 3}}},
            "already contains a network with 3 validators, but 4 were requested",
        ),
        ({"app_state": {"genutil": {"gen_txs": [{}] * 4}}}, "validator-1/config/node_key.json is missing"),
        ([], "is not a valid genesis file"),
    ],
)
async def test_mismatched_or_damaged_existing_network_is_rejected(tmp_path: Path, genesis: Any, said: str) -> None:
    config = tmp_path / "cometbft" / "validator-1" / "config"
    config.mkdir(parents=True)
    (config / "genesis.json").write_text(json.dumps(genesis))
    with pytest.raises(ConfigError, match=said):
        await run_cometbft(tmp_path, binary=script(tmp_path / "evmd", VERSION))


async def test_failed_initialization_leaves_no_partial_network(tmp_path: Path) -> None:
    evmd = script(tmp_path / "evmd", VERSION, init="echo Error: no disk >&2; exit 1")
    for _ in range(2):
        with pytest.raises(ChainUnreachable, match="`evmd init` failed for the node validator-1: Error: no disk"):
            await run_cometbft(tmp_path / "chain", binary=evmd)
        assert not (tmp_path / "chain" / "cometbft").exists()


async def test_locked_or_non_directory_data_path_is_rejected(tmp_path: Path) -> None:
    evmd, lock = script(tmp_path / "evmd", VERSION), lock_data_dir(tmp_path)
    with pytest.raises(HomeLocked, match="Another process is already running the chain"):
        await run_cometbft(tmp_path, binary=evmd)
    os.close(lock)
    with pytest.raises(ConfigError, match=r"Cannot use .* as the chain's data directory"):
        await run_cometbft(evmd, binary=evmd)
