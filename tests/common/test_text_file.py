"""Reading and writing text files: encodings, line endings and size limits."""

import codecs
import errno
from collections.abc import Callable
from pathlib import Path

import pytest

from swarmp2p.common.files import read_text, write_text
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import Key, load_key, save_key
from swarmp2p.common.member_names import read_names
from swarmp2p.control.terms.draft import load_draft
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.tabular.data_dictionary import read_data_dictionary
from tests.control.terms.manifest_support import MINIMAL

SAVED = {
    "with a mark": lambda text: codecs.BOM_UTF8 + text.encode(),
    "with Windows' lines": lambda text: text.replace("\n", "\r\n").encode(),
    "with old lines": lambda text: text.replace("\n", "\r").encode(),
}


@pytest.mark.parametrize("how", SAVED)
def test_drafts_and_keys_are_read_with_a_mark_or_any_line_ending(how: str, tmp_path: Path) -> None:
    text = MINIMAL.replace("learn to read digits", "préparer « les chiffres »")
    saved, plain = tmp_path / "saved.toml", tmp_path / "plain.toml"
    saved.write_bytes(SAVED[how](text))
    plain.write_text(text, encoding="utf-8")
    assert load_draft(saved) == load_draft(plain)
    assert "préparer" in load_draft(saved).purpose
    key = Key.from_seed("alice")
    save_key(key, tmp_path / KEY_FILE)
    (tmp_path / KEY_FILE).write_bytes(SAVED[how]((tmp_path / KEY_FILE).read_text()))
    assert load_key(tmp_path / KEY_FILE).address == key.address


@pytest.mark.parametrize("read", [load_draft, read_names, read_data_dictionary])
def test_non_toml_file_is_rejected_with_the_cause(read: Callable[[Path], object], tmp_path: Path) -> None:
    path = tmp_path / "given.toml"
    for data, problem in {
        b"%PDF-1.7\n": "is a PDF, not a",
        b"\xe4": "not a UTF-8 text file",
        "a = 1".encode("utf-16"): "not a UTF-8 text file",
        b"a": "valid TOML",
    }.items():
        path.write_bytes(data)
        with pytest.raises(ConfigError, match=problem):
            read(path)


@pytest.mark.parametrize("how", SAVED)
def test_a_text_larger_than_one_mib_is_read_whole(how: str, tmp_path: Path) -> None:
    text = "".join(f"{row},Müller €\n" for row in range(150_000))
    (tmp_path / "rows.csv").write_bytes(SAVED[how](text))
    assert read_text(tmp_path / "rows.csv") == text


@pytest.mark.integration
def test_a_large_data_dictionary_keeps_its_last_column(tmp_path: Path) -> None:
    fields = [f'[[fields]]\nname = "expression_of_gene_{number:05}"\ntype = "number"\n' for number in range(20_000)]
    (tmp_path / "data.toml").write_text("".join(fields))
    assert (tmp_path / "data.toml").stat().st_size > 2**20
    assert len(read_data_dictionary(tmp_path / "data.toml").fields) == 20_000


def test_an_oversized_text_is_refused_with_the_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("swarmp2p.common.files._MAX_TEXT_FILE_BYTES", 2 * 2**20)
    (tmp_path / "data.toml").write_text("# comment\n" * 300_000)
    with pytest.raises(ConfigError, match="exceeds the limit of 2 MiB"):
        read_data_dictionary(tmp_path / "data.toml")


def test_a_large_binary_file_is_not_read_as_text(tmp_path: Path) -> None:
    (tmp_path / "model").write_bytes(bytes(range(256)) * 2**13)
    with pytest.raises(UnicodeError):
        read_text(tmp_path / "model")


def test_failed_write_on_a_full_disk_removes_the_new_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def half(path: Path, text: str, encoding: str) -> None:
        path.write_bytes(text.encode(encoding)[:1])
        raise OSError(errno.ENOSPC, "No space left on device")

    (tmp_path / "old").write_text("old")
    monkeypatch.setattr(Path, "write_text", half)
    for name in ("new", "old"):
        with pytest.raises(ConfigError, match="No space left"):
            write_text(tmp_path / name, "text")
    assert [path.name for path in tmp_path.iterdir()] == ["old"]
