"""A fit with fixed sites and tables: small groups cost only their own site's values, and few need a question."""

import re

import numpy as np
import pandas as pd
import pytest
from sklearn.linear_model import LogisticRegression
from sklearn.metrics import roc_auc_score

from swarmp2p import ConfigError
from swarmp2p.adapters.boosting import BoostingLearner
from swarmp2p.ml.boosting.masked_format import unpack
from swarmp2p.ml.boosting.model import Stage, kept_trees, read_stage
from swarmp2p.ml.boosting.omissions import Note, Omissions
from swarmp2p.ml.boosting.schedule import Schedule, scalars
from swarmp2p.ml.boosting.trees import TreeFormat
from swarmp2p.ml.disclosure.exposure import Exposure
from swarmp2p.ml.disclosure.questions import Answer, DecisionNeededError
from swarmp2p.peer.training.learner_capabilities import TrainingPlan
from tests.adapters.test_boosting_masked import assert_is_pooled, draw_tables, make_learners
from tests.long_runs import long_cases


def draw(rng, rows):
    return pd.DataFrame(rng.normal(size=(rows, 6))).add_prefix("lab")


def draw_outcomes(rng, log_odds):
    return np.asarray(rng.random(len(log_odds)) < 1 / (1 + np.exp(-log_odds)), int)


class Swarm:
    """Sites whose operators give the answer `choices[site]`, with masks from three sites on."""

    def __init__(self, sites, choices=(), model=None, *, is_masked=None):
        self.sites = sites
        self.choices = dict(choices)
        self.model = model or dict(sites[0].get_weights())
        self.questions = []
        self.answers = [() for _ in sites]
        self.kind = "masked_sums" if (len(sites) > 2 if is_masked is None else is_masked) else "readable"

    def train(self, place):
        site = self.sites[place]
        site.set_weights(self.model)
        for _ in range(3):
            exposure = Exposure(self.kind, secret=str(place))
            site.use_training_plan(TrainingPlan(place, 1, exposure, answers=self.answers[place]))
            try:
                site.train(1)
                return site.get_weights()
            except DecisionNeededError as error:
                if place not in self.choices:
                    raise
                assert not any(self.model[name].any() for name in ("scaler.mean", "sums.gradients"))
                self.questions.append((place, error.question))
                self.answers[place] += (Answer(error.question.code, self.choices[place]),)
        raise AssertionError("The site does not accept its answers.")

    def run(self, until=Stage.FINISHED):
        for _ in range(200):
            updates = [*map(self.train, range(len(self.sites)))]
            shares = [site.weight if self.kind == "readable" else 1 for site in self.sites]
            means = {name: np.average([each[name] for each in updates], 0, shares) for name in self.model}
            self.model = {
                name: (mean if self.model[name].dtype.kind == "f" else mean.round()).astype(self.model[name].dtype)
                for name, mean in means.items()
            }
            if read_stage(self.model) is until:
                self.sites[0].set_weights(self.model)
                return self.sites[0]
        raise AssertionError("The fit does not end.")


def draw_dialysis(*sites):
    rng = np.random.default_rng(0)
    tables = []
    for rows, on_dialysis in sites:
        x = draw(rng, rows).assign(dialysis=1.0 * (np.arange(rows) < on_dialysis))
        tables.append((x, draw_outcomes(rng, 0.7 * x.lab0 + 2.5 * x.dialysis - 2.5)))
    return tables


@pytest.mark.parametrize("partners", [[(500, 1)], [(500, 1), (300, 0)], [(500, 1), (5, 0), (300, 0)]], ids=len)
def test_one_patient_at_a_partner_does_not_remove_a_common_predictor(partners, caplog):
    tables = draw_dialysis((2000, 300), *partners)
    model = Swarm(make_learners(tables)).run()
    x, y = tables[0]
    assert model.predict_proba(x[:300])[:, 1].mean() == pytest.approx(y[:300].mean(), abs=0.02)
    assert "without these values: A few patients with another value of 'dialysis' than" in caplog.text
    assert not re.search(r"\d (patient|row)", caplog.text)
    (omission,) = model.omissions_
    assert omission.startswith("Some sites withheld")
    assert omission.endswith(": 'dialysis'.")
    ((_, is_affected),) = model.find_affected_rows(x)
    assert (is_affected == x.dialysis).all()


@pytest.mark.parametrize("sites", [2, 3])
def test_the_model_depends_on_a_withheld_value_only_with_consent(sites):
    def fit(dose, consents):
        tables = draw_dialysis((400, 60), (300, 0), (200, 0))[:sites]
        tables[1][0].loc[:1, "dialysis"] = dose
        learners = make_learners(tables)
        learners[1:2] = make_learners(tables[1:2], send_small_groups=consents)
        model = Swarm(learners).run()
        assert Omissions.read(model.get_weights()).notes[Note.CONSENTED] == consents
        return model.coefficients_

    pd.testing.assert_frame_equal(fit(1, False), fit(0.5, False), check_exact=True)
    assert not fit(1, True).equals(fit(0.5, True))


@pytest.mark.parametrize(
    ("sites", "code"), [(2, "2dc56ff29a57e68c5f932810c92ec97a"), (3, "492dc0faf6d5ab17d5549dd4cb7b887c")]
)
@pytest.mark.parametrize("choice", ["without", "consent", "stay_out"])
def test_an_answer_that_release_0_6_0_stored_still_holds(sites, code, choice):
    swarm = Swarm(make_learners(draw_dialysis((400, 60), (300, 2), (200, 0))[:sites]))
    swarm.answers[1] = (Answer(code, choice),)
    model = swarm.run()
    assert Omissions.read(model.get_weights()).notes[Note.CONSENTED] == (choice == "consent")
    assert any("withheld" in omission for omission in model.omissions_) == (choice == "without")
    assert bool(model.failures_) == (choice == "stay_out")


@pytest.mark.parametrize("sites", [2, 3])
@pytest.mark.parametrize("choice", ["without", "consent"])
def test_a_site_is_asked_before_it_leaves_out_a_class(sites, choice):
    rng = np.random.default_rng(0)
    outcomes = [np.arange(200) % 2 for _ in range(sites)]
    outcomes[1][:3] = 2
    swarm = Swarm([BoostingLearner(draw(rng, 200), y, classes=[0, 1, 2], max_trees=0) for y in outcomes], {1: choice})
    model = swarm.run()
    ((_, question),) = swarm.questions
    assert question.groups == ("3 patients with the outcome '2'.",)
    assert question.describe().startswith("A few patients with the outcome '2'.")
    assert any("underestimates" in failure for failure in model.failures_) == (choice == "without")


@pytest.mark.parametrize("sites", [2, 3])
@pytest.mark.parametrize("stage", [Stage.SCALING, Stage.LINEAR])
def test_consent_during_a_fit_applies_from_the_next_one(sites, stage, caplog):
    tables = draw_dialysis((400, 4), (300, 5), (200, 0))[:sites]
    begun = Swarm(make_learners(tables))
    begun.run(stage)
    resumed = Swarm(make_learners(tables, send_small_groups=True), model=begun.model).run()
    pd.testing.assert_frame_equal(resumed.coefficients_, begun.run().coefficients_, check_exact=True)
    assert "'dialysis'" in resumed.omissions_[0]
    assert "Your consent applies from the next fit on." in caplog.text


@pytest.mark.parametrize("sites", [2, 3])
def test_consent_before_the_first_sum_settles_a_question(sites):
    tables = draw_tables((100, 25), (100, 3), (100, 0))[:sites]
    stopped = Swarm(make_learners(tables))
    with pytest.raises(DecisionNeededError):
        stopped.run()
    learners = make_learners(tables, send_small_groups=True)
    assert_is_pooled(Swarm(learners, model=stopped.model).run(), tables)


def test_the_error_of_a_tiny_site_does_not_give_its_size():
    (table,) = draw_dialysis((7, 0))
    with pytest.raises(ConfigError, match="need 12 patients, but there are only a few"):
        make_learners([table])[0].train(1)


@pytest.mark.parametrize("values", [[1.0, 2.0], pd.Categorical(["no", "yes"])], ids=["numbers", "categories"])
def test_the_rows_with_a_withheld_value_are_marked_in_any_coding(values):
    tables = draw_dialysis((400, 60), (300, 2))
    coded = [(x.assign(dialysis=pd.array(values).take(x.dialysis.astype(int))), y) for x, y in tables]
    model = Swarm(make_learners(coded)).run()
    ((_, is_affected),) = model.find_affected_rows(coded[0][0])
    assert (is_affected == tables[0][0].dialysis).all()


def test_a_predictor_that_no_site_can_use_marks_its_patients():
    tables = draw_dialysis((400, 4), (300, 3), (200, 0))
    model = Swarm(make_learners(tables)).run()
    assert "at any site" in model.omissions_[0]
    ((clause, is_affected),) = model.find_affected_rows(tables[0][0])
    assert "not learned" in clause
    assert (is_affected == tables[0][0].dialysis).all()


@pytest.mark.parametrize("sites", [2, 3])
def test_one_empty_cell_is_imputed_and_recorded_without_a_question(sites):
    rng = np.random.default_rng(0)
    tables = [(x, draw_outcomes(rng, x.lab0 - 1)) for x in (draw(rng, 5000) for _ in range(sites))]
    tables[1][0].loc[7, "lab3"] = np.nan
    model = Swarm(make_learners(tables)).run()
    assert model.failures_ == []
    assert model.omissions_ == ["Some sites filled in a few missing values in these columns: 'lab3'."]
    assert not any((values == 5000 * sites - 1).any() for values in model.get_weights().values())
    ((_, is_affected),) = model.find_affected_rows(tables[1][0])
    assert [*np.flatnonzero(is_affected)] == [7]


def test_an_answer_covers_only_the_groups_that_the_operator_saw():
    first = Swarm(make_learners(draw_tables((100, 25), (100, 2))), {1: "consent"})
    first.run(Stage.SCALING)
    second = Swarm(make_learners(draw_tables((100, 25), (100, 1))))
    second.answers = first.answers
    with pytest.raises(DecisionNeededError, match="A few patients with the outcome"):
        second.run()


def test_sites_that_stay_out_do_not_make_a_site_without_a_risk_decide():
    tables = draw_tables((100, 25), (100, 3), (100, 4))
    swarm = Swarm(make_learners(tables), {1: "stay_out", 2: "consent"})
    model = swarm.run()
    assert_is_pooled(model, tables[::2])
    assert "only evaluated" in model.failures_[0]
    assert "can read this site's sums" in swarm.questions[-1][1].risk


@pytest.mark.parametrize("is_masked", [False, True])
def test_a_fit_takes_neither_a_late_site_nor_a_changed_table(is_masked):
    *tables, late = draw_tables((50, 40), (50, 20), (50, 30), (80, 30))
    begun = Swarm(make_learners(tables), is_masked=is_masked)
    begun.run(Stage.LINEAR)
    x, y = tables[2]
    resumed = make_learners([*tables[:2], (x[::-1], y[::-1]), late])
    model = Swarm(resumed, model=begun.model, is_masked=is_masked).run()
    assert_is_pooled(model, tables)
    assert "only evaluated" in model.failures_[0]
    changed = make_learners([*tables[:2], (x[1:], y[1:])], send_small_groups=True)
    with pytest.raises(ConfigError, match="table has changed"):
        Swarm(changed, model=begun.model, is_masked=is_masked).run()


@pytest.mark.parametrize("seed", [0, *long_cases(range(1, 16))])
def test_a_small_cohort_gets_no_trees_that_fit_noise(seed):
    rng = np.random.default_rng(seed)
    x = draw(rng, 20_300)
    y = draw_outcomes(rng, 0.7 * x.lab0 + 0.5 * x.lab1 - 0.4 * x.lab2 - 1.2)
    parts = slice(190), slice(190, 300)
    model = Swarm([BoostingLearner(x[part], y[part], classes=[0, 1]) for part in parts]).run()
    pooled = LogisticRegression().fit(x[:300], y[:300])
    ours, theirs = (roc_auc_score(y[300:], each.predict_proba(x[300:])[:, 1]) for each in (model, pooled))
    assert ours > theirs - 0.002
    assert Omissions.read(model.get_weights()).notes[Note.TREES_SKIPPED]


@pytest.mark.parametrize(("events", "has_trees"), [(194, False), (206, True)])
def test_trees_need_thirty_validation_events(events, has_trees):
    values = np.random.default_rng(0).permutation(np.linspace(-1, 1, 900))
    y = (np.abs(values) >= np.sort(np.abs(values))[-events]) * 1
    sites = [BoostingLearner(values[i::3, None], y[i::3], classes=[0, 1], max_trees=6) for i in range(3)]
    assert bool(Swarm(sites).run().n_trees_) == has_trees


@pytest.mark.parametrize(("events", "required"), [(40, 0.025), (200, 0.005), (5000, 0.001)])
@pytest.mark.parametrize("factor", [0.95, 1.05])
def test_further_trees_need_a_larger_gain_with_fewer_validation_events(events, required, factor):
    schedule = Schedule(TreeFormat(2, 1, 1), max_trees=9, learning_rate=0.5, l2=1)
    merged = schedule.initial_tensors(1, 2, 4) | scalars({"stage": Stage.TREES, "trees.grown": 6, "trees.kept": 3})
    rows = 20 * events
    merged["sums.slots"][0, :2] = [1, np.log10(rows)]
    merged["sums.validation"] = 0.4 * np.array([1, 1 - factor * required])
    merged["sums.events"] = np.array([2 * events, events]) / rows
    assert len(kept_trees(schedule.next_state(merged, may_grow_trees=True))) == (6 if factor > 1 else 3)


@pytest.mark.parametrize("is_masked", [False, True])
def test_the_rounds_of_the_trees_repeat_the_events_of_the_linear_fit(is_masked):
    rng = np.random.default_rng(0)
    tables = [(draw(rng, rows), np.arange(rows) % period == 0) for rows, period in ((400, 2), (240, 3), (160, 4))]
    sites = [BoostingLearner(x, 1 * y, classes=[0, 1], max_trees=6) for x, y in tables]
    swarm = Swarm(sites, is_masked=is_masked)
    for stage in (Stage.LINEAR, Stage.TREES):
        swarm.run(until=stage)
        assert unpack(swarm.model)["sums.events"] * 800 == pytest.approx([0.15 * 480, 0.15 * 320])
