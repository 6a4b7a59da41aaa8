"""Selecting the swarm's main metric from a trainer's evaluation results."""

import pytest

from swarmp2p import ConfigError, LearnerFailed
from swarmp2p.adapters.training_loop import copy_metric_to_main_metric_name, require_same_direction
from swarmp2p.control.terms.manifest import Metric

ACCURACY = Metric("accuracy", True, None, 0.0)


def test_selected_metric_is_copied_to_the_main_metric_name() -> None:
    assert copy_metric_to_main_metric_name({"val_acc": 0.5}, "val_acc", ACCURACY) == {
        "val_acc": 0.5,
        "accuracy": 0.5,
    }
    with pytest.raises(LearnerFailed, match=r"do not include the metric val_acc\. Provide validation data"):
        copy_metric_to_main_metric_name({}, "val_acc", ACCURACY)


def test_a_result_is_not_reported_as_a_metric_of_the_other_or_of_an_open_direction() -> None:
    unstated = Metric("accuracy", True, None, 0.0, named_only=True)
    require_same_direction("val_acc", unstated)
    require_same_direction("val_score", ACCURACY)
    require_same_direction("val_loss", Metric("loss", False, None, 0.0))
    for name, metric in (("val_loss", ACCURACY), ("val_score", unstated)):
        with pytest.raises(ConfigError, match="with the highest accuracy"):
            copy_metric_to_main_metric_name({name: 0.5}, name, metric)
