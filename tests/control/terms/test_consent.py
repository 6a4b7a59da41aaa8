"""Validation of a node key's consent file."""

import json
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.founder_agreement import Consent
from swarmp2p.core.errors import ConfigError

OWNER, CONTRACT, DOMAIN = b"\x01" * 20, b"\x02" * 20, b"\x03" * 32
GIVEN = Consent.by(Key.from_seed("node"), OWNER, 5, CONTRACT, DOMAIN)


def test_a_consent_is_for_one_owner_and_swarm(tmp_path: Path) -> None:
    GIVEN.save(tmp_path / "c.json")
    read = Consent.load(tmp_path / "c.json")
    assert read == GIVEN
    read.check(OWNER, 5, CONTRACT, DOMAIN)
    for arguments, message in (
        ((b"\x09" * 20, 5, CONTRACT, DOMAIN), f"sign for the account 0x{OWNER.hex()}, not for 0x09"),
        ((OWNER, 6, CONTRACT, DOMAIN), "on chain 5). Use the swarm.toml"),
        ((OWNER, 5, b"\x09" * 20, DOMAIN), "is for a different swarm (contract 0x0202"),
        ((OWNER, 5, CONTRACT, b"\x09" * 32), "does not have a valid signature from the node key 0x"),
    ):
        with pytest.raises(ConfigError) as caught:
            read.check(*arguments)
        assert message in str(caught.value)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"version": 2}, "`version` field is missing or not supported by this release"),
        ({"signature": "0x12"}, "must be a signature (0x followed by 130 hexadecimal digits)"),
        ({"key": 7}, "must be an address (0x followed by 40 hexadecimal digits)"),
        ({"owner": None}, "the field 'owner' is missing"),
    ],
)
def test_malformed_consent_file_is_rejected(tmp_path: Path, changes: dict[str, Any], message: str) -> None:
    path = tmp_path / "c.json"
    GIVEN.save(path)
    whole = json.loads(path.read_text()) | changes
    path.write_text(json.dumps({key: value for key, value in whole.items() if value is not None}))
    with pytest.raises(ConfigError) as caught:
        Consent.load(path)
    assert message in str(caught.value)
    assert "`swarmp2p key consent`" in str(caught.value)


def test_nonexistent_consent_path_is_reported(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="Cannot read"):
        Consent.load(tmp_path / "none.json")
    with pytest.raises(ConfigError, match="Cannot write to"):
        GIVEN.save(tmp_path / "none" / "c.json")
