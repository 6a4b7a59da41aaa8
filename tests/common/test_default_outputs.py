"""A file under a default name never replaces a file that somebody else has written."""

import pytest

from swarmp2p import ConfigError
from swarmp2p.common.default_outputs import install_output, is_foreign_text, staging_path


def write(path, content, if_foreign="refuse"):
    with staging_path(path) as staged:
        staged.write_bytes(content)
        install_output(staged, path, path.parent / "home", if_foreign)


def test_a_node_moves_other_files_aside_but_replaces_its_own(tmp_path):
    path = tmp_path / "best_model.safetensors"
    for theirs in (b"first", b"second"):
        path.write_bytes(theirs)
        write(path, b"round 1", "move aside")
        write(path, b"round 2", "move aside")
    assert {file.name: file.read_bytes() for file in tmp_path.glob("*.safetensors")} == {
        "best_model.1.safetensors": b"first",
        "best_model.2.safetensors": b"second",
        "best_model.safetensors": b"round 2",
    }


def test_a_file_that_was_changed_afterward_is_no_longer_ours(tmp_path):
    write(path := tmp_path / "model.safetensors", b"exported")
    path.write_bytes(b"fine-tuned")
    with pytest.raises(ConfigError, match="does not recognize it as its own"):
        write(path, b"exported")
    assert path.read_bytes() == b"fine-tuned"


@pytest.mark.parametrize(("content", "is_foreign"), [(None, False), ("", False), ("# Ours\n", False), ("Mine", True)])
def test_a_text_is_recognized_by_its_mark(tmp_path, content, is_foreign):
    if content is not None:
        (tmp_path / "page").write_text(content)
    assert is_foreign_text(tmp_path / "page", "# Ours") == is_foreign
