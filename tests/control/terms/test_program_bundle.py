"""Hashing, diffing and validation of training script bundles."""

import os
from pathlib import Path

import cbor2
import pytest

from swarmp2p import ConfigError
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle, compute_data_dictionary_bundle_cid
from swarmp2p.sandbox.requirements import list_pinned_packages

FILES = {"train.py": b"import lib.model\n", "lib/model.py": b"", "data.toml": b"fields = []\n"}
HASH = "--hash=sha256:" + "ab" * 32


def test_cid_ignores_editor_files_bytecode_and_line_endings(tmp_path: Path) -> None:
    TrainingScriptBundle(FILES).write(tmp_path)
    (tmp_path / "lib/__pycache__").mkdir()
    for name in ("lib/__pycache__/model.pyc", "old.pyc", ".train.py.swp", "train.py~"):
        (tmp_path / name).write_text("left")
    (tmp_path / "data.toml").write_bytes(b"fields = []\r\n")
    assert TrainingScriptBundle.read(tmp_path).cid == TrainingScriptBundle(FILES).cid
    (tmp_path / "lib/model.py").write_text(" ")
    (tmp_path / "data.toml").rename(tmp_path / "new.toml")
    differences = ["data.toml is missing", "lib/model.py is changed", "new.toml is new"]
    assert TrainingScriptBundle.read(tmp_path).differences(TrainingScriptBundle(FILES)) == differences


def test_data_dictionary_cid_is_stable() -> None:
    assert (
        str(compute_data_dictionary_bundle_cid(b"fields = []\r\n"))
        == "bafkreib7dxv6tdd5nngqss46nb4mdmqqkkbtle4yxroi5slx6amc22chea"
    )


@pytest.mark.parametrize("make", [lambda path: path.symlink_to("train.py"), os.mkfifo])
def test_symlinks_and_special_files_are_rejected(tmp_path: Path, make: object) -> None:
    TrainingScriptBundle(FILES).write(tmp_path)
    make(tmp_path / "other")
    with pytest.raises(ConfigError, match="other is a symbolic link or a special file"):
        TrainingScriptBundle.read(tmp_path)


@pytest.mark.parametrize(
    "name",
    ["../me/key", "/etc/x", "a//b", ".hidden", "__pycache__/train.py", "lib.pyc", "tr\u0430in.py", "train.py/x", "a\n"],
)
def test_path_traversal_and_hidden_names_are_rejected(name: str) -> None:
    bad = TrainingScriptBundle(FILES | {name: b""})
    with pytest.raises(ConfigError, match="contains a file with an invalid name"):
        TrainingScriptBundle.from_bytes(bad.to_bytes(), bad.digest)


@pytest.mark.parametrize(
    "packed", [b"", b"\xff", cbor2.dumps([1]), cbor2.dumps({"train.py": "text"}), cbor2.dumps({"train.py": b""})]
)
def test_bundle_with_the_wrong_digest_is_rejected(packed: bytes) -> None:
    assert (
        TrainingScriptBundle.from_bytes(
            TrainingScriptBundle(FILES).to_bytes(), TrainingScriptBundle(FILES).digest
        ).files
        == FILES
    )
    with pytest.raises(ConfigError, match="does not match the requested digest"):
        TrainingScriptBundle.from_bytes(packed, TrainingScriptBundle(FILES).digest)


def test_diff_shows_control_characters_and_binary_files() -> None:
    new = TrainingScriptBundle(
        FILES | {"train.py": "import lib.model\rsend()\x1b[2K\u202e\n".encode(), "model.bin": b"\xff"}
    )
    assert "+import lib.model\\rsend()\\x1b[2K\\u202e" in new.diff(TrainingScriptBundle(FILES))
    assert "model.bin is new (binary file, not shown)." in new.diff(TrainingScriptBundle(FILES))


def test_requirements_generated_by_uv_are_parsed() -> None:
    text = f"# made\nnumpy==2.3.1 ; python_full_version >= '3.12' \\\n    {HASH} \\\n    {HASH}\n    # via x\n"
    text += f"torch==2.9+cpu {HASH}"
    assert list_pinned_packages(TrainingScriptBundle({"requirements.txt": text.encode()})) == [
        "numpy==2.3.1",
        "torch==2.9+cpu",
    ]


@pytest.mark.parametrize(
    "line",
    [
        "numpy", "numpy==2.3.1", f"numpy>=2 {HASH}", "--index-url https://elsewhere.example", "-r ../me/key", "-e .",
        f"numpy @ https://elsewhere.example/numpy.whl {HASH}", f"numpy==2 {HASH} --no-binary :all:",
        f"swarmp2p==0.1.0 {HASH}",
    ],
)  # fmt: skip
def test_requirements_must_be_pinned_and_hashed_without_urls_or_options(line: str) -> None:
    with pytest.raises(ConfigError, match=r"program/requirements\.txt"):
        list_pinned_packages(TrainingScriptBundle({"requirements.txt": line.encode()}))


@pytest.mark.parametrize("code", [b"# coding: utf-7\n# +AAo-send()", b"# coding: latin-1\nsend('\xe4')", b"\xff"])
def test_non_utf8_source_is_rejected(code: bytes) -> None:
    bad = TrainingScriptBundle(FILES | {"lib/model.py": code})
    with pytest.raises(ConfigError, match=r"lib/model\.py is not encoded in UTF-8"):
        TrainingScriptBundle.from_bytes(bad.to_bytes(), bad.digest)


def test_extremely_long_path_is_rejected() -> None:
    with pytest.raises(ConfigError, match="contains a file with an invalid name"):
        TrainingScriptBundle.from_bytes(TrainingScriptBundle(FILES | {"a/" * 500_000: b""}).to_bytes(), b"")


@pytest.mark.parametrize("name", ["train.py:Zone.Identifier", "Thumbs.db", "lib/desktop.ini", "~$notes.docx"])
def test_files_that_windows_creates_do_not_count(tmp_path: Path, name: str) -> None:
    TrainingScriptBundle(FILES).write(tmp_path)
    (tmp_path / name).write_text("left")
    assert TrainingScriptBundle.read(tmp_path).cid == TrainingScriptBundle(FILES).cid


def test_windows_metadata_file_is_kept_if_it_was_signed(tmp_path: Path) -> None:
    signed = TrainingScriptBundle(FILES | {"Thumbs.db": b"pictures"})
    signed.write(tmp_path)
    (tmp_path / "train.py:Zone.Identifier").write_text("left")
    assert TrainingScriptBundle.read(tmp_path, signed.digest).cid == signed.cid
