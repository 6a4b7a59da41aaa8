"""Small apps of each kind, run in this process with the real Flower. The tests play the part of the node."""

import importlib
import os
import sys
from contextlib import ExitStack
from types import SimpleNamespace
from unittest.mock import patch

import numpy as np
import pytest

from interop.acceptance.migration.support import PYTHON
from swarmp2p import ConfigError
from swarmp2p.adapters.flower.app import _prepare_flower
from swarmp2p.adapters.flower.instructions import HASH_TENSOR

pytestmark = [pytest.mark.filterwarnings("ignore::DeprecationWarning"), pytest.mark.short]

MESSAGE_APP = """
import numpy as np
from flwr.app import ArrayRecord, ConfigRecord, Message, MetricRecord, RecordDict
from flwr.clientapp import ClientApp
from flwr.serverapp import ServerApp
from flwr.serverapp.strategy import FedAvg, Result

client, server, seen = ClientApp(), ServerApp(), {"saved": [], "tested": []}
value = lambda arrays: arrays.to_numpy_ndarrays()[0].item()

@client.train()
def train(message, context):
    arrays = ArrayRecord([np.array([value(message.content["arrays"]) + message.content["config"]["step"]])])
    return Message(RecordDict({"arrays": arrays, "m": MetricRecord({"num-examples": 50})}), reply_to=message)

@client.evaluate()
def evaluate(message, context):
    loss = value(message.content["arrays"])
    return Message(RecordDict({"m": MetricRecord({"num-examples": 5, "loss": loss})}), reply_to=message)

class Own(FedAvg):
    def aggregate_train(self, server_round, replies):
        # before
        model, metrics = super().aggregate_train(server_round, replies)
        self.last = value(model)
        # after
        return model, metrics

    def aggregate_evaluate(self, server_round, replies):
        seen["saved"].append(self.last)
        return super().aggregate_evaluate(server_round, replies)
    # loop

@server.main()
def main(grid, context):
    seen["nodes"] = len(grid.get_node_ids())
    test = lambda round_, arrays: seen["tested"].append((round_, value(arrays)))
    result = Own().start(grid, ArrayRecord([np.zeros(1)]), 99, train_config=ConfigRecord({"step": 1}), evaluate_fn=test)
    seen["final"], seen["evaluated"] = value(result.arrays), len(result.evaluate_metrics_clientapp)
"""
OWN_LOOP_APP = MESSAGE_APP.replace(
    "# loop",
    """
    def start(self, grid, initial_arrays, num_rounds, train_config, evaluate_fn):
        out = Result(initial_arrays)
        evaluate_fn(0, out.arrays)
        for n in range(1, num_rounds + 1):
            sent = self.configure_train(n, out.arrays, train_config, grid)
            out.arrays = self.aggregate_train(n, grid.send_and_receive(sent))[0] or out.arrays
            sent = self.configure_evaluate(n, out.arrays, ConfigRecord(), grid)
            if metrics := self.aggregate_evaluate(n, grid.send_and_receive(sent)):
                out.evaluate_metrics_clientapp[n] = metrics
            evaluate_fn(n, out.arrays)
        return out
""",
)
NUMPY_APP = """
import numpy as np
from flwr.client import ClientApp
from flwr.client.numpy_client import NumPyClient
from flwr.common.parameter import parameters_to_ndarrays
from flwr.common.record.recordset import RecordSet
from flwr.common.typing import UserConfig
from flwr.server import Server, ServerApp, ServerAppComponents, SimpleClientManager
from flwr.server.strategy import FedAvg

seen = {"saved": [], "tested": []}
value = lambda parameters: parameters_to_ndarrays(parameters)[0].item()

class Client(NumPyClient):
    def get_parameters(self, config):
        return [np.zeros(1)]

    def fit(self, parameters, config):
        return [parameters[0] + 1], 50, {}

    def evaluate(self, parameters, config):
        loss = parameters[0].item()
        return loss, 5, {}

class Own(FedAvg):
    def aggregate_fit(self, server_round, replies, failures):
        # before
        model, metrics = super().aggregate_fit(server_round, replies, failures)
        seen["saved"].append(value(model))
        # after
        return model, metrics

    def evaluate(self, server_round, parameters):
        seen["tested"].append((server_round, value(parameters)))

class Saving(Server):
    def fit(self, num_rounds, timeout):
        seen["nodes"] = self.client_manager().num_available()
        history, seconds = super().fit(num_rounds, timeout)
        seen["final"], seen["evaluated"] = value(self.parameters), len(history.losses_distributed)
        return history, seconds

client = ClientApp(client_fn=lambda context: Client().to_client())
strategy = Own(fraction_fit=0.1, min_available_clients=50)
server = ServerApp(server_fn=lambda _: ServerAppComponents(Saving(client_manager=SimpleClientManager(), strategy=strategy)))
"""
APPS = {"message": MESSAGE_APP, "loop": OWN_LOOP_APP, "numpy": NUMPY_APP}
each_kind = pytest.mark.parametrize("kind", APPS)


class Member:
    """One of three members. In each round, its client adds 1 to the model, and the merge adds 9 more."""

    def __init__(self, learner, info):
        self.learner, self.info, self.seen = learner, info, sys.modules["small_app"].seen

    def load(self, round_, **tensors):
        self.info.round = round_ + 1
        self.learner.set_weights(self.learner.get_weights() | {"0": np.array([10.0 * round_])} | tensors)
        return self.learner.evaluate() if round_ else None

    def run(self, first=0, last=3):
        metrics = [self.load(first)]
        for round_ in range(first, last):
            self.learner.train(1)
            assert self.learner.get_weights()["0"] == 10 * round_ + 1
            metrics.append(self.load(round_ + 1))
        return metrics[1:]


@pytest.fixture(scope="module")
def flower():
    (packages,) = PYTHON.parents[1].glob("lib/*/site-packages")
    with patch.object(sys, "path", [*sys.path, str(packages)]), patch.dict(os.environ):
        _prepare_flower()
        yield importlib.import_module("swarmp2p.adapters.flower.learner")


@pytest.fixture
def start(flower, tmp_path, monkeypatch):
    """A function that starts a member with an app, in whose source `old` is replaced with `new`."""

    def start_member(kind, old="", new="", local_settings=None):
        assert old in APPS[kind]
        sys.modules.pop("small_app", None)
        (tmp_path / "small_app.py").write_text(APPS[kind].replace(old, new))
        monkeypatch.syspath_prepend(tmp_path)
        info = SimpleNamespace(
            round=1, max_rounds=3, member=1, members=3, simulated=False, address="0x1", sync_interval=1, metric="loss",
            rule="weighted_mean", rule_parameters={"group": 1}, apply="replace",
        )  # fmt: skip
        for module in ("learner", "client"):
            monkeypatch.setattr(f"swarmp2p.adapters.flower.{module}.swarm_info", lambda: info)
        stack.close()
        runtime = flower.FlowerRuntime(tmp_path, {}, {}, lambda: info.members, stack)
        learner = flower.FlowerLearner(runtime, tmp_path, local_settings)
        stack.enter_context(learner._test_state_directory)
        return Member(learner, info)

    components = 'serverapp = "small_app:server"\nclientapp = "small_app:client"'
    (tmp_path / "pyproject.toml").write_text(f"[tool.flwr.app.components]\n{components}")
    monkeypatch.setattr(sys, "dont_write_bytecode", True)
    with ExitStack() as stack:
        yield start_member


@each_kind
@pytest.mark.parametrize("last", [3, 2], ids=["all rounds", "early stop"])
def test_the_apps_own_code_sees_the_swarms_models_and_members(start, kind, last):
    member, models = start(kind, local_settings=[]), [10, 20, 30][:last]
    assert member.run(last=last) == [{"loss": model} for model in models]
    member.learner.finish()
    tested = [*enumerate([0, *models])]
    assert member.seen == {"nodes": 3, "saved": models, "tested": tested, "final": models[-1], "evaluated": last}


@each_kind
@pytest.mark.parametrize("has_trained", [False, True], ids=["restart", "fallen behind"])
def test_missed_rounds_are_neither_saved_nor_tested(start, kind, has_trained):
    member = start(kind)
    if has_trained:
        member.load(0)
        member.learner.train(1)
    member.run(first=2)
    member.learner.finish()
    assert (member.seen["saved"], member.seen["tested"][has_trained:]) == ([30], [(2, 20), (3, 30)])


@each_kind
def test_the_result_after_a_rollback_is_the_swarms_last_model(start, kind):
    member = start(kind)
    member.run()
    assert member.run(first=1, last=2) == [{"loss": 20}]
    member.learner.finish()
    assert (member.seen["saved"], member.seen["final"]) == ([10, 20, 30], 20)


def test_added_rounds_restart_the_script(start):
    member = start("message")
    member.run()
    member.info.max_rounds = 4
    with pytest.raises(RuntimeError, match="has to start again"):
        member.learner.train(1)


OUTLIER_FILTER = "replies = [r for r in replies if {0} <= 2 * np.median([{0} for r in replies])]"
SWALLOWED = "try: super().aggregate_train(server_round, [])\n        except Exception: pass"


@pytest.mark.parametrize(
    ("kind", "old", "new", "message"),
    [
        ("message", "# before", "replies = replies[:2]", "Own.aggregate_train drops or adds replies"),
        ("message", "# before", OUTLIER_FILTER.format("value(r.content['arrays'])"), "Own.aggregate_train lets a"),
        ("numpy", "# before", OUTLIER_FILTER.format("value(r[1].parameters)"), "Own.aggregate_fit lets a value"),
        (
            "loop",
            "train(n, grid.send_and_receive(sent))",
            "train(n, inliers(grid.send_and_receive(sent)))",
            "Own.start",
        ),
        ("message", "# before", SWALLOWED, "drops or adds replies"),
        ("message", "# before", "replies[2].content['m']['num-examples'] = 1", "aggregation weights of replies"),
        ("message", "# before", "for r in replies: return r.content['arrays'], None", "does not pass the replies"),
        ("message", "# before", "FedAvg().aggregate_train(1, replies)", "with another strategy"),
        ("message", "# after", "for r in replies: model['0'] = r.content['arrays']['0']", "changes or discards"),
        ("message", "# loop", "def _check_and_log_replies(self): ...", "Own._check_and_log_replies replaces"),
        ("message", "# loop", "def configure_train(self, *_): return []", "exactly once in each round"),
        ("message", "import numpy", "import flwr; flwr.server.start_server(no_such_option=1); import numpy", "Wrap"),
        ("numpy", "# before", "replies[0][1].parameters.tensors.clear()", "Own.aggregate_fit changes the arrays"),
        ("numpy", "# after", "model = None", "changes or discards"),
        ("numpy", "super().aggregate_fit", "average", "Own.aggregate_fit replaces the built-in"),
        ("loop", "evaluate_fn(n, out.arrays)", "break", "ended after 1 of 3 rounds"),
        ("loop", "evaluate_fn(n, out.arrays)", "out.arrays = initial_arrays", "changes the model before"),
        (
            "loop",
            "self.aggregate_train(n, grid.send_and_receive(sent))[0]",
            "not grid.send_and_receive(sent)",
            "not pass",
        ),
    ],
)
def test_code_that_changes_the_training_is_refused_by_name(start, kind, old, new, message):
    with pytest.raises(ConfigError, match=message):
        start(kind, old, new).run()


@pytest.mark.parametrize(
    ("kind", "old", "new"),
    [
        ("message", "@client.evaluate()", ""),
        ("message", "loss = ", "loss = 1 / 0 + "),
        ("numpy", "def evaluate(self, parameters", "def unused(self, parameters"),
        ("message", '5, "loss"', '0, "loss"'),
        ("numpy", "loss, 5", "loss, 0"),
        ("numpy", "loss = ", "loss = 1 / 0 + "),
    ],
)
def test_training_continues_after_a_missing_or_failed_evaluation(start, kind, old, new):
    member = start(kind, old, new)
    assert member.run() == [None] * 3
    member.learner.finish()
    assert (member.seen["final"], member.seen["evaluated"]) == (30, 0)


def test_different_instructions_stop_a_member_unless_the_setting_is_local(start):
    def merge(local_settings):
        hashes = []
        for step in ("0.5", "1"):
            member = start("message", '"step": 1', f'"step": {step}', local_settings)
            member.load(0)
            member.learner.train(1)
            hashes.append(member.learner.get_weights()[HASH_TENSOR])
        return member.load(1, **{HASH_TENSOR: np.average(hashes, axis=0, weights=[1, 20]).astype(np.int32)})

    assert merge(["step"]) == {"loss": 10}
    with pytest.raises(ConfigError, match=r"different instructions in round 1: config\.step \(here 1\)"):
        merge([])


def test_a_server_app_that_waits_for_more_nodes_starts_with_a_warning(start, caplog):
    start("message", "    test = ", "    while len(grid.get_node_ids()) < 10: pass\n    test = ").run()
    assert "seems to wait for more than the 3 member(s)" in caplog.text
