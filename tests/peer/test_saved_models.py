"""The models that `load_weights` reads from a home."""

import numpy as np
import pytest
from safetensors.numpy import save_file

from swarmp2p import ConfigError, ContentUnavailable, load_weights
from swarmp2p.core.errors import ContentCorrupt
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.ml.merge.registry import DEFAULT_RULE_ID, rule_from_id
from swarmp2p.peer.files import saved_models
from swarmp2p.peer.files.saved_models import SavedModels

RULE = rule_from_id(DEFAULT_RULE_ID)


@pytest.fixture
def save(tmp_path):
    models = SavedModels(tmp_path, b"a" * 20, RULE, keeps_fallback=True)

    def save(value):
        save_file({"w": np.float32([value])}, path := tmp_path / str(value))
        models.save("latest", hash_file(path).digest, path)
        return path

    return save


def test_a_power_cut_falls_back_to_the_flushed_model(tmp_path, save, caplog):
    flushed, _, newest = map(save, (1, 2, 3))
    assert load_weights(tmp_path, "latest")["w"] == 3
    assert len([*tmp_path.glob("models/latest-*")]) == 2
    newest.write_bytes(newest.read_bytes()[:-4] + bytes(4))
    assert load_weights(tmp_path, "latest")["w"] == 1
    assert "damaged" in caplog.text
    flushed.write_bytes(b"")
    with pytest.raises(ContentCorrupt):
        load_weights(tmp_path, "latest")


def test_a_model_that_is_replaced_during_the_read_gives_its_successor(tmp_path, save, monkeypatch):
    def hash_and_replace(path):
        monkeypatch.undo()
        hashed = hash_file(path)
        save(3)
        return hashed

    save(1)
    save(2)
    monkeypatch.setattr(saved_models, "hash_file", hash_and_replace)
    assert load_weights(str(tmp_path), "latest")["w"] == 3


def test_an_export_is_recognized_as_the_best_model_by_its_tensors(tmp_path, save):
    best, later = save(1), save(2)
    SavedModels(tmp_path, b"a" * 20, RULE, keeps_fallback=True).save("best", hash_file(best).digest, best)
    save_file({"w": np.float32([1])}, exported := tmp_path / "exported", metadata={"format": "pt"})
    assert not saved_models.differs_from_best(exported, tmp_path)
    assert saved_models.differs_from_best(later, tmp_path)


def test_no_other_model_stands_in_for_a_missing_one(tmp_path, save):
    save(1)
    with pytest.raises(ContentUnavailable):
        load_weights(tmp_path, "best")
    with pytest.raises(ConfigError, match="no such model or release: 'last'"):
        load_weights(tmp_path, "last")
    SavedModels(tmp_path, b"b" * 20, RULE, keeps_fallback=True)
    with pytest.raises(ContentUnavailable):
        load_weights(tmp_path, "latest")
