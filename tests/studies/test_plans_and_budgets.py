"""A study's derived settings, its dataset's privacy budget, and what earlier releases stored of both."""

import shutil
from types import SimpleNamespace

import pytest

from swarmp2p.control.terms.manifest import Metric
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.reviews.approval import ApprovalPrompter, ReviewDocumentChangedError
from swarmp2p.studies.commands import approve_study, decline_study, find_study, present_review
from swarmp2p.studies.documents import Refusal, Study
from swarmp2p.studies.gate import objection_to_sending
from swarmp2p.studies.proposals.study_file import proposed_terms_text
from swarmp2p.studies.results.run_folder import create_project
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.terms import StudyTerms
from tests.cli.in_process import swarmp2p
from tests.sandbox.study_site import DRAFT
from tests.studies.site_folders import (
    KEYS,
    MASKED,
    PROGRAM,
    approve_at_all_sites,
    make_sites,
    proposal,
    receive,
    settings,
    signed,
    store_unchecked,
)

YES = ApprovalPrompter(str, str)


@pytest.fixture
def store(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    site = make_sites(tmp_path)["north"]
    site.dataset_path("heart").mkdir(parents=True)
    return DocumentStore(site)


def private_study(store, dataset="heart", epsilon=4):
    nonce = len(store.find(Study))
    return receive(store, proposal(nonce=nonce, dataset=dataset, terms={"3": settings(3, epsilon=epsilon)}))


def review_of(study):
    return present_review(study, YES)[0].text


def spend(name, steps):
    with (ledger := Ledger(name)).open():
        if steps:
            ledger.write(LedgerEntry(noise=4, rate=1, steps=steps, swarm="swarm", member=name))
    return sorted(entry.steps for entry in ledger.entries)


@pytest.mark.parametrize(
    ("extra", "colluders"),
    [("", 1), (f'merge.rule = "{MASKED}"', 1), ("members.colluders = 2", 2), ("members.invite_signatures = 4", 1)],
)
def test_the_receiver_derives_the_settings_that_an_honest_proposer_states(tmp_path, extra, colluders):
    (tmp_path / "draft.toml").write_text(DRAFT + extra)
    texts = {str(count): proposed_terms_text(ProjectDir(tmp_path), count) for count in range(5, 9)}
    terms = StudyTerms.parse(proposal(sites=tuple(f"0x{number:040x}" for number in range(8)), terms=texts))
    assert [*terms.by_site_count] == [8, 7, 6, 5]
    assert (terms.full.f, terms.weakest.f) == (2, colluders)


def test_a_stored_proposal_that_breaks_the_rules_is_listed_as_refused_and_sends_nothing(store, capsys):
    study_id = store_unchecked(store.site, proposal(terms={"3": settings(3, rule=MASKED), "2": settings(2)}))
    study = approve_at_all_sites(find_study(DocumentStore(store.site), study_id))
    assert (study.status, study.needs_review, study.runs[0].status) == ("refused", False, "canceled")
    assert "differ from those for all sites" in objection_to_sending(study)
    with pytest.raises(ConfigError, match="refuses the study cad"):
        approve_study(study, YES, dataset=None, sandboxed=True)
    assert swarmp2p(store.site.path, "study") == 0
    assert f"refused by this site: {study.rejection}" in capsys.readouterr().out


def test_a_study_with_several_masking_groups_cannot_be_approved(tmp_path):
    store = DocumentStore(make_sites(tmp_path, KEYS)["north"])

    def masked_in_groups_of(size):
        terms = {"4": settings(4, f=0, rule=f"weighted_mean/1;group={size};wire=masked")}
        return receive(store, proposal(*KEYS, nonce=size, terms=terms))

    assert "only as part of a sum" in review_of(masked_in_groups_of(3))
    with pytest.raises(ConfigError, match="secure aggregation in several groups"):
        approve_study(study := masked_in_groups_of(2), YES, dataset=None, sandboxed=True)
    assert not study.is_approved_here


@pytest.mark.parametrize(
    ("counts", "statement"), [([3], "at least three sites."), ([3, 2], "learns the other's change")]
)
def test_the_review_describes_the_sum_of_scores_for_the_fewest_sites_of_a_run(store, counts, statement):
    metric = Metric("loss", False, None, 0.0, "sum")
    terms = {str(count): settings(count, metric=metric) for count in counts}
    lines = review_of(receive(store, proposal(terms=terms))).splitlines()
    assert [statement in line for line in lines if line.startswith("* **Best model:**")] == [True]


def test_a_script_that_cannot_be_reviewed_does_not_hide_other_proposals(store, capsys):
    program = TrainingScriptBundle({**PROGRAM.files, "pretrained-models.toml": b"version = 0x" + b"f" * 4000})
    receive(store, proposal(name="bad", program=program.digest.hex()), program)
    receive(store, proposal(nonce=1, name="good"), at=2)
    assert swarmp2p(store.site.path, "study") == 0
    bad, good, *_ = capsys.readouterr().out.splitlines()
    assert "pretrained-models.toml" in bad
    assert good.endswith("studies/good/REVIEW.md")


def test_stored_studies_that_share_a_directory_are_declined_by_id(store, capsys):
    first, second = (receive(store, proposal(nonce=nonce)) for nonce in range(2))
    for study in (first, second):
        store.site.set_study_dir(study.id, "cad")
    assert swarmp2p(store.site.path, "study", "decline", "cad") == 1
    assert first.id in capsys.readouterr().err
    assert swarmp2p(store.site.path, "study", "decline", first.id) == 0
    store.refresh()
    assert (first.status, second.status) == ("declined", "proposed")


def test_the_list_of_studies_names_a_full_disk(store, capsys, monkeypatch):
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=0))
    assert swarmp2p(store.site.path, "study") == 0
    assert "is full, so this site cannot store proposals" in capsys.readouterr().out


def test_a_dataset_keeps_its_ledger_when_its_links_change(store, tmp_path):
    (tmp_path / "export").mkdir()
    store.site.dataset_path("ward").symlink_to(tmp_path / "export")
    approve_at_all_sites(private_study(store, "ward"), "dataset-ward")
    store.site.dataset_path("ward").rename(store.site.dataset_path("all"))
    assert "`dataset-ward`" in review_of(private_study(store, "all"))


def test_spending_under_two_stored_names_is_added_up_once(store):
    store.site.dataset_path("cardio").symlink_to("heart")
    for name, steps in (("heart", 1), ("cardio", 3)):
        approve_at_all_sites(private_study(store, name), f"dataset-{name}")
        spend(f"dataset-{name}", steps)
    study = private_study(store)
    # Four Gaussian steps with a noise multiplier of 4 have epsilon = 1.99, and three have 1.70.
    assert "epsilon = 4 for all studies together. Earlier training has spent at most 2 of it" in review_of(study)
    (run,) = approve_at_all_sites(study, "dataset-heart").runs
    assert spend(create_project(run, run.directory).ledger_name, 0) == [1, 3]
    assert Ledger("dataset-cardio").count_updates("swarm", "dataset-heart") == 1


def test_only_the_site_can_raise_the_budget_of_a_dataset(store):
    approve_at_all_sites(private_study(store, epsilon=1), "dataset-heart")
    study = private_study(store, epsilon=8)
    with pytest.raises(ConfigError, match=r'budget for the dataset is 1\. .* "heart" = 8 under \[max_epsilon\]'):
        review_of(study)
    assert "the budget does not limit what it reveals" in review_of(private_study(store, epsilon=None))
    (store.site.path / "site.toml").write_text("[max_epsilon]\nhaert = 8\n")
    with pytest.raises(ConfigError, match="no such dataset"):
        review_of(study)
    (store.site.path / "site.toml").write_text('[max_epsilon]\n"heart" = 8\n')
    assert "epsilon = 8 for all studies together. Earlier training has spent none" in review_of(study)


def test_only_the_decisions_of_this_site_determine_the_budget(store):
    decline_study(approve_at_all_sites(private_study(store, epsilon=8), "dataset-heart"), "")
    kept = approve_at_all_sites(private_study(store, epsilon=1), "dataset-heart")
    store.add(signed(store.site, Refusal(study=kept.id, reason="")))
    assert "epsilon = 1 for all studies together" in review_of(private_study(store, epsilon=0.5))


def test_a_corrected_proposal_takes_over_the_name_but_not_the_reading_of_its_review(store):
    first = receive(store, proposal(dataset="heart"))
    text = review_of(first)
    store.add(signed(store.site, Refusal(study=first.id, reason="")))
    second = receive(store, proposal(dataset="heart", nonce=1), at=2)
    assert find_study(store, "cad").id == second.id
    assert (find_study(store, f"cad-{first.id[:8]}").directory / "REVIEW.md").read_text() == text
    with pytest.raises(ReviewDocumentChangedError):
        review_of(second)
    assert second.id in review_of(second)


def test_a_correction_that_arrives_before_the_withdrawal_is_named_in_the_error(store):
    first, second = (receive(store, proposal(nonce=number), at=number) for number in (1, 2))
    assert (first.name, second.name) == ("cad", f"cad-{second.id[:8]}")
    store.add(signed(store.site, Refusal(study=first.id, reason="")))
    with pytest.raises(ConfigError, match=f"study approve {second.name}"):
        approve_study(find_study(store, "cad"), YES, dataset=None, sandboxed=False)
