"""Every combination of features is either refused by name, or gives its users the right model."""

import os
import re
from itertools import combinations, product

import pytest

from swarmp2p import ConfigError
from swarmp2p.ml.merge.registry import BUILTIN_RULES
from swarmp2p.ml.merge.training_methods import DEFAULT_PARAMETERS_BY_TRAINING_METHOD
from tests.combinations.cases import FEATURES, Case, draw_case, find_conflict, list_pairwise_cases, list_refused_cases

pytestmark = pytest.mark.integration

SAMPLE_SIZE = 20
RANDOM_CASES = 300
REGRESSIONS = [
    # A restarted member took its ordinary updates for oversized ones, because the rule keeps the model small.
    Case(rule="fedadam", pacing="endless", size=2, sites="unscaled"),
    Case(rule="norm_clipping", pacing="endless", size=2, sites="unscaled"),
    # An update after the end of a budget kept its full weight.
    Case(privacy="short_budget", size=2),
    # Two merges of withheld updates were reported as training that changes nothing.
    Case(pacing="endless", size=2, sites="unscaled", event="more_rounds", scores="flat"),
    # A swarm without an end waited for only half of the stated training time.
    Case(pacing="endless", size=3, sites="large_site"),
    # After a rollback to a merge of withheld updates, the first limit no longer grew.
    Case(rule="flower_fedadam", pacing="endless", size=2, sites="unscaled", event="rollback", scores="flat"),
    # After such a merge, SCAFFOLD canceled the gradients.
    Case(method="scaffold", pacing="endless", size=2, sites="unscaled"),
    # A healthy update was called oversized beside the rounding errors of a member that had finished.
    Case(rule="fedadam", codec="bf16", privacy="short_budget", size=2, sites="unscaled"),
    # A newcomer's update ended the wait for a slow site.
    Case(pacing="endless", size=2, sites="large_site", event="late_join", seed=1),
    # The founder asked for a replaced device to come back for the final model.
    Case(size=2, event="replacement"),
]


def select_cases():
    """Return the cases that the environment variable COMBINATIONS lists, or else the sample for CI."""
    selected = []
    for word in os.environ.get("COMBINATIONS", "sample").split():
        if word == "sample":
            selected += REGRESSIONS + [draw_case(seed) for seed in range(SAMPLE_SIZE)]
        elif word == "pairs":
            selected += list_pairwise_cases()
        elif word == "random":
            selected += map(draw_case, range(RANDOM_CASES))
        else:
            selected.append(Case.parse(word))
    return selected


@pytest.mark.parametrize("case", select_cases(), ids=str)
async def test_the_users_get_the_right_model(virtual_time, play, case):
    try:
        await play(case)
    except Exception as error:
        error.add_note(f"To reproduce this, run: make accept-combinations CASES={case}")
        raise


@pytest.mark.parametrize("case", list_refused_cases(), ids=str)
async def test_a_meaningless_pair_is_refused_by_name_before_training(virtual_time, play, case):
    with pytest.raises(ConfigError) as refusal:
        await play(case)
    for pattern in find_conflict(case).names:
        assert re.search(pattern.format(**case._asdict()), str(refusal.value))
    assert not any(learner.steps for learner in play.learners)


def test_the_cases_cover_every_pair_of_every_rule_and_method():
    assert {*FEATURES["rule"]} == {*BUILTIN_RULES}
    assert {*FEATURES["method"]} == DEFAULT_PARAMETERS_BY_TRAINING_METHOD.keys()
    cases = list_pairwise_cases()
    assert not any(map(find_conflict, cases))
    for one, other in combinations(FEATURES, 2):
        covered = {(getattr(case, one), getattr(case, other)) for case in cases}
        for first, second in {*product(FEATURES[one], FEATURES[other])} - covered:
            assert Case(**{one: first, other: second}) in list_refused_cases()
