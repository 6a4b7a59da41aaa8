import shutil
import threading
from pathlib import Path

import numpy as np
import pytest

from swarmp2p import register_checkpoint
from swarmp2p.core.errors import ConfigError
from swarmp2p.sandbox.training_state import TrainingStateKeeper

RELEASED = Path(__file__).parents[2] / "interop/released/training_state/1"


class Script:
    """One start of a script whose state is a step counter. Models are short texts."""

    def __init__(self, folder, swarm="ab", ranks=1, name="counter"):
        self._model, self.state = folder / "model", {"step": 0}
        self.keeper = TrainingStateKeeper(folder / "state", swarm, ranks=ranks)
        self.keeper.register({name: self.state})

    def load(self, model):
        self._model.write_text(model)
        self.keeper.before_loading_model(self._model)
        return self.state["step"]

    def train(self, *models):
        for model in models:
            self.load(model)
            self.keeper.before_training()
            self.state["step"] += 10
            self.keeper.save()


@pytest.mark.parametrize(("model", "step"), [("c", 20), ("d", 30)])
def test_a_restart_resumes_before_an_interval_only_if_it_repeats_it(tmp_path, model, step):
    Script(tmp_path).train("a", "b", "c")
    assert Script(tmp_path).load(model) == step
    assert len([*(tmp_path / "state").glob("*.pickle")]) == 2


@pytest.mark.parametrize("model", ["a", "b", "c"])
def test_a_reset_reaches_the_saved_state_of_a_script_that_was_off(tmp_path, model):
    first = Script(tmp_path)
    first.state["momentum"] = 9
    first.train("a", "b", "c")
    second = Script(tmp_path)
    second.keeper.reset_with(lambda: second.state.update(momentum=0))
    for script in (second, Script(tmp_path)):
        script.load(model)
        assert script.state == {"step": 30, "momentum": 0}


def test_arrays_and_lists_are_restored_in_place_and_removed_keys_stay_removed(tmp_path):
    first = Script(tmp_path)
    first.state |= {"velocity": np.full(2, 5.0), "losses": [np.ones(1), 2]}
    first.train("a")
    second, velocity, losses = Script(tmp_path), np.zeros(2), [loss := np.zeros(1)]
    second.state |= {"velocity": velocity, "losses": losses, "warmup": True}
    second.load("b")
    assert (velocity.tolist(), loss.tolist(), losses[1:]) == ([5, 5], [1], [2])
    assert [*second.state] == ["step", "velocity", "losses"]


def test_an_interval_that_was_already_submitted_is_not_repeated(tmp_path):
    Script(tmp_path).train("a")
    restarted = Script(tmp_path)
    assert [restarted.load("a"), restarted.load("b")] == [0, 10]


def test_an_interval_can_be_repeated_several_times(tmp_path):
    Script(tmp_path).train("a", "b")
    for _ in range(3):
        Script(tmp_path).train("b")
    assert [Script(tmp_path).load(model) for model in "bc"] == [10, 20]


def test_a_checkpoint_that_is_not_completed_leaves_the_previous_one(tmp_path):
    script = Script(tmp_path)
    script.train("a")
    script.state["unpicklable"] = threading.Lock()
    with pytest.raises(TypeError):
        script.train("b")
    assert Script(tmp_path).load("b") == 10


def test_the_state_of_another_swarm_is_not_loaded(tmp_path, caplog):
    Script(tmp_path).train("a")
    assert Script(tmp_path, swarm="cd").load("b") == 0
    assert "another swarm" in caplog.text


@pytest.mark.parametrize(("change", "error"), [({"ranks": 2}, "ranks = 1, not 2"), ({"name": "new"}, "does not fit")])
def test_a_state_that_does_not_fit_is_refused(tmp_path, change, error):
    Script(tmp_path).train("a")
    with pytest.raises(ConfigError, match=error):
        Script(tmp_path, **change).load("b")


def test_a_state_that_could_not_be_restored_is_refused(tmp_path):
    with pytest.raises(ConfigError, match="cannot restore `step`"):
        register_checkpoint(step=0)
    with pytest.raises(ConfigError, match="only in a project's training script"):
        register_checkpoint(state={})
    script = Script(tmp_path)
    script.load("a")
    with pytest.raises(ConfigError, match="after training had started"):
        script.keeper.register({"late": {}})


def test_the_first_version_of_the_format_still_opens(tmp_path):
    shutil.copytree(RELEASED, tmp_path / "state")
    assert [Script(tmp_path).load(model) for model in "bc"] == [10, 20]
