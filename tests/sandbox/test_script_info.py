import json

import pytest

from swarmp2p import ConfigError, swarm_info
from tests.cli.in_process import swarmp2p

SCRIPT = """
import json
import numpy as np
import swarmp2p

class Learner:
    weight = 1

    def log(self, call):
        info = swarmp2p.swarm_info()
        values = [call, info.round, info.max_rounds, info.member, info.members, info.simulated, info.address]
        with open("results/calls", "a") as file:
            print(json.dumps([*values, info.rule, info.rule_parameters["momentum"], info.apply]), file=file)

    def use_training_plan(self, plan):
        with open("results/plan", "w") as file:
            json.dump(plan._asdict(), file)

    def train(self, interval):
        self.log(f"train({interval})")

    def evaluate(self):
        self.log("evaluate")

    def get_weights(self):
        return {"x": np.zeros(2)}

    def set_weights(self, weights):
        pass

swarmp2p.run_learner(Learner())
"""


def test_a_simulated_member_knows_its_round_its_index_and_the_rule(tmp_path):
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    (tmp_path / "project/program/train.py").write_text(SCRIPT)
    options = "--members", 2, "--rounds", 2, "--sync-interval", 1, "--rule", "fedavgm;momentum=0.5", "--no-sandbox"
    assert swarmp2p(tmp_path / "project", "simulate", *options) == 0
    calls = [json.loads(line) for line in (tmp_path / "project/simulated/1/calls").read_text().splitlines()]
    assert [call[:2] for call in calls] == [["train(1)", 1], ["evaluate", 2], ["train(1)", 2], ["evaluate", 3]]
    assert {tuple(call[2:]) for call in calls} == {(2, 1, 2, True, None, "fedavgm", 0.5, "replace")}
    plan = json.loads((tmp_path / "project/simulated/1/plan").read_text())
    assert plan == {"place": 1, "batches": 2, "exposure": ["readable", 1, "0 1"], "earlier_batches": 0, "answers": None}


def test_there_is_no_round_outside_a_training_script():
    with pytest.raises(ConfigError, match="only while a project's training script takes part"):
        swarm_info()
