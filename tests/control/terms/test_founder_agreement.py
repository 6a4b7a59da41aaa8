"""All founders sign the same manifest, or nothing is founded."""

from dataclasses import replace
from pathlib import Path

import pytest
from eth_account import Account
from eth_account.messages import encode_defunct

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.founder_agreement import (
    Agreement,
    agree,
    founder_agreement_text_to_sign,
    founders_yet_to_sign,
    manifest_with_founder_signatures,
    require_all_founders_signed,
)
from swarmp2p.core.errors import AgreementMissing
from swarmp2p.testing.local_swarm import local_draft

KEYS = [Key.from_seed(f"founder {i}") for i in range(3)]
DRAFT = local_draft(tuple(key.address for key in KEYS), 3, 5, ("http://127.0.0.1:1",)).with_genesis(
    b"\x01" * 32, 1000, b"\x02" * 32
)


def test_every_founder_has_to_sign() -> None:
    manifest = manifest_with_founder_signatures(DRAFT, [agree(DRAFT, KEYS[2]), agree(DRAFT, KEYS[0])])
    assert founders_yet_to_sign(manifest) == (KEYS[1].address,)
    with pytest.raises(AgreementMissing, match=f"founder 0x{KEYS[1].address.hex()}"):
        require_all_founders_signed(manifest)
    require_all_founders_signed(manifest_with_founder_signatures(manifest, [agree(DRAFT, KEYS[1])]))


def test_agreement_signature_matches_a_wallets_personal_sign() -> None:
    signed = Account.sign_message(encode_defunct(text=founder_agreement_text_to_sign(DRAFT)), KEYS[0].secret)
    assert bytes(signed.signature) == agree(DRAFT, KEYS[0]).signature


def test_agreement_is_valid_only_for_the_signed_manifest() -> None:
    other = replace(DRAFT, grace=DRAFT.grace + 1)
    with pytest.raises(
        AgreementMissing,
        match=r"signed a different version of the swarm manifest: .* differ in grace \(signed: 3, local: 2\)\. Have",
    ):
        manifest_with_founder_signatures(DRAFT, [agree(other, KEYS[0])])
    with pytest.raises(
        AgreementMissing,
        match=r"differ in the training script or its data dictionary, data.toml "
        r"\(signed: None, local: 'bafk.*'\)\. Have",
    ):
        manifest_with_founder_signatures(replace(DRAFT, program=DRAFT.cid), [agree(DRAFT, KEYS[0])])
    with pytest.raises(AgreementMissing, match="Compare the founders' draft files"):  # of an earlier release
        manifest_with_founder_signatures(DRAFT, [replace(agree(other, KEYS[0]), terms={})])
    # The signature itself says so too, whatever the file claims.
    tampered = replace(agree(other, KEYS[0]), manifest=str(DRAFT.cid))
    with pytest.raises(AgreementMissing, match="signed by an account that is not listed as a founder"):
        manifest_with_founder_signatures(DRAFT, [tampered])
    moved = replace(manifest_with_founder_signatures(DRAFT, [agree(DRAFT, key) for key in KEYS]), grace=other.grace)
    assert founders_yet_to_sign(moved) == DRAFT.founders


def test_non_founder_signature_is_rejected() -> None:
    with pytest.raises(AgreementMissing, match="signed by an account that is not listed as a founder"):
        manifest_with_founder_signatures(DRAFT, [agree(DRAFT, Key.from_seed("stranger"))])


def test_agreement_file_round_trips_and_is_validated(tmp_path: Path) -> None:
    path = tmp_path / "a.json"
    agreement = agree(DRAFT, KEYS[0])
    agreement.save(path)
    assert Agreement.load(path) == agreement
    for text in ("", "[]", '{"version": 2}', '{"version": 1, "manifest": "x", "signature": "0xzz"}', "[" * 5000):
        path.write_text(text)
        with pytest.raises(AgreementMissing):
            Agreement.load(path)
    for text, problem in {'{"version": 1,\n"manifest"}': "line 2 is not valid JSON", "\n": "the file is empty"}.items():
        path.write_text(text)
        with pytest.raises(AgreementMissing, match=f"not a founder's agreement: {problem}"):
            Agreement.load(path)
    with pytest.raises(AgreementMissing, match="Cannot read"):
        Agreement.load(tmp_path / "none")
