"""Keys, signatures, addresses and safe storage of key files."""

import errno
import json
import os
from pathlib import Path

import pytest
from eth_account import Account
from eth_account.messages import _hash_eip191_message, encode_defunct
from eth_utils.address import to_checksum_address

from swarmp2p.common.home import Home
from swarmp2p.common.identity import Key, keccak256, load_key, parse_address, recover_address, save_key
from swarmp2p.core.errors import ConfigError, HomeLocked, QuotaExceeded


def test_address_matches_eth_account() -> None:
    key = Key.from_seed("a")
    assert Account.from_key(key.secret).address.lower() == "0x" + key.address.hex()


def test_signature_is_recoverable_and_compatible_with_eth_account() -> None:
    key = Key.from_seed("b")
    message = encode_defunct(text="hello")
    digest = _hash_eip191_message(message)
    signature = key.sign(digest)
    assert recover_address(digest, signature) == key.address
    assert Account.recover_message(message, signature=signature).lower() == "0x" + key.address.hex()


@pytest.mark.parametrize(
    "broken",
    [
        b"",
        bytes(64),
        bytes(65),
        bytes(64) + b"\x1b",
        b"\xff" * 64 + b"\x1b",
        b"\x01" * 64 + b"\x00",
    ],
)
def test_malformed_signature_recovers_no_address(broken: bytes) -> None:
    assert recover_address(keccak256(b"x"), broken) is None


def test_malleable_high_s_signature_is_rejected() -> None:
    digest = keccak256(b"x")
    signature = Key.from_seed("c").sign(digest)
    order = 0xFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFFEBAAEDCE6AF48A03BBFD25E8CD0364141
    high = order - int.from_bytes(signature[32:64], "big")
    twin = signature[:32] + high.to_bytes(32, "big") + bytes([55 - signature[64]])
    assert recover_address(digest, twin) is None


def test_key_file_keeps_the_key_private_and_is_never_overwritten(tmp_path: Path) -> None:
    path, key = tmp_path / "home" / "key", Key.generate()
    save_key(key, path)
    assert path.stat().st_mode & 0o777 == 0o600
    assert load_key(path).secret == key.secret
    with pytest.raises(ConfigError, match="already exists"):
        save_key(Key.generate(), path)
    assert load_key(path).secret == key.secret
    assert {p.name for p in path.parent.iterdir()} == {"key", ".gitignore"}


def test_key_is_saved_on_a_file_system_without_hard_links(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def link(*_: object) -> None:
        raise PermissionError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", link)
    key, path = Key.from_seed("alice"), tmp_path / "key"
    save_key(key, path)
    assert load_key(path).address == key.address
    with pytest.raises(ConfigError, match="already exists"):
        save_key(Key.from_seed("bob"), path)
    assert load_key(path).address == key.address
    assert {file.name for file in tmp_path.iterdir()} == {"key", ".gitignore"}


def test_saving_a_key_on_a_full_disk_leaves_no_directories(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def full(_: int) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(QuotaExceeded, match=r"The disk that holds .* is full"):
        save_key(Key.generate(), tmp_path / "homes" / "alice" / "key")
    assert list(tmp_path.iterdir()) == []


def test_readable_or_broken_key_files_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "key"
    with pytest.raises(ConfigError, match=r"The key file .* does not exist"):
        load_key(path)
    save_key(Key.generate(), path)
    path.chmod(0o644)
    with pytest.raises(ConfigError, match="chmod 600"):
        load_key(path)
    path.chmod(0o600)
    for text in ("", "zz", "00" * 32, "ab" * 31):
        path.write_text(text)
        with pytest.raises(ConfigError):
            load_key(path)
    path.write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError):
        load_key(path)


def test_keystore_needs_its_password(tmp_path: Path) -> None:
    path, key = tmp_path / "key", Key.generate()
    path.write_text(json.dumps(Account.encrypt(key.secret, "secret", iterations=2)))
    path.chmod(0o600)
    assert load_key(path, "secret").secret == key.secret
    with pytest.raises(ConfigError, match="SWARMP2P_PASSWORD"):
        load_key(path)
    with pytest.raises(ConfigError, match="Wrong password for the keystore"):
        load_key(path, "wrong")


def test_home_belongs_to_one_process(tmp_path: Path) -> None:
    with Home.open(tmp_path / "h") as home:
        secret = home.key.secret
        with pytest.raises(HomeLocked, match="use a different home directory"):
            Home.open(tmp_path / "h")
    with Home.open(tmp_path / "h") as again:
        assert again.key.secret == secret


def test_parse_address_accepts_common_formats_and_rejects_invalid_ones() -> None:
    written = to_checksum_address(b"\xab\xcd" * 10)
    for right in (written, written.lower(), written[2:], f"0x{written[2:].upper()}", b"\xab\xcd" * 10):
        assert parse_address(right) == b"\xab\xcd" * 10
    for wrong in ("", "0x12", f"0x{'0' * 40}", "0x" + "g" * 40, b"\1" * 19, 5, None):
        with pytest.raises(ConfigError, match=r"is not a valid Ethereum address\. An address is 0x followed by 40"):
            parse_address(wrong)  # type: ignore[arg-type]
    with pytest.raises(ConfigError, match="invalid checksum"):
        parse_address(written.swapcase().replace("X", "x"))
