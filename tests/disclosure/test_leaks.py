"""No array that a site really sends describes a few patients, and the same search finds the leaks of earlier releases."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from swarmp2p.ml.boosting.model import Stage
from swarmp2p.tables.patient_split import renumber_patients
from tests.disclosure import training_senders as training
from tests.disclosure.statistics_senders import CASES, find_statistics_leaks
from tests.disclosure.successive_views import CLINIC_PATIENTS, count_suspects, miss_of_departed_case
from tests.long_runs import long_cases
from tools.revisions import checkout

PLANTED = [case for case, (_, planted) in CASES.items() if planted]
RELEASE = "a5528a94"
RELEASED_LEAKS = {
    "statistics_senders.find_statistics_leaks": PLANTED,
    "training_senders.find_model_leaks": ["one event", "rare category", "dose beside arm"],
    "training_senders.find_scaler_leaks": ["sparse column"],
    "training_senders.find_evaluation_leaks": training.EVALUATION_CASES,
}


@pytest.mark.integration
@pytest.mark.parametrize("case", PLANTED)
def test_the_last_round_of_an_analysis_has_no_leak(case):
    assert find_statistics_leaks(case) == []


@pytest.mark.long
@pytest.mark.parametrize("case", CASES)
def test_no_round_of_an_analysis_has_a_leak(case):
    assert find_statistics_leaks(case, slice(None)) == []


@pytest.mark.integration
@pytest.mark.parametrize("case", ["one event", "rare category"])
def test_the_first_gradients_of_the_default_model_have_no_leak(case):
    assert training.find_model_leaks(case) == []


@pytest.mark.long
@pytest.mark.parametrize("case", training.MODEL_CASES)
def test_no_stage_of_the_default_model_has_a_leak(case):
    assert training.find_model_leaks(case, [*Stage][1:]) == []


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *long_cases(range(1, 6))])
def test_intersecting_leaves_does_not_narrow_down_a_sites_only_case(seed):
    assert count_suspects(seed) == CLINIC_PATIENTS


@pytest.mark.integration
@pytest.mark.parametrize("seed", [0, *long_cases(range(1, 20))])
def test_two_fits_give_a_departed_sites_only_case_unless_the_second_has_a_new_split(seed):
    assert miss_of_departed_case(seed, lambda numbers: numbers) < 0.01
    assert miss_of_departed_case(seed, lambda numbers: renumber_patients(numbers, 1)) > 1


@pytest.mark.parametrize("case", training.SCALER_CASES)
def test_the_scaler_has_no_leak(case):
    assert training.find_scaler_leaks(case) == []


@pytest.mark.integration
@pytest.mark.parametrize("case", training.EVALUATION_CASES)
def test_the_evaluation_has_no_leak(case):
    assert training.find_evaluation_leaks(case) == []


@pytest.mark.long
@pytest.mark.real_start
def test_the_search_finds_the_leaks_of_an_earlier_release():
    calls = [f"{function}({case!r})" for function, cases in RELEASED_LEAKS.items() for case in cases]
    program = "import json; from tests.disclosure import statistics_senders, training_senders\n"
    program += f"print(json.dumps([{', '.join(calls)}]))"
    with checkout(RELEASE) as tree:
        shutil.copytree(Path(__file__).parent, tree / "tests/disclosure")
        variables = os.environ | {"PYTHONPATH": str(tree)}
        output = subprocess.run(
            [sys.executable, "-c", program], cwd=tree, env=variables, stdout=subprocess.PIPE, check=True
        )
    leaks = dict(zip(calls, json.loads(output.stdout), strict=True))
    print(*(f"{call}: {found[:2]}" for call, found in leaks.items()), sep="\n")
    assert [call for call, found in leaks.items() if not found] == []


@pytest.mark.long
@pytest.mark.real_start
def test_intersecting_leaves_finds_the_only_case_in_release_0_5_0():
    program = "from tests.disclosure.successive_views import count_suspects; print([*map(count_suspects, range(6))])"
    with checkout("6ea9773b") as tree:
        shutil.copy(Path(__file__).with_name("successive_views.py"), tree / "tests/disclosure")
        variables = os.environ | {"PYTHONPATH": str(tree)}
        suspects = json.loads(subprocess.check_output([sys.executable, "-c", program], cwd=tree, env=variables))
    print(suspects)
    assert min(suspects) < 10


@pytest.mark.long
@pytest.mark.real_start
def test_one_members_view_has_the_leaks_of_release_0_4_0():
    command = [sys.executable, "-m", "pytest", "tests/disclosure/test_member_view.py", "-m", "not long", "--tb=no"]
    with checkout("028d8fb2") as tree:
        for file in Path(__file__).parent.glob("*member_view.py"):
            shutil.copy(file, tree / "tests/disclosure")
        variables = os.environ | {"PYTHONPATH": str(tree), "COLUMNS": "300"}
        output = subprocess.run([*command, "-rf"], cwd=tree, env=variables, capture_output=True, text=True).stdout
    assert sorted(re.findall(r"\[(\w+)\] - .*LEAK", output)) == ["drafted", "product", "stated", "wide"], output
