"""The optional parts of duck-typed learners."""

import re
from pathlib import Path
from types import SimpleNamespace

import pytest

import swarmp2p
from swarmp2p.peer.training.learner_capabilities import LearnerCapabilities


@pytest.mark.integration
def test_only_the_wrapper_probes_a_learner():
    probe = re.compile(r"\b(getattr|hasattr)\(\s*[^,]*learner[^,]*,|\boptional_method\b")
    package = Path(swarmp2p.__file__).parent
    probing = [path for path in package.rglob("*.py") if probe.search(path.read_text(encoding="utf-8"))]
    checks_required_methods = package / "common/user_code.py"
    assert sorted(probing) == [checks_required_methods, package / "peer/training/learner_capabilities.py"]


def test_a_learner_may_implement_part_of_a_protocol():
    capabilities = LearnerCapabilities(SimpleNamespace(note_update=print, belongs_to=None, write_weights_into=print))
    assert capabilities.note_update is print
    assert capabilities.privacy_method_names == ["note_update"]
    assert (capabilities.belongs_to, capabilities.privacy_spent, capabilities.streaming) == (None, None, None)


def test_attributes_that_a_learner_gains_later_are_found():
    capabilities = LearnerCapabilities(learner := SimpleNamespace())
    assert not any((capabilities.supports_privacy_budget, capabilities.privacy_spent, capabilities.has_finished()))
    learner.privacy_budget, learner.privacy_spent, learner.finished = None, dict, True
    assert all((capabilities.supports_privacy_budget, capabilities.privacy_spent, capabilities.has_finished()))


@pytest.mark.parametrize(("weight", "finished"), [(3, False), (lambda: 3, lambda: False)])
def test_weight_and_finished_may_be_values_or_methods(weight, finished):
    capabilities = LearnerCapabilities(SimpleNamespace(weight=weight, finished=finished))
    assert (capabilities.read_weight(), capabilities.has_finished()) == (3, False)


def test_unrelated_attributes_with_the_same_names_are_ignored():
    capabilities = LearnerCapabilities(SimpleNamespace(method="lbfgs", untrained=True, packages_in_use=dict))
    assert capabilities.training_method.is_plain
    assert (capabilities.untrained, capabilities.is_subprocess) == (None, False)
