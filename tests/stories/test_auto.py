"""Trainings with `method="auto"` are moved, extended, exported and switched to or from FedAvg."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import numpy as np
import pytest
from safetensors.numpy import load_file

from swarmp2p import AutoLearner, load_weights
from swarmp2p.common.ports import free_ports
from swarmp2p.ml.merge.method_tensors import MERGES_TENSOR
from swarmp2p.peer.files.saved_models import list_saved_models
from tests.combinations.interruptions import FOUNDER, Descent
from tests.combinations.test_handovers import restart_all
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import list_false_alarms
from tests.stories.support import BATCHES, DEVICES, MOVE, ROWS, SITES, count_merges, watchdog

pytestmark = [pytest.mark.integration, pytest.mark.long]


def make_torch_learner(name, method="auto", *, improves=True):
    """Return a regression whose sites differ in size, inputs and target. Its optimizer has no state."""
    import torch

    from swarmp2p import TorchLearner

    site = [*ROWS].index(name)
    rows = torch.randn(16 * (1 + site), 8, generator=torch.Generator().manual_seed(site)) + site
    model = torch.nn.Linear(8, 1, bias=False)
    torch.nn.init.ones_(model.weight)
    optimizer = torch.optim.SGD(model.parameters(), 1e-4)

    def step(batch):
        optimizer.zero_grad()
        (model(batch) - (3 + site / 2) * batch.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()

    def evaluate():
        return (model.weight - 5).abs().mean().item() if improves else 0.5

    loader = torch.utils.data.DataLoader(rows, batch_size=len(rows))
    return TorchLearner(model, loader, step, evaluate=evaluate, optimizer=optimizer, method=method)


def make_torch_learners(method="auto", names=SITES, **options):
    return {name: make_torch_learner(name, method, **options) for name in names}


def make_wrapped_learners():
    return {name: AutoLearner(Descent(name, turn=0.6)) for name in SITES}


def train_with_fedavg(weights, names, rounds):
    """Return the model after `rounds` of federated averaging from `weights`, computed without any peer."""
    learners = make_torch_learners("fedavg", names).values()
    rows = sum(learner.weight for learner in learners)
    for _ in range(rounds):
        for learner in learners:
            learner.model.load_state_dict(weights)
            learner.train(BATCHES)
        weights = {"weight": sum(learner.weight / rows * learner.model.weight.detach() for learner in learners)}
    return {"weight": weights["weight"].numpy()}


def read_model(sites, name="north"):
    return load_weights(sites.folder / name, "latest", framework="numpy")


def count_auto_merges(sites, name="north"):
    """Return the number of merges that the method has counted in a member's model, or None if it is not in use."""
    _, path = list_saved_models(sites.folder / name, "latest")[0]
    counter = load_file(path).get(MERGES_TENSOR)
    return None if counter is None else counter.item()


def assert_all_have(sites, results, expected):
    for member in results:
        model = read_model(sites, member)
        assert model.keys() == expected.keys(), member
        for name, values in expected.items():
            np.testing.assert_allclose(model[name], values, rtol=1e-5, err_msg=member)


@pytest.mark.parametrize("make_learners", [make_wrapped_learners, make_torch_learners], ids=["AutoLearner", "PyTorch"])
async def test_three_rounds_and_three_after_start_from_equal_six(open_swarm, make_learners):
    async with open_swarm("whole") as whole:
        await whole.found(6, make_learners())
        await whole.wait_for_results()
    async with open_swarm("parts") as parts:
        await parts.found(3, make_learners())
        await parts.wait_for_results()
        await restart_all(parts, **MOVE)
        results = await parts.wait_for_results()
    assert {(result.rounds, result.total_rounds) for result in results.values()} == {(3, 6)}
    assert_all_have(parts, results, read_model(whole))


async def test_a_fedavg_trial_continues_with_auto(open_swarm, caplog):
    async with open_swarm() as sites:
        await sites.found(3, make_torch_learners("fedavg"))
        await sites.wait_for_results()
        trial = load_weights(sites.folder / "north", "latest", framework="torch")
        sites.learners |= make_torch_learners("auto")
        await restart_all(sites, **MOVE)
        results = await sites.wait_for_results()
    assert {result.total_rounds for result in results.values()} == {6}
    assert [count_auto_merges(sites, name) for name in SITES] == [3] * 3
    assert read_model(sites)["weight"].mean() > trial["weight"].mean().item()
    assert not np.allclose(read_model(sites)["weight"], train_with_fedavg(trial, SITES, 3)["weight"], rtol=1e-5)
    assert "plain FedAvg" not in caplog.text


async def test_members_say_how_a_founder_without_a_learner_chooses_auto(open_swarm, tmp_path, caplog):
    from swarmp2p import save_initial_model

    model = make_torch_learner(FOUNDER, "fedavg").model
    save_initial_model(model, tmp_path / "initial.safetensors")
    async with open_swarm() as sites:
        await sites.found(3, make_torch_learners("fedavg", DEVICES), initial_model=tmp_path / "initial.safetensors")
        await sites.wait_for_results()
        sites.learners |= make_torch_learners("auto", DEVICES)
        await restart_all(sites, **MOVE)
        results = await sites.wait_for_results()
    hints = [message for message in caplog.messages if "trains with plain FedAvg" in message]
    assert len(hints) == len(DEVICES)
    assert "save_initial_model" in hints[0]
    assert_all_have(sites, results, train_with_fedavg(model.state_dict(), DEVICES, 6))


async def test_an_auto_trial_continues_with_fedavg(open_swarm, caplog):
    async with open_swarm() as sites:
        await sites.found(3, make_torch_learners("auto"))
        await sites.wait_for_results()
        trial = load_weights(sites.folder / "north", "latest", framework="torch")
        sites.learners |= make_torch_learners("fedavg")
        await restart_all(sites, **MOVE)
        results = await sites.wait_for_results()
    assert {result.total_rounds for result in results.values()} == {6}
    assert count_auto_merges(sites) is None
    assert_all_have(sites, results, train_with_fedavg(trial, SITES, 3))
    assert "has chosen the training method" not in caplog.text


@pytest.mark.parametrize("improves", [False, True], ids=["another contract", "the same contract"])
async def test_an_observer_loads_the_models_of_auto_strictly_across_more_rounds(open_swarm, tmp_path, caplog, improves):
    from swarmp2p import save_initial_model

    serving = make_torch_learner(FOUNDER, "fedavg").model
    save_initial_model(serving, tmp_path / "initial.safetensors", method="auto")
    learners = make_torch_learners("auto", DEVICES, improves=improves) | {"screen": None}
    async with open_swarm() as sites:
        await sites.found(3, learners, initial_model=tmp_path / "initial.safetensors")
        screen = sites.peers["screen"]
        first = [merged async for merged in screen.models()]
        await sites.wait_for_results()
        sites.settings["rounds"] = 5
        sites.founder.continue_swarm(2)
        await sites.until(lambda: screen.status().max_rounds == 5)
        further = [merged async for merged in screen.models()]
        results = await sites.wait_for_results()
    assert (first[-1].round, further[-1].round) == (3, 5)
    assert {result.head for result in results.values()} == {further[-1].cid}
    for merged in first + further:
        serving.load_state_dict(merged.weights, strict=True)
    assert_all_have(sites, results, {"weight": serving.weight.detach().numpy()})
    for kind in ("latest", "best"):
        serving.load_state_dict(load_weights(sites.folder / "screen", kind), strict=True)
    assert count_auto_merges(sites) == 5
    assert "plain FedAvg" not in caplog.text


async def test_reused_learners_train_from_an_export_as_new_ones_do(open_swarm, tmp_path, caplog):
    learners = make_torch_learners()
    async with open_swarm("trial") as trial:
        await trial.found(3, learners)
        await trial.wait_for_results()
        export = await trial.founder.export(tmp_path / "export.safetensors", "latest")
    assert_all_have(trial, SITES, load_file(export))
    async with open_swarm("new") as new:
        await new.found(3, make_torch_learners(), initial_model=export)
        await new.wait_for_results()
    async with open_swarm("reused") as reused:
        await reused.found(3, learners, initial_model=export)
        results = await reused.wait_for_results()
    assert_all_have(reused, results, read_model(new))
    assert read_model(reused)["weight"].mean() > read_model(trial)["weight"].mean()
    assert count_auto_merges(reused) == 3
    assert "plain FedAvg" not in caplog.text


class Interrupted(Exception):
    """The end of a script in the middle of its training."""


@real_peers
@watchdog
def test_callbacks_with_auto_follow_a_running_move_and_get_more_rounds(tmp_path, caplog):
    import torch

    from swarmp2p import SwarmCallback

    names = ["founder", "north", "south"]
    address = f"127.0.0.1:{free_ports(1)[0]}"
    members = []

    def train(name, interrupt_after=None, **options):
        site = names.index(name)
        rows = torch.randn(16 * (1 + site), 8, generator=torch.Generator().manual_seed(site)) + site
        model = torch.nn.Linear(8, 1, bias=False)
        torch.nn.init.ones_(model.weight)
        optimizer = torch.optim.SGD(model.parameters(), 1e-4)
        options |= {"home": tmp_path / name, "weight": len(rows), "timeout": WATCHDOG_SECONDS}
        options["evaluate"] = lambda: (model.weight - 3).abs().mean().item()
        with SwarmCallback(model=model, method="auto", optimizer=optimizer, **options) as callback:
            while not callback.stopped:
                if interrupt_after is not None and len(callback.history) >= interrupt_after:
                    raise Interrupted
                optimizer.zero_grad()
                (model(rows) - 3 * rows.sum(1, keepdim=True)).square().mean().backward()
                optimizer.step()
                callback.on_batch_end()
        return callback.result, model.weight.detach().numpy()

    def start_member(name, ticket):
        members.append(pool.submit(train, name, ticket=ticket, listen="127.0.0.1:0"))

    def run_founder(on_ticket, interrupt_after=None, **settings):
        create = {"invite": names[1:], "metric": "loss", "sync_interval": 4, "on_ticket": on_ticket} | settings
        return train("founder", interrupt_after, create=create, listen=address)

    def check(founders_outcome):
        """Return the founder's result, after checking that every site has trained all rounds with the method."""
        outcomes = [founders_outcome, *(member.result() for member in members[-2:])]
        for name, (result, weights) in zip(names, outcomes, strict=True):
            assert result == founders_outcome[0], name
            assert count_merges(result) == dict.fromkeys(names, result.total_rounds), name
            np.testing.assert_array_equal(
                weights, load_weights(tmp_path / "founder", "latest", framework="numpy")["weight"]
            )
            _, stored = list_saved_models(tmp_path / name, "latest")[0]
            assert load_file(stored)[MERGES_TENSOR].item() == result.total_rounds, name
        return founders_outcome[0]

    with ThreadPoolExecutor() as pool:
        with suppress(Interrupted):
            run_founder(start_member, interrupt_after=3, rounds=500)
        moved = check(run_founder(lambda name, ticket: None, rounds=3, **MOVE))
        continued = check(run_founder(start_member, rounds=5, **MOVE))
    assert (moved.rounds, continued.rounds) == (3, 5)
    assert continued.total_rounds == moved.total_rounds + 2 >= 8
    assert not list_false_alarms(caplog)
