"""No ready-made learner gives another member a small site's rows or a rare patient's, and 0.6.0 did."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.adapters.processes import in_processes
from tests.disclosure import callback_view, learner_view
from tests.disclosure.learner_view import LEARNERS, find_learner_leaks
from tests.long_runs import long_cases
from tools.revisions import checkout

pytestmark = pytest.mark.filterwarnings("ignore:__array__ implementation:DeprecationWarning")  # From Keras on torch.

RELEASE = "116b3d5b"
CODECS = ["f16", "int8"]
CALLBACKS = ["torch", "sklearn", "lightning", *long_cases(["numpy", "keras", "jax", "transformers"])]
RELEASED_LEAKS = [
    *((learner, "tiny site") for learner in LEARNERS if learner != "boosting"),
    *(("numpy", "tiny site", codec) for codec in CODECS),
    ("numpy", "one row"),
    ("bayes", "rare class"),
    ("xgboost", "rare class"),
]


@pytest.mark.parametrize("case", ["rare class", "tiny site"])
@pytest.mark.parametrize("learner", LEARNERS)
def test_another_member_recovers_nothing(learner, case):
    assert find_learner_leaks(learner, case) == []


@pytest.mark.parametrize("codec", [None, *CODECS])
def test_a_single_reading_stays_on_its_device_with_any_codec(codec):
    assert find_learner_leaks("numpy", "one row", codec) == []


@pytest.mark.parametrize("codec", [None, *CODECS])
def test_the_search_finds_the_rows_of_a_site_that_consents(codec, monkeypatch):
    monkeypatch.setitem(LEARNERS, "numpy", lambda x, y: learner_view.make_numpy(x, y, send_small_groups=True))
    assert find_learner_leaks("numpy", "tiny site", codec) == ["a tensor is a combination of the secret rows"]


@pytest.mark.parametrize(("rows", "role"), [(4, "few_rows"), pytest.param(12, "trains", marks=pytest.mark.long)])
@pytest.mark.parametrize("callback", CALLBACKS)
def test_a_callback_keeps_only_a_tiny_founder_out(callback, rows, role):
    (seen,) = in_processes("tests.disclosure.callback_view", "find_callback_leaks", (callback, rows))
    assert seen == ([], [role, "trains"])


@pytest.mark.long
@pytest.mark.real_start
def test_the_search_finds_the_leaks_of_release_0_6_0():
    calls = [f"learner_view.find_learner_leaks{case!r}" for case in RELEASED_LEAKS]
    calls += [f"callback_view.find_callback_leaks({name!r})[0]" for name in callback_view.CALLBACKS if name != "jax"]
    program = "import json; from tests.disclosure import callback_view, learner_view\n"
    program += f"print(json.dumps([{', '.join(calls)}]))"
    with checkout(RELEASE) as tree:
        for module in (callback_view, learner_view):
            shutil.copy(module.__file__, tree / "tests/disclosure")
        variables = os.environ | {"PYTHONPATH": str(tree)}
        output = subprocess.check_output([sys.executable, "-c", program], cwd=tree, env=variables)
    leaks = json.loads(output.splitlines()[-1])  # The trainers print their progress.
    assert [call for call, found in zip(calls, leaks, strict=True) if not found] == []
