"""A site follows to another contract only with the terms that a person there has approved."""

from dataclasses import replace

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import ConfigError
from swarmp2p.peer.hosting.following import allows_validator
from swarmp2p.peer.hosting.keywords import Terms
from swarmp2p.peer.hosting.swarm_draft import SwarmDraft
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project import continuation
from swarmp2p.project.continuation import CONTINUATION_REVIEW_FILE, approve_continuation, review_continuation
from swarmp2p.project.reviews.approval import ApprovalPrompter

HOST, SOUTH = Key.from_seed("founder"), Key.from_seed("south")
APPROVING = ApprovalPrompter(print, lambda _: None)
VALIDATORS = HOST.address.hex() + "11" * 32


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "program").mkdir()
    (tmp_path / "program/train.py").write_text("")
    (tmp_path / "swarm.toml").write_text(render(present_terms()))
    return ProjectDir(tmp_path)


def present_terms():
    draft = SwarmDraft({"members": 2, "metric": "accuracy", "cofounders": ["south"]}).build(HOST.address)
    terms = replace(draft, founders=(HOST.address, SOUTH.address), rpc=("http://127.0.0.1:1",))
    terms = terms.with_genesis(b"1" * 32, 100, b"2" * 32, 100, b"2" * 32)
    signed = manifest_with_founder_signatures(terms, [agree(terms, HOST), agree(terms, SOUTH)])
    return signed.with_contract(1337, b"3" * 20, b"4" * 32)


def propose(folder, validators="", **changes):
    manifest = replace(present_terms(), **{"genesis": b"5" * 32, "max_rounds": 7} | changes)
    return approve_continuation(folder, folder / "me", Terms(manifest, "south", 365, 10, bool(validators), validators))


def test_an_approval_covers_exactly_one_proposal(folder, monkeypatch):
    monkeypatch.setattr(continuation, "require_program", lambda: None)
    assert not review_continuation(folder, folder / "me", APPROVING)
    with pytest.raises(ConfigError, match="needs this site's approval"):
        propose(folder)
    assert review_continuation(folder, folder / "me", APPROVING)
    review = (folder / CONTINUATION_REVIEW_FILE).read_text()
    assert "at most 7 rounds, including those that are already merged" in review
    assert "not the latest one that this site has received" in review
    assert propose(folder)
    for changes in (
        {"max_rounds": 8},
        {"genesis": b"6" * 32},
        {"founders": (HOST.address,)},
        {"rpc": ("https://chain.example",)},
        {"validators": VALIDATORS},
    ):
        with pytest.raises(ConfigError, match="needs this site's approval"):
            propose(folder, **changes)
    assert not allows_validator(folder / "me")
    assert review_continuation(folder, folder / "me", APPROVING)
    assert allows_validator(folder / "me")
    assert "at most 7 further rounds" in (folder / CONTINUATION_REVIEW_FILE).read_text()
    assert propose(folder, VALIDATORS)


@pytest.mark.parametrize("changes", [{"purpose": "Another."}, {"k_invite": 1}, {"f": 0}, {"public": True}])
def test_a_proposal_with_other_settings_gets_no_review(folder, changes):
    with pytest.raises(ConfigError, match="has fixed"):
        propose(folder, **changes)
    assert not review_continuation(folder, folder / "me", APPROVING)


def test_a_consortiums_site_stays_in_its_contract(folder):
    (folder / "me/studies").mkdir(parents=True)
    with pytest.raises(ConfigError, match="consortium"):
        propose(folder)


def test_masks_end_only_with_an_approval_that_says_so(folder):
    masked = replace(present_terms(), rule="weighted_mean/1;wire=masked", initial_members=3, min_updates=3)
    masked = manifest_with_founder_signatures(masked, [agree(masked, HOST), agree(masked, SOUTH)])
    (folder / "swarm.toml").write_text(render(masked))
    with pytest.raises(ConfigError, match="has fixed"):
        propose(folder, rule="median/1")
    with pytest.raises(ConfigError, match="needs this site's approval"):
        propose(folder, rule="weighted_mean/1")
    assert review_continuation(folder, folder / "me", APPROVING)
    review = (folder / CONTINUATION_REVIEW_FILE).read_text()
    assert "Every member will be able to read this site's updates" in review
    assert "no longer only their sum" in review
    assert propose(folder, rule="weighted_mean/1")
