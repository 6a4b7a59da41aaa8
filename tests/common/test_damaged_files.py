"""Stored files tell damage from a later format, and from a file that has no checksum."""

import json
import sqlite3
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save_file

from swarmp2p.common.damaged_files import DamagedFile
from swarmp2p.common.state_files import read_replaceable_state, read_saved_command_state, save_command_state
from swarmp2p.control.devchain.embedded.evm import DEFAULT_CHAIN_ID, EmbeddedChain
from swarmp2p.control.devchain.embedded.integrity import require_intact_chain
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.files.checked_tensors import add_checksum, find_tensor_damage
from swarmp2p.peer.files.personal_weights import find_personal_layers
from swarmp2p.peer.round.residual import CompressionResidualStore
from tests.peer.damage import DAMAGES, flip_bit

ARCHIVE = Path(__file__).parents[2] / "interop/released/checksums/1"
STATE = {"port": 4001, "name": "Zürich", "rounds": {"a": [1.5, None, True]}}
HEAD = np.arange(2000, dtype=np.float32)


def test_no_flipped_bit_changes_a_stored_value(tmp_path):
    save_command_state(path := tmp_path / "state.json", STATE)
    intact = path.read_bytes()
    for position in range(8 * len(intact)):
        data = bytearray(intact)
        data[position // 8] ^= 1 << position % 8
        path.write_bytes(data)
        try:
            assert read_saved_command_state(path) == STATE
        except ConfigError as error:
            assert str(path) in str(error)  # noqa: PT017


def test_an_edited_file_opens_after_the_step_that_the_error_gives(tmp_path):
    save_command_state(path := tmp_path / "state.json", STATE)
    path.write_text(path.read_text().replace("4001", "4002"))
    with pytest.raises(DamagedFile, match='delete its line with "crc32"'):
        read_saved_command_state(path)
    path.write_text("\r\n".join(line for line in path.read_text().splitlines() if '"crc32"' not in line))
    assert read_saved_command_state(path) == STATE | {"port": 4002}


def test_only_a_damaged_file_is_set_aside(tmp_path):
    path = tmp_path / "state.json"
    path.write_text(json.dumps({"version": 2, "crc32": "of another kind"}))
    with pytest.raises(ConfigError, match="newer release"):
        read_replaceable_state(path)
    assert [*tmp_path.iterdir()] == [path]
    path.write_text('{"version": 1')
    assert read_replaceable_state(path) == {}
    assert [each.name for each in tmp_path.iterdir()] == ["state.json.damaged"]


@pytest.mark.parametrize("damage", DAMAGES)
def test_damaged_personal_layers_are_never_served(tmp_path, damage):
    contract = bytes(20)
    path = tmp_path / f"personal/{contract.hex()}.safetensors"
    path.parent.mkdir()
    save_file({"head": HEAD}, path)
    add_checksum(path)
    assert find_personal_layers(tmp_path, contract, bytes(32), is_latest=True).names == ("head",)
    assert (load_file(path)["head"] == HEAD).all()
    damage(path)
    with pytest.raises(DamagedFile, match=f"{path} is damaged"):
        find_personal_layers(tmp_path, contract, bytes(32), is_latest=True)


@pytest.mark.parametrize("damage", DAMAGES)
def test_a_damaged_residual_is_dropped_at_the_next_start(tmp_path, damage):
    store = CompressionResidualStore(tmp_path)
    save_file({"w": HEAD}, written := store.new_path())
    store.commit(written, None)
    store.set_aside_if_damaged()
    damage(store.path)
    store.set_aside_if_damaged()
    assert store.check_out(store.new_path(), None) is None


def test_a_changed_value_in_the_chains_state_is_found(tmp_path):
    EmbeddedChain(tmp_path, DEFAULT_CHAIN_ID).close()
    require_intact_chain(tmp_path)
    with closing(sqlite3.connect(tmp_path / "chain.sqlite")) as db, db:
        key, value = db.execute("SELECT k, v FROM kv WHERE length(k) = 32 AND length(v) > 0").fetchone()
        db.execute("UPDATE kv SET v = ? WHERE k = ?", (value[:-1] + bytes([value[-1] ^ 1]), key))
    with pytest.raises(DamagedFile, match=r"chain\.sqlite is damaged.*recover=True"):
        require_intact_chain(tmp_path)


def test_the_archived_checksums_still_match(tmp_path):
    assert read_saved_command_state(ARCHIVE / "state.json") == STATE
    assert find_tensor_damage(ARCHIVE / "personal.safetensors") == ""
    for path in ARCHIVE.glob("residual.*"):
        (tmp_path / path.name).write_bytes(path.read_bytes())
    store = CompressionResidualStore(tmp_path)
    store.set_aside_if_damaged()
    flip_bit(store.path)
    store.set_aside_if_damaged()
    assert not store.path.exists()
