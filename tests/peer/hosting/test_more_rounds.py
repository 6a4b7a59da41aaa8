"""Raising `rounds` continues the training from the latest model."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

import numpy as np
import pytest

from interop.support.counting_learner import CountingLearner
from swarmp2p import PrivacyBudget, load_weights
from swarmp2p.adapters.training_loop import TrainingLoop
from swarmp2p.common.home import key_of
from swarmp2p.common.rule_spelling import MASKED_SUMS_RULE
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.ml.privacy.ledger import Ledger
from tests.cli.in_process import swarmp2p
from tests.long_runs import long_cases
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes, list_false_alarms

pytestmark = [pytest.mark.integration, real_peers]


class Descent:
    """Descends toward its site's own target. With `improves=False`, its score is flat, so the first model stays the best."""

    def __init__(self, site, improves):
        self.weight = 1 + 2 * site
        self.target = np.random.default_rng(site).normal(3, 1, 8192).astype(np.float32)
        self.values = np.ones(8192, np.float32)
        self.improves = improves

    def train(self, interval):
        self.values = self.values + np.float32(0.01) * (self.target - self.values)

    def evaluate(self):
        return float(self.values.mean()) if self.improves else 0.5

    def get_weights(self):
        return {"values": self.values}

    def set_weights(self, weights):
        self.values = np.array(weights["values"])


def make_auto_learner(site, improves):
    import torch

    from swarmp2p import TorchLearner

    generator = torch.Generator().manual_seed(site)
    rows = torch.randn(16 * (1 + site), 8, generator=generator) + site
    model = torch.nn.Linear(8, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)

    def step(batch):
        optimizer.zero_grad()
        (model(batch) - 3 * batch.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()

    def evaluate():
        return model.weight.sum().item() if improves else 0.5

    loader = torch.utils.data.DataLoader(rows, batch_size=len(rows))
    return TorchLearner(model, loader, step, evaluate=evaluate, optimizer=optimizer, method="auto")


SETTINGS = {
    "mean": {},
    "fedadam-topk": {"rule": "fedadam", "codec": "topk"},
    "topk": {"codec": "topk"},
    "int4": {"codec": "int4"},
    "fedavgm": {"rule": "fedavgm"},
    "elastic": {"apply": "elastic"},
    "auto": {},
}


@pytest.mark.parametrize(
    ("kind", "improves"),
    [
        ("topk", False),
        *long_cases(
            [(kind, improves) for kind in SETTINGS for improves in (False, True) if improves or kind != "topk"]
        ),
    ],
)
def test_six_rounds_plus_six_give_the_weights_of_twelve(tmp_path, kind, improves):
    make_learner = make_auto_learner if kind == "auto" else Descent
    for name, limits in (("whole", [12]), ("parts", [6, 12])):
        homes = Homes(tmp_path / name)
        for rounds in limits:
            with homes:
                founder = homes.create(make_learner(0, improves), members=2, rounds=rounds, **SETTINGS[kind])
                south = homes.join("south", make_learner(1, improves), founder.ticket("south"))
                assert south.run().rounds == founder.run().rounds == rounds
    assert (tmp_path / "parts/south/experiments/default.1").exists() != improves
    whole, parts = (load_weights(tmp_path / name / "south", "latest", framework="numpy") for name in ("whole", "parts"))
    for name, values in whole.items():
        # The members add the server's momentum to their first updates, which changes the order of the roundings.
        np.testing.assert_allclose(parts[name], values, rtol=1e-5 if (kind, improves) == ("fedavgm", False) else 0)


def test_a_limit_that_is_raised_early_keeps_the_members_running_and_needs_their_approval(tmp_path, caplog):
    asked = []
    messages = []
    options = {"experiment": "trial", "approve": lambda terms: asked.append(terms.manifest.max_rounds) or True}
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=1), members=2, rounds=2, experiment="trial")
        homes.join("south", CountingLearner(2, limit=1), founder.ticket("south"), **options)
        homes.wait_for(1, "founder", "south")
    with homes:
        founder = homes.create(
            CountingLearner(1, limit=9), members=2, rounds=4, experiment="trial", on_message=messages.append
        )
        assert str(founder.orders()[-1]).startswith("The order to continue to 4 rounds from the latest model waits")
        south = homes.join("south", CountingLearner(2, limit=9), **options)
        assert [(each.number, each.merged_rounds) for each in south.rounds()][-3:] == [(2, 2), (3, 3), (4, 4)]
        result = founder.run()
        assert result.rounds == founder.status().max_rounds == 4
    assert asked == [2, 4]
    assert "The swarm continues from its latest model, that of round 2." in messages
    assert not list_false_alarms(caplog)
    assert (result.best_round, homes.count("south", "best")) == (1, 1)
    assert {(each.merges, each.possible_merges) for each in result.contributions} == {(4, 4)}
    assert homes.count("south", experiment="trial") == 4
    assert homes.count("south", "best", experiment="trial.1") == 1
    assert swarmp2p(tmp_path, "audit", "founder/experiments/trial.1/swarm.toml", "--home", "founder") == 0


@pytest.mark.long
def test_continue_swarm_takes_the_latest_model_and_a_member_may_refuse(tmp_path, caplog):
    with Homes(tmp_path) as homes:
        founder = homes.create(CountingLearner(1, limit=9), members=2, rounds=2)
        screen = homes.join(
            "screen", None, founder.ticket("screen"), approve=lambda terms: terms.manifest.max_rounds < 3
        )
        homes.join("south", CountingLearner(2, limit=9), founder.ticket("south"))
        founder.run()
        for total in (4, 6):
            founder.continue_swarm(2)
            assert founder.run().rounds == homes.count("founder") == total
        assert screen.run().rounds == homes.count("screen") == 2
    assert "`approve` has not returned True" in caplog.text


@pytest.mark.long
def test_callbacks_that_ran_out_of_epochs_continue(tmp_path):
    def train(site, batches, **options):
        model = CountingLearner(site)
        model.evaluating = nullcontext
        options |= {"sync_interval": 1, "restore_best_weights": False}
        with TrainingLoop(None, model, weight=10 * site, evaluate=model.evaluate, **options) as loop:
            for _ in range(batches):
                model.train(1)
                loop.on_batch_end()
        return model.loaded

    homes = Homes(tmp_path)
    for rounds, expected in ((10, 3), (20, 6)):
        with homes, ThreadPoolExecutor() as pool:
            runs = []

            def start_member(name, ticket, runs=runs, pool=pool):
                runs.append(pool.submit(train, 2, 3, ticket=ticket, home=tmp_path / name, listen="127.0.0.1:0"))

            create = {"invite": ["south"], "rounds": rounds, "on_ticket": start_member, "metric": "accuracy"}
            assert train(1, 3, create=create, home=tmp_path / "founder", listen=homes.address) == expected
            assert runs[0].result() == expected


@pytest.mark.long
def test_a_private_callback_records_its_updates_for_the_swarm_to_which_it_has_followed(tmp_path):
    import torch

    from swarmp2p import TorchLearner
    from swarmp2p.adapters.torch import SwarmCallback

    model = torch.nn.Linear(2, 1)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    homes = Homes(tmp_path)
    home = tmp_path / "founder"
    budget = PrivacyBudget("ward", 8, noise_multiplier=5.0, folder=tmp_path)
    options = {"home": home, "listen": homes.address, "privacy": budget, "weight": 8, "evaluate": lambda: 0.5}
    with homes:
        learner = TorchLearner(model, [torch.ones(1, 2)], lambda _: None, weight=1)
        homes.create(learner, members=1, rounds=2, sync_interval=1, weight=lambda: 0)
    with SwarmCallback(None, model, create={"invite": [], "rounds": 4, "metric": "accuracy"}, **options) as callback:
        data = callback.make_private(optimizer, torch.utils.data.DataLoader(torch.ones(8, 2), batch_size=8))
        while not callback.stopped:
            optimizer.zero_grad()
            model(next(iter(data))).mean().backward()
            optimizer.step()
            callback.on_batch_end()
    for folder in (home / "experiments/default.1", home):
        contract = load_manifest(folder / "swarm.toml").contract
        assert Ledger("ward", tmp_path).count_updates(f"0x{contract.hex()}", f"0x{key_of(home).address.hex()}") >= 2


@pytest.mark.long
def test_a_masked_fit_continues_in_another_contract(tmp_path):
    from tests.adapters.test_boosting_masked import assert_is_pooled, draw_tables, make_learners

    tables = draw_tables((60, 40), (90, 19), (30, 13), columns=2)
    homes = Homes(tmp_path)
    for settings in ({"rounds": 6}, {"rounds": 200, "experiment": "rest", "start_from": "default"}):
        with homes:
            sites = make_learners(tables)
            founder = homes.create(sites[0], members=3, rule=MASKED_SUMS_RULE, **settings)
            names = ("north", "south")
            peers = [homes.join(name, site, founder.ticket(name)) for name, site in zip(names, sites[1:], strict=True)]
            for peer in (*peers, founder):
                peer.run()
    assert (tmp_path / "south/experiments/default").exists()
    assert_is_pooled(sites[2], tables)
