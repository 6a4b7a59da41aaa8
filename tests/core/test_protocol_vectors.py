"""The shared test vectors match the Python code. The contracts' tests check Solidity against them."""

import json

import pytest

from swarmp2p.common.identity import recover_address
from tests.core.protocol_vectors import FILES, FOLDER


@pytest.mark.parametrize("name", FILES)
def test_vector_files_are_up_to_date(name: str) -> None:
    assert json.loads((FOLDER / f"{name}.json").read_text()) == FILES[name]()


def test_valid_signatures_recover_the_signer() -> None:
    content = json.loads((FOLDER / "typed.json").read_text())
    signer = bytes.fromhex(content["signer"][2:])
    for name in ("attestation", "abort", "claim", "objection", "invite", "vote", "receipt"):
        message = content[name]
        assert recover_address(bytes.fromhex(message["digest"][2:]), bytes.fromhex(message["signature"][2:])) == signer


def test_invalid_signatures_do_not_recover_the_signer() -> None:
    content = json.loads((FOLDER / "invalid" / "typed.json").read_text())
    signer = bytes.fromhex(content["signer"][2:])

    def signer_of(case: dict[str, str]) -> bytes | None:
        return recover_address(bytes.fromhex(case["digest"][2:]), bytes.fromhex(case["signature"][2:]))

    assert signer_of(content["valid"]) == signer
    assert [case["why"] for case in content["cases"] if signer_of(case) == signer] == []
