"""Projects and studies mask from three sites on, unless a setting needs plain updates, which the review then names."""

from dataclasses import replace

import pytest

from swarmp2p.control.terms.manifest_file import parse_manifest, render
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.ml.merge.registry import rule_from_draft
from swarmp2p.peer.options import resolve_evaluation_disclosure
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.reviews.privacy import describe_plain_updates
from swarmp2p.sandbox.dry_run import load_project_draft_manifest, placeholder_founder_address
from swarmp2p.studies.proposals.study_file import build_study, received_study_file_text, short_draft_text
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.terms import StudyTerms
from tests.studies.site_folders import KEYS, NAMES, make_sites

DRAFT = """\
name = "heart"
purpose = "A test."
rounds.sync_interval = 20
timing.interval = 10
metric = { name = "loss", direction = "minimize" }
"""
REWARDS = f'rewards = {{ token = "0x{"07" * 20}", per_round = 1 }}'


def write_project(folder, settings="", script=""):
    (folder / "program").mkdir(parents=True, exist_ok=True)
    (folder / "program/train.py").write_text(script)
    (folder / "draft.toml").write_text(DRAFT + settings)
    return ProjectDir(folder), TrainingScriptBundle({"train.py": script.encode()})


def load(folder, sites):
    return load_project_draft_manifest(folder, [*map(placeholder_founder_address, range(1, sites + 1))])


@pytest.mark.parametrize(
    ("sites", "settings", "rule", "min_updates"),
    [
        (3, "", "weighted_mean", 3),
        (7, "", "weighted_mean", 4),
        (64, "", "weighted_mean", 5),
        (8, "members.initial = 100\nmembers.invite_signatures = 4", "weighted_mean", 5),
        (3, 'merge.rule = "fedavg"', "weighted_mean", 3),
        (3, 'merge.rule = "weighted_mean/1"', "weighted_mean", 3),
        (3, 'merge.rule = "fedadam; rate=0.1"', "fedadam", 3),
        (3, "members.colluders = 0", "weighted_mean", 3),
        (4, "rounds.min_updates = 4\nrounds.fraction = 0.5", "weighted_mean", 4),
    ],
)
def test_a_project_masks_and_its_sites_can_share_their_results(tmp_path, sites, settings, rule, min_updates):
    folder, program = write_project(tmp_path, settings)
    terms = parse_manifest(render(load(folder, sites)))
    merge = rule_from_draft(terms.rule)
    assert (merge.NAME, merge.wire.masked, terms.min_updates) == (rule, True, min_updates)
    assert ("group=32" in terms.rule) == (terms.initial_members > 64)
    assert resolve_evaluation_disclosure(terms, "table", False).level == "table"
    assert not describe_plain_updates(program, terms)


@pytest.mark.parametrize(
    ("sites", "settings", "script", "reason"),
    [
        (2, "", "", "three sites"),
        (3, "members.colluders = 2", "", "collude"),
        (3, 'merge.rule = "median"', "", "aggregation rule"),
        (3, REWARDS, "", "Rewards"),
        (3, 'merge.apply = "elastic"', "", "elastic"),
        (3, "rounds.fraction = 0.75", "", "fraction"),
        (3, "", "from swarmp2p.adapters.xgboost import SwarmCallback", "XGBoost"),
        (3, 'merge.codec = "plain"', "", "settings turn them off"),
        (3, 'merge.rule = "weighted_mean;codec=int8"', "", "settings turn them off"),
        (3, "rounds.min_updates = 2", "", "settings turn them off"),
    ],
)
def test_a_setting_that_needs_plain_updates_selects_them_and_is_named(tmp_path, sites, settings, script, reason):
    folder, program = write_project(tmp_path, settings, script)
    terms = load(folder, sites)
    assert not terms.masked
    assert reason in describe_plain_updates(program, terms)["Why there are no masks"]


@pytest.mark.parametrize("settings", ['merge.rule = "weighted_mean;codec=masked"', "privacy.epsilon = 8"])
def test_stated_masks_and_budgets_still_allow_only_sums_of_results(tmp_path, settings):
    terms = load(write_project(tmp_path, settings)[0], 3)
    assert terms.masked
    assert resolve_evaluation_disclosure(terms, "table", False).level == "sums"


@pytest.mark.parametrize(
    ("sites", "codec"), [(4, "wire=masked"), (4, "wire=masked;mask_bits=16"), (2, "wire=plain"), (2, "wire=int8")]
)
def test_a_study_that_copies_a_project_masks_by_its_own_number_of_sites(tmp_path, sites, codec):
    folder, _ = write_project(tmp_path)
    founded = replace(load(folder, sites), rule=rule_from_draft(f"weighted_mean;{codec}").id)
    (folder / "draft.toml").write_text(short_draft_text(founded, "copy"))
    assert [load(folder, sites).masked for sites in (2, 3)] == [False, True]


@pytest.mark.parametrize(
    ("names", "plan", "is_masked", "site_counts"),
    [
        (NAMES, "", True, [3]),
        (KEYS, "", True, [4, 3]),
        (KEYS, "[grid]\nlr = [0.1, 0.2]", True, [4, 3]),
        (KEYS, 'validation_sites = ["east"]', True, [3]),
        (NAMES, 'validation_sites = ["west"]', False, [2]),
        (NAMES, "min_sites = 2", False, [3, 2]),
        (NAMES, "share_local_model = true", False, [3, 2]),
        (KEYS, "leave_one_out = true", False, [3, 2]),
    ],
)
def test_no_run_of_a_masked_study_is_plain(tmp_path, names, plan, is_masked, site_counts):
    store = DocumentStore(make_sites(tmp_path, [*names])["north"])
    folder, program = write_project(tmp_path / "cad")
    (folder / "study.toml").write_text(plan)
    study = build_study(store, folder, program, model_size=1000)
    terms = StudyTerms.parse(study).by_site_count
    assert {count: each.masked for count, each in terms.items()} == dict.fromkeys(site_counts, is_masked)
    assert "min_sites" not in received_study_file_text(study, store.names())
