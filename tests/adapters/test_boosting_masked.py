"""`BoostingLearner` with masks: every row counts, the totals are judged, and a site decides where masks cannot help."""

import numpy as np
import pandas as pd
import pytest

from swarmp2p import ConfigError, simulate
from swarmp2p.adapters.boosted_model import BoostedModel
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.common.rule_spelling import MASKED_SUMS_RULE
from swarmp2p.control.terms.draft import Draft
from swarmp2p.control.terms.manifest_schema import hides_only_sums
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.boosting.schedule import MAX_ROUNDS
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.peer.hosting.learner_defaults import with_learner_defaults
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from swarmp2p.simulation.standard_models import predict_with_standard_models
from swarmp2p.testing.memory_swarm import run_memory_swarm
from tests.adapters.test_boosting import TASKS, describe, make_sites, merge_round, patients, train


def draw_tables(*counts, columns=4):
    """Return a table for each list of class sizes."""
    rng = np.random.default_rng(0)
    labels = [np.repeat(np.arange(len(each)), each) for each in counts]
    return [
        (pd.DataFrame(rng.normal(size=(len(y), columns)) + 2 * np.eye(columns)[y]).add_prefix("x"), y) for y in labels
    ]


def make_learners(tables, classes=2, **options):
    return [BoostingLearner(*table, classes=range(classes), max_trees=0, **options) for table in tables]


def merge_until(stage, sites, model=None):
    """Merge with equal weights and without rounding, and return all merged models."""
    models = [model or dict(sites[0].get_weights())]
    while len(models) == 1 or read_stage(models[-1]) is not stage:
        assert len(models) < MAX_ROUNDS
        for place, site in enumerate(sites):
            site.use_training_plan(TrainingPlan(place, 1, Exposure("masked_sums", secret=str(place))))
            site.set_weights(models[-1])
            site.train(1)
        updates = [site.get_weights() for site in sites]
        models.append(
            {name: np.mean([each[name] for each in updates], 0).astype(x.dtype) for name, x in models[0].items()}
        )
    sites[0].set_weights(models[-1])
    return models[1:]


def fit(sites, model=None):
    merge_until(Stage.FINISHED, sites, model)
    return sites[0]


def assert_is_pooled(model, tables):
    x = pd.concat([x for x, _ in tables], ignore_index=True)
    y = pd.Series(np.concatenate([y for _, y in tables]), dtype="category")
    expected = next(iter(predict_with_standard_models(x, y, x).values()))
    assert model.predict_proba(x) == pytest.approx(expected, abs=0.01)


@pytest.mark.parametrize("task", TASKS)
@pytest.mark.parametrize("rule", [MASKED_SUMS_RULE, "weighted_mean;codec=masked"])
def test_the_fit_is_the_pooled_one_although_one_site_outweighs_the_others(task, rule, caplog):
    sites = make_sites(task, max_trees=0 if rule == MASKED_SUMS_RULE else 9)
    train(sites, rule=rule)
    x, y = patients(task)
    expected = next(iter(predict_with_standard_models(x, y, x).values()))
    assert sites[0].table_predictor()[0](x) == pytest.approx(expected, abs=0.5 if task == "numeric" else 0.005)
    assert (sites[0].failures_, sites[0].n_trees_) == ([], 0)
    assert ("only the linear model" in caplog.text) == (rule != MASKED_SUMS_RULE)


def test_trees_pass_through_the_masks_and_survive_restarts(tmp_path, caplog):
    parts = [slice(site, None, 10) for site in range(10)]  # Their number of trees changes by more than the range.

    def make_learner(member):
        return make_sites(parts=[parts[member]], max_trees=30)[0]

    history = simulate(make_learner, members=10, rounds=MAX_ROUNDS, rule=MASKED_SUMS_RULE, keep_learners=False)
    history.save(tmp_path / "model.safetensors")
    model = BoostedModel.load(tmp_path / "model.safetensors")
    x, y = patients(seed=1)
    assert (model.n_trees_, model.failures_) == (30, [])
    assert (model.predict(x) == y).mean() > 0.9
    assert "malformed" not in caplog.text


@pytest.mark.integration
@pytest.mark.parametrize(("factor", "is_warned"), [(88.4, True), (10, True), (1.8, False), (0.6, False)])
@pytest.mark.parametrize("rule", [MASKED_SUMS_RULE, "weighted_mean"])
def test_the_site_with_a_smaller_unit_is_warned_itself(factor, is_warned, rule, caplog):
    rng = np.random.default_rng(0)
    tables = [pd.DataFrame({"creatinine": rng.lognormal(0, 0.35, rows)}) for rows in (400, 200, 100)]
    tables[2] *= factor
    train(make_learners([(x, np.arange(len(x)) % 2) for x in tables]), rule=rule)
    assert (f"creatinine is {tables[2].creatinine.mean():.4g} at this site" in caplog.text) is is_warned
    assert is_warned or "creatinine" not in caplog.text


def test_scales_are_the_pooled_ones_in_any_unit():
    x = np.random.default_rng(0).uniform(-1, 1, (203, 5)) * [600, 5, 3e6, 1e-9, 1] + [3200, 2000, 1.7e9, 1e-7, 0]
    x[200:, 4] *= 1e6
    sites = make_learners([(part, np.arange(len(part)) % 2) for part in np.split(x, [100, 200])])
    train(sites, rule=MASKED_SUMS_RULE, rounds=14)
    assert [*sites[0].scaling_.deviation] == pytest.approx(x.std(axis=0), rel=1e-3)


@pytest.mark.parametrize(
    "counts", [[(60, 40), (291, 9), (292, 3), (30, 0), (1, 0)], [(50, 40, 9)] * 4], ids=["few events", "rare class"]
)
def test_groups_that_are_small_at_each_site_count_without_consent(counts, caplog):
    model = fit(make_learners(tables := draw_tables(*counts), len(counts[0])))
    assert_is_pooled(model, tables)
    assert model.failures_ + model.omissions_ + caplog.messages == []


def test_the_model_and_its_report_name_what_is_too_small_in_total(tmp_path):
    tables = draw_tables((50, 40, 30), (50, 40, 3), (50, 40, 0))
    for index, (x, _) in enumerate(tables):
        x["ward"] = pd.Categorical.from_codes(np.where(x.index < index, 2, x.index % 2), [*"abc"])
        x["dose"] = (x.index < index) * 17.0
        x["x3"] = x.x3.mask(x.index < index)
    model = fit(make_learners(tables, 3))
    outcome, values, gaps = describe(model, tmp_path).warnings()
    assert "outcome '2'" in outcome
    assert values.endswith(": 'dose', 'ward_c'.")
    assert gaps.endswith(": 'x3'.")
    assert not model.coefficients_.loc[["dose", "ward_c"]].any(axis=None)
    assert not model.get_weights()["sums.groups"].any()
    consenting = fit(make_learners(tables, 3, send_small_groups=True))
    assert consenting.failures_ + consenting.omissions_ == []


def test_a_group_counts_patients_and_not_rows():
    tables = draw_tables((100, 100, 30), (100, 100, 30), (100, 100, 0))
    sites = [make_learners([table], 3, patients=table[0].index // 5)[0] for table in tables]
    assert "outcome '2'" in fit(sites).failures_[0]


def test_a_site_with_the_only_other_cases_decides_before_any_sum():
    tables = draw_tables((50, 40), (50, 0), (50, 0), (50, 3))
    with pytest.raises(ConfigError, match=r"outcome '1'.*whole rows"):
        merge_until(Stage.SCALING, make_learners(tables))
    assert_is_pooled(fit(make_learners(tables[:3]) + make_learners(tables[3:], send_small_groups=True)), tables)
    model = fit(sites := make_learners(tables, stay_out=True))
    assert_is_pooled(model, tables[:3])
    assert [site.only_evaluates for site in sites] == [False, False, False, True]
    assert "only evaluated" in model.failures_[0]
    # Two sites remain, so masks no longer help. Neither has a small group, so neither is asked.
    assert_is_pooled(fit(make_learners(tables[:2]) + make_learners(tables[3:], stay_out=True)), tables[:2])


def test_the_width_is_judged_without_the_largest_partner():
    counts = (300, 300), (20, 20), (20, 20)
    merge_until(Stage.SCALING, make_learners(draw_tables(*counts, columns=40)))
    with pytest.raises(ConfigError, match=r"41 input columns.*only 80.*whole rows"):
        merge_until(Stage.SCALING, make_learners(draw_tables(*counts, columns=41)))
    assert "no site" in fit(make_learners(draw_tables(*counts, columns=400), stay_out=True)).failures_[0]


def test_columns_that_few_patients_have_are_judged_by_those_patients():
    tables = draw_tables(*[(200, 200)] * 4, columns=50)
    for index, (x, _) in enumerate(tables):
        x.iloc[(x.index % 16 > 0) | (index < 3), 4:] = np.nan
    with pytest.raises(ConfigError, match=r"46 input columns.*about 25\b"):
        merge_until(Stage.SCALING, make_learners(tables))
    assert "only evaluated" in fit(make_learners(tables, stay_out=True)).failures_[0]


def test_a_site_whose_only_class_is_left_out_hides_nobody(caplog):
    tables = draw_tables((50, 40, 0), (50, 40, 0), (0, 0, 8), (50, 40, 0))
    with pytest.raises(ConfigError, match="can read this site's sums"):
        merge_until(Stage.SCALING, make_learners(tables[:3], 3))
    caplog.clear()
    assert "only evaluated" in fit(make_learners(tables, 3)).failures_[0]
    assert caplog.text.count("This site trains without") == 1


def test_a_test_that_one_site_does_often_is_learned_without_the_few_results_of_another():
    def fit_with(value):
        tables = draw_tables((100, 100), (50, 40), (50, 40))
        tables[1][0]["x1"] = np.where(tables[1][0].index < 3, value, np.nan)
        tables[2][0]["x1"] = np.nan
        return fit(make_learners(tables))

    model = fit_with(1.5)
    assert model.coefficients_[1].x1 > 1
    assert model.omissions_[0].endswith(": 'x1'.")
    pd.testing.assert_frame_equal(model.coefficients_, fit_with(-2).coefficients_, check_exact=True)


def test_one_of_two_sites_decides_on_its_small_groups():
    tables = draw_tables((50, 40), (50, 9))
    with pytest.raises(ConfigError, match="outcome '1'"):
        train(make_learners(tables), rounds=1)
    train(sites := make_learners(tables[:1]) + make_learners(tables[1:], send_small_groups=True))
    assert_is_pooled(sites[0], tables)
    train(sites := make_learners(tables, stay_out=True))
    assert_is_pooled(sites[0], tables[:1])
    assert "only evaluated" in sites[0].failures_[0]


@pytest.mark.parametrize("version", [1, 2, 3])
@pytest.mark.parametrize("rule", ["weighted_mean", MASKED_SUMS_RULE])
def test_an_earlier_format_is_not_trained(version, rule):
    sites = make_sites()
    sites[0].set_weights(sites[0]._initial_tensors(version) | {"names": sites[0].get_weights()["names"]})
    with pytest.raises(ConfigError, match=r"(?s)no longer trained.*experiment="):
        train(sites, rule=rule)


def test_no_total_has_the_moments_of_only_some_sites():
    tables = draw_tables((50, 40), (50, 40), (1, 0))
    for x, _ in tables[:2]:
        x["x0"] *= 1e6  # At first, only the third site's value fits the unit.
    for model in merge_until(Stage.LINEAR, make_learners(tables)):
        if present := model["scaler.present"][0]:
            mean = np.ldexp(model["scaler.origin"][0] + model["scaler.mean"][0] / present, model["scaler.exponent"][0])
            assert mean != pytest.approx(tables[2][0].x0[0], rel=0.5)


def test_the_rule_and_the_learner_must_agree():
    sites = make_sites()
    model = merge_until(Stage.SCALING, sites)[-1]
    with pytest.raises(ConfigError, match="untrained model of a new"):
        merge_round(sites, model)
    with pytest.raises(ConfigError, match="top=1"):
        train(make_sites(), rule="weighted_mean;codec=masked;hides=sums")


@pytest.mark.parametrize("run", [train, lambda sites: run_memory_swarm(dict(zip("abc", sites, strict=True)))])
def test_sites_with_few_events_count_by_default(run):
    tables = draw_tables([360, 40], [412, 8], [412, 8])
    run(sites := make_learners(tables))
    risks = sites[0].predict_proba(pd.concat([x for x, _ in tables]))[:, 1]
    assert risks.mean() == pytest.approx(56 / 1240, abs=0.001)
    assert (sites[0].finished, sites[0].failures_) == (True, [])


@pytest.mark.parametrize(
    ("settings", "is_masked"),
    [
        ({"members": 3}, True),
        ({"members": 4, "colluders": 2, "min_updates": 4}, True),
        ({"members": 2}, False),
        ({"members": 3, "rule": "weighted_mean"}, False),
        ({"members": 3, "codec": "plain"}, False),
        ({"members": 3, "min_updates": 2}, False),
        ({"members": 3, "colluders": 2}, False),
    ],
)
def test_a_new_swarm_masks_the_sums_unless_its_settings_rule_that_out(settings, is_masked):
    draft = with_learner_defaults(Draft.read(settings), make_sites()[0])
    assert hides_only_sums(draft.value("rule", "weighted_mean")) == is_masked
    assert not is_masked or draft.value("min_updates") == settings["members"]
