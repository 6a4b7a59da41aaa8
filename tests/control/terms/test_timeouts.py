"""The timeouts that a new swarm signs."""

import tomllib
from dataclasses import replace

import pytest

from swarmp2p.control.terms.manifest_file import parse_manifest, render, template_text
from swarmp2p.control.terms.summary import draft_manifest_warnings
from swarmp2p.control.terms.timeouts import derive_timeouts
from swarmp2p.core.errors import ConfigError
from swarmp2p.studies.proposals.study_file import short_draft_text
from tests.peer.virtual_swarm import draft_of

DAY = 86_400
MASKED = "weighted_mean;wire=masked"


def with_model(draft, size):
    return derive_timeouts(draft.with_genesis(bytes(32), size, bytes(32)))


@pytest.mark.parametrize(
    ("arguments", "for_lost", "for_working"),
    [
        ({}, 8, DAY),
        ({"members": 18}, 50, DAY),
        ({"rule": MASKED}, 8, DAY),
        ({"rpc": "http://127.0.0.1:1"}, 50, DAY),
        ({"draft": {"timing": {"interval": DAY}}}, 8, 3 * DAY),
        ({"draft": {"timing": {"offline_grace": 20}}}, 20, DAY),
        ({"draft": {"local": {"round_trip": 1}}}, 24, DAY),
        ({"draft": {"timing": {"wait_limit": 600}}}, 8, 600),
        ({"draft": {"timing": {"wait_limit": 600}}, "rounds": None}, 8, 600),
        ({"draft": {"timing": {"wait_limit": 0}}}, 8, 0),
        ({"grace": 2 * DAY}, 8, 2 * DAY),
        ({"grace": 3}, 3, 0),
        ({"grace": 60}, 8, 0),
        ({"grace": 60, "draft": {"timing": {"interval": 50}}}, 25, 0),
        ({"grace": 50, "rule": MASKED}, 8, 0),
        ({"grace": 2 * DAY, "rule": MASKED}, 8, 2 * DAY),
        ({"grace": 8, "rule": MASKED}, 8, 0),
        ({"every": 3600}, 60, 0),
        ({"rounds": None}, 8, 0),
    ],
)
def test_the_waits_follow_from_the_settings_and_reach_the_other_members(arguments, for_lost, for_working):
    draft = draft_of(**arguments)
    for terms in (draft, parse_manifest(render(draft)), with_model(draft, 1000)):
        assert (terms.contract_grace, terms.wait_limit) == (for_lost, for_working)
        assert tomllib.loads(render(terms))["timing"]["wait_limit"] == for_working


def test_a_pace_and_a_wait_limit_are_refused_together():
    with pytest.raises(ConfigError, match="cannot have a `wait_limit`"):
        draft_of(every=3600, draft={"timing": {"wait_limit": 1}})


@pytest.mark.parametrize(("grace", "offline_grace", "rule"), [(DAY, 8, "weighted_mean/1"), (50, 50, MASKED)])
def test_a_stored_proposal_keeps_its_version_and_its_wait(grace, offline_grace, rule):
    stored = replace(draft_of(rule=rule), grace=grace, offline_grace=offline_grace, stated_wait_limit=None)
    terms = with_model(parse_manifest(render(stored)), 1000)
    assert (terms.version, terms.contract_grace, terms.wait_limit) == (4, offline_grace, DAY)


@pytest.mark.parametrize(("line", "seconds"), [('grace = 60\noffline_grace = "auto"', 8), ("grace = 60", None)])
def test_a_draft_file_with_a_deadline_has_no_offline_grace(tmp_path, line, seconds):
    (tmp_path / "draft.toml").write_text(f"[timing]\n{line}")
    assert draft_of(draft=tmp_path / "draft.toml").offline_grace == seconds


@pytest.mark.parametrize("arguments", [{}, {"rounds": None}, {"rule": MASKED}])
def test_a_large_model_gets_the_time_for_two_uploads_at_10_mbit(arguments):
    terms = with_model(draft_of(**arguments), 328_000_000)
    assert terms.merge_timeout == 1050
    assert draft_manifest_warnings(terms) == []


def test_a_stated_timeout_is_kept_with_a_warning():
    stated = draft_of(draft={"timing": {"merge_timeout": 600}})
    received = parse_manifest(render(draft_of()))
    for draft in (stated, received, replace(draft_of(), merge_timeout=601)):
        terms = with_model(draft, 328_000_000)
        assert terms.merge_timeout == draft.merge_timeout
        assert "1050" in draft_manifest_warnings(terms)[0]


def test_distant_members_need_only_the_round_trip():
    assert draft_manifest_warnings(with_model(draft_of(draft={"local": {"round_trip": 4800}}), 1000)) == []


def test_a_hosted_chain_is_no_outside_chain():
    assert with_model(replace(draft_of(), rpc=("http://127.0.0.1:1",)), 1000).contract_grace == 8


def test_adding_secure_aggregation_later_does_not_make_the_contract_wait_a_day():
    template = parse_manifest(template_text(bytes(20)).replace('"weighted_mean"', f'"{MASKED}"'))
    for draft, seconds in ((template, 50), (replace(draft_of(), rule=MASKED), 8)):
        terms = with_model(draft, 1000)
        assert (terms.contract_grace, terms.wait_limit) == (seconds, DAY)


@pytest.mark.parametrize("arguments", [{}, {"grace": 600}])
def test_the_contract_leaves_time_to_mask_a_large_model(arguments):
    assert with_model(draft_of(rule=MASKED, **arguments), 500_000_000).contract_grace == 30


def test_stored_terms_with_masks_keep_their_whole_grace_period():
    stored = replace(draft_of(rule=MASKED), grace=60, offline_grace=8, stated_wait_limit=None)
    assert with_model(parse_manifest(render(stored)), 1000).contract_grace == 60


def test_a_study_inherits_a_chosen_deadline_but_no_default():
    def study_draft(terms):
        return short_draft_text(replace(terms, founders=tuple(bytes([n]) * 20 for n in (1, 2, 3))), "study")

    stored = [replace(draft_of(), grace=grace, offline_grace=8, stated_wait_limit=None) for grace in (60, DAY)]
    for terms in (draft_of(), draft_of(rule=MASKED), *stored):
        assert tomllib.loads(study_draft(terms))["timing"] == {"interval": 1}
    assert "grace = 90" in study_draft(draft_of(grace=90))
