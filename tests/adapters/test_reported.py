"""Selecting the swarm's main metric from a trainer's evaluation results."""

import pytest

from swarmp2p import LearnerFailed
from swarmp2p.adapters.training_loop import copy_metric_to_main_metric_name, warn_if_maximizing_loss
from swarmp2p.control.terms.manifest import Metric

ACCURACY = Metric("accuracy", True, None, 0.0)


def test_selected_metric_is_copied_to_the_main_metric_name() -> None:
    assert copy_metric_to_main_metric_name({"val_acc": 0.5}, "val_acc", ACCURACY) == {
        "val_acc": 0.5,
        "accuracy": 0.5,
    }
    with pytest.raises(LearnerFailed, match=r"do not include the metric val_acc\. Provide validation data"):
        copy_metric_to_main_metric_name({}, "val_acc", ACCURACY)


def test_maximizing_a_loss_causes_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    warn_if_maximizing_loss("val_acc", ACCURACY)
    warn_if_maximizing_loss("val_loss", Metric("val_loss", False, None, 0.0))
    assert not caplog.messages
    warn_if_maximizing_loss("val_loss", ACCURACY)
    assert "with the highest val_loss" in caplog.text
