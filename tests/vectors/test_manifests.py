"""swarmp2p derives the digests and approvals of manifests.json."""

import json
from typing import Any

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.founder_agreement import agree, founder_agreement_text_to_sign, require_all_founders_signed
from swarmp2p.control.terms.manifest_file import parse_manifest
from swarmp2p.control.terms.manifest_schema import MANIFEST_SCHEMA
from tests.vectors import each_case, read_vectors

VECTORS = read_vectors("manifests")


@each_case(VECTORS["cases"])
def test_digest_and_approval(case: dict[str, Any]) -> None:
    manifest = parse_manifest(case["toml"])
    assert manifest.canonical().decode() == case["canonical"]
    assert manifest.digest.hex() == case["digest"]
    assert str(manifest.cid) == case["cid"]
    assert manifest.purpose_digest.hex() == case["purpose_digest"]
    assert founder_agreement_text_to_sign(manifest) == case["approval"]["text"]
    founder = Key(bytes.fromhex(VECTORS["founders"][0]["secret"]))
    assert agree(manifest, founder).signature.hex() == case["approval"]["signatures"][0]
    require_all_founders_signed(manifest, "swarm.toml")


def test_every_signed_key_is_in_a_case() -> None:
    covered = set()
    for case in VECTORS["cases"]:
        agreed = json.loads(case["canonical"])
        covered |= {*agreed, *(agreed["rewards"] or ())}
    keys = [(name, key.signed) for section in MANIFEST_SCHEMA.values() for name, key in section.items() if key.signed]
    assert {name if signed is True else signed for name, signed in keys} <= covered
