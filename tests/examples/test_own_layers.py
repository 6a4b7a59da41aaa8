"""The example's custom layers pass their conformance checks. interop/manual runs a swarm on all of them together."""

from pathlib import Path

import pytest

from examples.own_layers.__main__ import main, parse_options
from examples.own_layers.content_store import SqliteStore
from examples.own_layers.policy import SquareRootShares
from examples.own_layers.swarm import REWARD_PER_ROUND
from swarmp2p.control.chain.abi_codec import parse_artefact
from swarmp2p.core.errors import ConfigError, ContentCorrupt, ContentUnavailable
from swarmp2p.core.types import CHUNK_SIZE
from swarmp2p.dataplane.content.unixfs import hash_bytes
from swarmp2p.testing.content_checks import check_content_store
from swarmp2p.testing.reward_checks import check_reward_policy


@pytest.mark.integration
def test_store_passes_the_conformance_check() -> None:
    check_content_store(SqliteStore)


def test_store_survives_a_restart_and_drops_corrupted_chunks(tmp_path: Path) -> None:
    data = bytes(CHUNK_SIZE) + b"rest"
    hashed = hash_bytes(data)
    store = SqliteStore(tmp_path)
    assert store.put(data) == hashed
    store.assemble("round-1", 5).write_chunks(0, b"other")
    store.close()
    store = SqliteStore(tmp_path)
    assert store.read(hashed.digest) == data
    assert store.assemblies() == {"round-1"}
    with store.transaction() as database:
        database.execute("UPDATE chunk SET data = ? WHERE number = 1", (b"rust",))
    with pytest.raises(ContentCorrupt):
        store.read(hashed.digest)
    assert not store.has(hashed.digest)
    part = store.begin(hashed.digest, hashed.size, hashed.leaf_list)
    assert part.missing() == [1]
    part.write_chunks(1, b"rest")
    part.finish(hashed.digest)
    assert store.read(hashed.digest) == data
    with pytest.raises(ContentUnavailable):
        store.read_chunk(hash_bytes(b"nothing").digest, 0)
    store.close()


def test_reward_policy_passes_the_conformance_check() -> None:
    check_reward_policy(SquareRootShares())


@pytest.mark.parametrize(
    "text", ["", "[]", '{"abi": []}', '{"abi": [1], "bytecode": "0x"}', '{"abi": [], "bytecode": {}}']
)
def test_invalid_compiled_contract_is_rejected(text: str) -> None:
    with pytest.raises(ConfigError, match="Invalid compiled contract"):
        parse_artefact(text)


@pytest.mark.integration
def test_the_command_runs_on_the_default_layers(chain_url: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--peers", "2", "--rounds", "1", "--chain", chain_url]) == 0
    lines = capsys.readouterr().out.splitlines()
    heads = [line.rpartition(" ")[2] for line in lines if line.startswith("final model of ")]
    assert len(heads) == 3
    assert len(set(heads)) == 1
    table = [line.split()[-2:] for line in lines[-2:]]
    assert table == [[str(REWARD_PER_ROUND // 2)] * 2] * 2


@pytest.mark.parametrize("arguments", [["--chain", "bitcoin"], ["--content", "cloud"], ["--peers", "9"]])
def test_invalid_option_value_is_a_usage_error(arguments: list[str], capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as exit_:
        parse_options(arguments)
    assert exit_.value.code == 2
    assert arguments[1] in capsys.readouterr().err
