"""The start of a `TrainingLoop`, tested without a swarm."""

import threading
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from swarmp2p.adapters import training_loop
from swarmp2p.adapters.loop_learner import TrainingThreadProxyLearner
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.tensors import WeightsWithMetadata, infer_weights_schema


def test_constructor_rejects_a_weight_of_zero() -> None:
    with pytest.raises(ConfigError, match=r"Invalid value for `weight`: 0\."):
        TrainingLoop("swarm.toml", Mock(), weight=0)


def test_new_loop_closes_only_the_interrupted_loop_with_the_same_home(monkeypatch: pytest.MonkeyPatch) -> None:
    """A loop may train two models, such as a generator and its critic."""
    closed: list[Any] = []
    monkeypatch.setattr(training_loop, "_active_training_loop_thread_local", threading.local())
    monkeypatch.setattr(training_loop, "atexit", Mock())
    monkeypatch.setattr(TrainingLoop, "_close", lambda self, error: closed.append(self))
    one, other, again = (TrainingLoop("swarm.toml", Mock(), weight=1, home=home) for home in ("one", "other", "other"))
    for each in (one, other, again):
        each._peer, each._learner, each._access.terms = MagicMock(), Mock(ended=False), Mock()
    one.on_train_begin()
    other.on_train_begin()
    assert not closed
    again.on_train_begin()
    assert closed == [other]


@pytest.mark.parametrize("on_round", [None, print])
def test_join_is_logged_once_unless_on_round_is_set(on_round: Any, caplog: pytest.LogCaptureFixture) -> None:
    begun = TrainingLoop("swarm.toml", Mock(), weight=1, on_round=on_round)
    begun._peer = MagicMock(status=Mock(return_value=Mock(merged_rounds=0, max_rounds=5)))
    begun._learner, begun._access.terms = Mock(ended=False), Mock()
    with begun:
        pass
    said = [
        message
        for message in caplog.messages
        if "Joined the swarm. To follow its progress, pass on_round=print" in message
    ]
    assert len(said) == (on_round is None)


def test_vocabulary_is_read_once_for_all_updates() -> None:
    words = Mock(spec=["get_vocab"], get_vocab=Mock(return_value={"ill": 0}))
    meeting = TrainingThreadProxyLearner(Mock(get_weights=dict), None, {"vocabulary": words})
    first, second = meeting._read_update_weights(), meeting._read_update_weights()
    assert (
        infer_weights_schema(first).metadata
        == infer_weights_schema(second).metadata
        == WeightsWithMetadata({}, vocabulary=words).metadata
    )
    assert words.get_vocab.call_count == 2


@pytest.mark.parametrize("private", [False, True])
def test_training_on_no_batches_warns_unless_there_is_a_privacy_budget(
    private: bool, caplog: pytest.LogCaptureFixture
) -> None:
    """An exhausted budget has its own message, and may have been spent in an earlier run."""
    ended = TrainingLoop("swarm.toml", Mock(), weight=1)
    ended._may_end_early, ended._learner.ended = private, True
    ended._follow_remaining_rounds("active")
    assert ("has not trained on any batch" in caplog.text) is not private
