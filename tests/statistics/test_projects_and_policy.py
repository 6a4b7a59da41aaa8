"""Projects and studies with built-in analyses: their drafts, their reviews, and what a site refuses or pre-approves."""

import hashlib
import re
import sys
import time
import tomllib
from dataclasses import replace

import pandas as pd
import pytest
from click.testing import CliRunner

from interop.support.cli_runner import edit
from swarmp2p.cli import cli
from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.core.errors import ConfigError, SwarmError
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.programs.statistics_program import BUILTIN_SCRIPT
from swarmp2p.project.reviews.approval import ApprovalPrompter
from swarmp2p.project.statistics_site import pin_format_version
from swarmp2p.sandbox.dry_run import TrainingScriptRunner, dry_run_script_on_one_batch
from swarmp2p.statistics.analyses import read_statistics
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.studies.commands import approve_study, create_study
from swarmp2p.studies.documents import site_id
from swarmp2p.studies.monitoring.overview import summarize_study
from swarmp2p.studies.proposals.review import build_study_review
from swarmp2p.studies.proposals.statistics_study import require_suitable_study, save_policy_decision
from swarmp2p.studies.proposals.study_file import build_study
from swarmp2p.studies.site import Site, StatisticsPolicy
from swarmp2p.studies.state import list_studies
from swarmp2p.studies.statistics_policy import apply_policy
from swarmp2p.studies.store import DocumentStore
from swarmp2p.studies.terms import planned_terms
from swarmp2p.testing.local_swarm import local_draft
from tests.statistics.model_sites import simulate_patients
from tests.statistics.programs import CLUSTERED, COLUMNS, DICTIONARY, NAMED_MODELS, REGRESSION, SURVIVAL

KEYS = {name: Key.from_seed(f"site {name}") for name in ("north", "south", "west", "east")}
PATIENTS = simulate_patients(rows=300)
BY_STAGE = ('label = "ill"', 'label = "stage"')
POLICY = StatisticsPolicy(
    datasets=("default",),
    proposers=("north",),
    sites=tuple(KEYS),
    dictionary=hashlib.sha256(DICTIONARY.encode()).hexdigest(),
    monthly_limit=1,
)


def run(*arguments):
    return CliRunner().invoke(cli, [*map(str, arguments)], catch_exceptions=False)


def test_the_built_in_script_is_the_released_one():
    assert (
        hashlib.sha256(BUILTIN_SCRIPT.encode()).hexdigest()
        == "7855fa70f26f29add8fa0eaebbc66504476cc287b89d669daae761104c9bb2f1"
    )


@pytest.mark.integration
def test_a_new_project_is_simulated_without_any_edit(tmp_path, monkeypatch):
    table = PATIENTS.assign(hospital=PATIENTS.site.map(dict(enumerate(["Bern", "Basel", "Chur"]))))
    table.loc[table.hospital == "Chur", "age"] *= 12
    table[["hospital", "age", "stage", "smoker", "ill"]].to_csv(tmp_path / "patients.csv", index=False)
    assert run("new", tmp_path / "study", "--for", "statistics", "--data", tmp_path / "patients.csv").exit_code == 0
    monkeypatch.chdir(tmp_path / "study")
    command = ("simulate", "--partition", "by_column;column=hospital", "--export", "model.safetensors")
    assert "Add --exact" in run(*command).output
    result = run(*command, "--exact")
    assert result.exit_code == 0, result.output
    assert re.findall(r"Warning for (\w+): Check the column '(\w+)'", result.stderr) == [("Chur", "age")]
    results = read_statistics("model.safetensors")
    assert results.site_names == ("Basel", "Bern", "Chur")
    assert results.regression.size == (len(table), table.ill.sum())
    assert [*(tmp_path / "study/simulated/report-exact").glob("*.csv")]

    assert "--compare does not apply" in run("simulate", "--compare").output
    for setting, message in {
        "min_count = 101": r"'site 1' refuses.*100 rows",
        "min_count = 2": "at least 3",
        'share_site_statistics = "yes"': "true or false",
    }.items():
        (tmp_path / "study/data/own.toml").write_text(setting)
        with pytest.raises(ConfigError, match=message):
            run("simulate")


@pytest.fixture
def store(tmp_path):
    """The documents of the site north, which has a table."""
    addresses = tuple(key.address for key in KEYS.values())
    manifest = replace(local_draft(addresses, 4, 5, ()), k_invite=2).with_genesis(b"m" * 32, 1000, b"s" * 32)
    manifest = manifest_with_founder_signatures(manifest, [agree(manifest, key) for key in KEYS.values()])
    save_key(KEYS["north"], tmp_path / "me" / "key")
    (tmp_path / "swarm.toml").write_text(render(manifest.with_contract(1, b"c" * 20)))
    with_names(names_file(tmp_path / "swarm.toml"), {site_id(key.address): name for name, key in KEYS.items()})
    (tmp_path / "data").mkdir()
    PATIENTS[COLUMNS].to_csv(tmp_path / "data" / "patients.csv", index=False)
    return DocumentStore(Site.open(tmp_path))


def draft(store, additions=(), sites=None, name="cohort", statistics="cohort"):
    """Return the proposal and the program of a cohort study, after appending text to some of its files."""
    folder = create_study(store, name, sites=sites, dataset=None, source=None, statistics=statistics)
    (folder / "program" / "data.toml").write_text(DICTIONARY)
    (folder / "program" / "analysis.toml").write_text("version = 3\n[cohort]\n")
    edit(folder / "draft.toml", "Say here what the members train together", "Count")
    for file, text in dict(additions).items():
        if isinstance(text, tuple):
            edit(folder / file, *text)
        else:
            with (folder / file).open("a") as opened:
                opened.write(text)
    program = TrainingScriptBundle.read(folder / "program")
    return build_study(store, ProjectDir(folder), program, 1000), program


def receive(store, plan, program):
    """Store a proposal that this site has not approved, and return it."""
    study_id = store.publish(plan).id
    store.site.save_program(study_id, program)
    store.site.set_study_dir(study_id, plan.name)
    return next(study for study in list_studies(store) if study.id == study_id)


def review(store, *arguments, **options):
    plan, program = draft(store, *arguments, **options)
    study = receive(store, plan, program)
    runner = TrainingScriptRunner(ProjectDir(study.directory), study.directory / "me", False)
    return build_study_review(study, runner, program, "").text


def test_a_study_needs_all_sites_and_masks_their_sums(store):
    plan, program = draft(store)
    require_suitable_study(plan, program, planned_terms(plan, 4))
    assert [*plan.terms] == ["4"]
    assert (planned_terms(plan, 4).masked, planned_terms(plan, 4).min_updates) == (True, 4)
    with pytest.raises(ConfigError, match="`min_sites`"):
        require_suitable_study(
            plan.model_copy(update={"terms": plan.terms | {"3": ""}}), program, planned_terms(plan, 4)
        )


@pytest.mark.integration
@pytest.mark.parametrize(
    ("additions", "message"),
    [
        ({"draft.toml": 'merge.rule = "weighted_mean"'}, "hides each site's sums.*`merge.rule`"),
        ({"draft.toml": ("max_rounds", "min_updates = 3, max_rounds")}, "all 4 sites in every round"),
        ({"draft.toml": "privacy.epsilon = 8"}, "`privacy.epsilon`"),
        ({"draft.toml": ("Count", "Say here what the members train together")}, "placeholder"),
        ({"study.toml": "[grid]\nfold = [0, 1]"}, "no parameters"),
        ({"program/analysis.toml": "bins = 3"}, "unknown key `bins`"),
    ],
)
def test_a_site_refuses_to_review_an_unsafe_study(store, additions, message):
    with pytest.raises(ConfigError, match=message):
        review(store, additions)


@pytest.mark.integration
@pytest.mark.enforces("cannot override this site's disclosure settings")
@pytest.mark.parametrize(
    ("key", "options"),
    [
        ("allow_two_sites", {"sites": ["south"]}),
        ("allow_unstratified_cox", {"additions": {"program/analysis.toml": SURVIVAL + "stratified = false"}}),
    ],
)
def test_a_site_neither_reviews_nor_runs_what_its_settings_rule_out(store, key, options):
    (store.site.path / "data" / "own.toml").write_text(f"{key} = false")
    assert key in review(store, {"program/analysis.toml": SURVIVAL}, name="allowed")
    with pytest.raises(ConfigError, match=f"refuses.*{key} = false"):
        review(store, **options)
    plan, program = draft(store, name="running", **options)
    runner = TrainingScriptRunner(ProjectDir(store.site.path), store.site.path / "me", False)
    with pytest.raises(SwarmError, match=f"{key} = false"):
        dry_run_script_on_one_batch(runner, program, planned_terms(plan, len(plan.sites)), None)


@pytest.mark.enforces("cannot override this site's disclosure settings")
@pytest.mark.parametrize("model", ['formula = "age"', NAMED_MODELS])
def test_a_formula_does_not_evade_the_refusal_of_unstratified_cox_models(store, model):
    (store.site.path / "data" / "own.toml").write_text("allow_unstratified_cox = false")
    with pytest.raises(ConfigError, match="allow_unstratified_cox = false"):
        review(
            store, {"program/analysis.toml": SURVIVAL.replace('predictors = ["age"]', model) + "\nstratified = false"}
        )


def test_the_review_describes_each_named_model_and_its_further_sums(store):
    analysis = f'[cohort]\nby = "stage"\n{REGRESSION}{NAMED_MODELS}{SURVIVAL}{NAMED_MODELS}'
    text = review(store, {"program/analysis.toml": ("[cohort]", analysis)})
    assert text.count("with the formula `smoker * I(age / 10)`") == 2
    for phrase in ("by `stage`", "excluded for each reason", "weighted by the events' times", "multiples of 5"):
        assert phrase in text
    clustered = {"program/analysis.toml": ("[cohort]", CLUSTERED + analysis), "program/data.toml": 'patientId = "mrn"'}
    assert re.search(r"(?s)`mrn`, whose values never leave.*For clustered", review(store, clustered, name="visits"))


def test_the_review_says_what_is_computed_and_disclosed(store):
    (store.site.path / "data" / "own.toml").write_text("min_count = 20")
    text = review(store, {"program/analysis.toml": REGRESSION + "leave_one_site_out = true"})
    for phrase in (
        "No code of the proposer runs",
        "**A logistic regression** of `ill` on `age` and `smoker`",
        "fewer than 20 usable patients",
        "exact totals, before small counts are redacted",
        "Leave-one-site-out validation reveals this site's own sums",
    ):
        assert phrase in text
    assert not re.search("batches|train one model|With two sites", text)
    assert "With two sites, each site learns the other's exact sums" in review(store, sites=["south"], name="pair")
    edited = review(store, {"program/train.py": "print()"}, name="edited")
    assert "No code of the proposer" not in edited
    assert "A malicious training script can leak records" in edited


@pytest.mark.integration
@pytest.mark.parametrize(
    ("additions", "policy", "reason"),
    [
        ({"program/train.py": "\n"}, {}, "not exactly the built-in one"),
        ({"program/numpy.py": "\n"}, {}, "not exactly the built-in one"),
        ({"program/data.toml": "\n"}, {}, "not the approved data dictionary"),
        ({"program/analysis.toml": REGRESSION}, {}, "more than the standard cohort table"),
        ({"program/analysis.toml": 'by = "stage"'}, {}, "more than the standard cohort table"),
        ({"program/analysis.toml": ("[cohort]", 'outcome = "stage"\n[cohort]')}, {}, "not the label"),
        (
            {"program/data.toml": BY_STAGE, "program/analysis.toml": ("[cohort]", 'positive = ["III"]\n[cohort]')},
            {"dictionary": hashlib.sha256(DICTIONARY.replace(*BY_STAGE).encode()).hexdigest()},
            "single out categories",
        ),
        ({"study.toml": '[schedule]\nevery = "1d"\ntimes = 2'}, {}, "not a single, immediate run"),
        ({"study.toml": "expires = 2999-01-01"}, {}, "does not expire within 90 days"),
        ({"study.toml": ('"all"', '["south", "west"]')}, {}, "another set of sites"),
        ({"draft.toml": ("200", "5000")}, {}, "differs from the standard settings"),
        ({"draft.toml": 'merge.rule = "weighted_mean"'}, {}, "hides each site's sums"),
        ({"program/analysis.toml": ("[cohort]", "exact_counts = true\n[cohort]")}, {}, "`exact_counts`"),
        ({"program/analysis.toml": ("[cohort]", 'complete_cases = ["age"]\n[cohort]')}, {}, "`complete_cases`"),
        ({"study.toml": 'chain = "validators"'}, {}, "would start a validator"),
        ({}, {"proposers": ("south",)}, "does not list its proposer"),
        ({}, {"datasets": ("cardio",)}, "does not list its dataset"),
        ({}, {"sites": (*KEYS, "misspelled")}, "another set of sites"),
    ],
)
def test_the_policy_leaves_anything_else_to_a_person(store, additions, policy, reason):
    study = receive(store, *draft(store, additions))
    assert reason in apply_policy(store.site, study.id, POLICY.model_copy(update=policy), False)
    store.refresh()
    assert study.needs_review
    assert reason in summarize_study(study, None)


@pytest.mark.integration
def test_a_draft_readmits_a_crashed_site_quickly_and_can_be_pre_approved(store):
    plan, program = draft(store, statistics="all")
    assert planned_terms(plan, 4).collect_timeout == 30
    assert apply_policy(store.site, receive(store, plan, program).id, POLICY, False) == ""


def test_a_new_study_asks_for_the_event(store):
    first = create_study(store, "first", sites=None, dataset=None, source=None, statistics="cohort")
    fields = '{ name = "age" }, { name = "birth", type = "string", categories = ["low", "not low"] }'
    (first / "program/data.toml").write_text(f'label = "birth"\nfields = [{fields}]')
    second = create_study(
        store, "second", sites=None, dataset=None, source="first", statistics="all", ask=lambda *_: "low"
    )
    assert tomllib.loads((second / "program/analysis.toml").read_text())["positive"] == ["low"]


@pytest.mark.integration
def test_the_policy_approves_within_its_monthly_limit(store):
    old, first, second = (receive(store, *draft(store, name=name)) for name in ("old", "first", "second"))
    save_policy_decision(old, approved=time.time() - 31 * 86400)
    assert apply_policy(store.site, first.id, POLICY, False) == ""
    assert "limit of 1 in 30 days" in apply_policy(store.site, second.id, POLICY, False)
    store.refresh()
    assert (first.needs_review, second.needs_review) == (False, True)


@pytest.mark.long
def test_a_site_below_its_minimum_does_not_approve(store):
    (store.site.path / "data" / "own.toml").write_text("min_count = 301")
    study = receive(store, *draft(store))
    assert "300 rows, and does not contribute with fewer than 301" in apply_policy(store.site, study.id, POLICY, False)
    store.refresh()
    assert study.needs_review


def test_the_policy_leaves_an_undecided_code_to_a_person(store):
    (path,) = (store.site.path / "data").glob("*.csv")
    rows = pd.read_csv(path)
    rows.loc[:4, "age"] = 999
    rows.to_csv(path, index=False)
    assert "'age'" in apply_policy(store.site, receive(store, *draft(store)).id, POLICY, False)


def test_a_version_in_quotation_marks_is_explained():
    with pytest.raises(ConfigError, match="without quotation marks"):
        AnalysisFiles.from_program({"analysis.toml": b'version = "2"', "data.toml": b'fields = [{ name = "a" }]'})


@pytest.mark.integration
def test_only_a_person_decides_about_small_groups_and_hears_of_them_before_the_question(store):
    PATIENTS[COLUMNS].assign(ill=PATIENTS.index < 4).to_csv(store.site.path / "data/patients.csv", index=False)
    study = receive(store, *draft(store))

    def read_until_asked():
        lines = []
        with pytest.raises(SystemExit, match="Approve the review"):
            approve_study(study, ApprovalPrompter(lines.append, sys.exit), dataset=None, sandboxed=False)
        return lines[-1]

    notice = read_until_asked()
    assert "no site gets: cohort (groups)" in notice
    assert re.search(r"(?s)by 'ill' \(yes\).*has not consented", (study.directory / "REVIEW.md").read_text())
    (store.site.path / "data/own.toml").write_text(notice.splitlines()[-1])
    assert "has consented" in read_until_asked()
    consenting = study
    study = receive(
        store,
        *draft(store, {}, ["south", "west"], "fewer"),
    )
    assert "Without your consent" in read_until_asked()
    study = consenting
    rare = (path := store.site.path / "data/patients.csv").read_text()
    PATIENTS[COLUMNS].to_csv(path, index=False)  # A small group could appear after the approval.
    assert "only a person" in apply_policy(store.site, study.id, POLICY, False)
    path.write_text(rare)
    study = receive(store, *draft(store, {"program/analysis.toml": ("version = 3", "version=3")}, name="other"))
    assert "Without your consent" in read_until_asked()
    assert "only a person" in apply_policy(store.site, study.id, POLICY, False)


@pytest.mark.parametrize("text", ["[cohort]", "version = 2\n[cohort]", "'version'=1 # Why\n[cohort]"])
def test_a_proposal_states_the_current_version(text, tmp_path):
    TrainingScriptBundle({"analysis.toml": text.encode(), "data.toml": DICTIONARY.encode()}).write(tmp_path / "program")
    pin_format_version(tmp_path, print)
    assert (tmp_path / "program/analysis.toml").read_text() == "version = 3\n[cohort]"
