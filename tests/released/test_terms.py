"""Stored terms keep their digest and their meaning."""

from pathlib import Path

import pytest

from swarmp2p.control.terms.manifest_file import load_manifest, parse_manifest, render

ARCHIVES = Path(__file__).parents[2] / "interop/released"


@pytest.mark.parametrize(("archive", "version", "rule"), [("gain_sums/1", 4, None), ("terms/5", 5, "combined")])
def test_signed_terms_wait_a_day_for_working_members(archive, version, rule):
    path = ARCHIVES / archive / "swarm.toml"
    terms = load_manifest(path)  # This checks the founder's signature of the digest.
    assert str(terms.cid) in path.read_text()
    assert (terms.version, terms.best_model_rule) == (version, rule)
    assert (terms.contract_grace, terms.wait_limit) == (8, 86_400)
    assert parse_manifest(render(terms)) == terms
