"""Handovers that change something, and so have no uninterrupted equal."""

import logging

import numpy as np
import pytest
from safetensors.numpy import save_file

from swarmp2p import load_weights
from swarmp2p.ml.merge.method_tensors import uses_auto
from tests.combinations.interruptions import FOUNDER, Training, open_sites
from tests.combinations.memory_hosting import ContractClient

pytestmark = pytest.mark.integration

OVERFITTING = Training("fedavg", founder_trains=True, turn=0.03)
"""Its first model is the best one."""


@pytest.fixture
def sites(virtual_time, few_threads, tmp_path, caplog):
    yield lambda training=OVERFITTING: open_sites(training, tmp_path, 0, has_own_chain=True)
    warnings = [each.getMessage() for each in caplog.get_records("call") if each.levelno >= logging.WARNING]
    assert not [text for text in warnings if not text.startswith("On this member's validation data")]


async def restart_all(operators, **settings):
    names = [*operators.peers]
    for name in names:
        await operators.stop(name)
    first = {"initial_model": settings.pop("initial_model")} if "initial_model" in settings else {}
    operators.settings |= settings
    await operators.start(FOUNDER, **first)
    for name in names[1:]:
        await operators.start(name)


@pytest.mark.parametrize("founder_trains", [True, False])
@pytest.mark.parametrize(("before", "after"), [("fedavg", "auto"), ("auto", "fedavg")])
async def test_the_method_changes_and_the_best_model_stays(
    virtual_time, sites, tmp_path, before, after, founder_trains
):
    async with sites(Training(before, founder_trains, 0.03)) as operators:
        await operators.begin(3)
        first = (await operators.finish())["north"]
        operators.training = operators.training._replace(method=after)
        change = {"experiment": "next", "start_from": "default"}
        if not founder_trains:
            weights = operators.make_learner(FOUNDER).get_weights()
            save_file(weights, tmp_path / "method.safetensors", getattr(weights, "metadata", None))
            change["initial_model"] = tmp_path / "method.safetensors"
        await restart_all(operators, **change)
        second = await operators.finish()
        assert uses_auto(await operators.peers["north"].context.models.schema()) == (after == "auto")
    for facts in second.values():
        assert (facts["rounds"], facts["best_round"], facts["north.merges"]) == (6, 1, 6)
        assert facts["best[0]"] == first["best[0]"]
        assert facts["latest[0]"] > first["latest[0]"]


async def test_another_metric_chooses_its_own_best_model(virtual_time, sites):
    async with sites() as operators:
        await operators.begin(3)
        await operators.finish()
        await restart_all(operators, experiment="next", start_from="default", metric="error", maximize=False)
        facts = (await operators.finish())["north"]
    assert facts["best_round"] > 3
    assert facts["north.merges"] == 6


async def test_an_experiment_from_the_best_model_has_only_the_contributions_to_that_model(virtual_time, sites):
    async with sites() as operators:
        await operators.begin(3)
        first = (await operators.finish())["north"]
        await restart_all(operators, experiment="next", start_from="default:best", rounds=2)
        facts = (await operators.finish())["north"]
    assert (facts["rounds"], facts["best_round"], facts["north.merges"]) == (5, 1, 3)
    assert facts["latest[0]"] == pytest.approx(first["latest[0]"])


@pytest.mark.parametrize("order", ["roll_back", "continue_swarm"])
async def test_the_founder_returns_to_a_best_model_of_an_earlier_contract(virtual_time, sites, tmp_path, order):
    async with sites() as operators:
        await operators.begin(3)
        await operators.finish()
        best = load_weights(tmp_path / "north", "best")["values"]
        await restart_all(operators, experiment="next", start_from="default", rounds=50)
        founder = operators.peers[FOUNDER]
        await operators.until(lambda: founder.status().merged_rounds)
        if order == "continue_swarm":
            founder.stop_swarm()
            await operators.until(lambda: operators.has_stopped)
        left = founder.context.manifest.contract
        assert getattr(founder, order)().state == "pending"
        await operators.until(lambda: founder.context.manifest.contract != left)
        model = await anext(founder.models())
        assert np.array_equal(model.weights["values"], best)
        merged = founder.status().merged_rounds
        await operators.until(lambda: founder.status().merged_rounds > merged)
        assert founder.status().max_rounds == 50
        assert [(each.action, each.state) for each in founder.orders()] == [("return", "done")]
    assert all(len(models) == 1 for models in operators.models_by_round.values())


async def test_a_move_gets_a_last_merge_that_nobody_has_seen_on_the_chain(virtual_time, sites, monkeypatch):
    finalize = ContractClient.finalize

    async with sites(OVERFITTING._replace(founder_trains=False)) as operators:

        async def finalize_and_switch_off(client, round_, *arguments):
            receipt = await finalize(client, round_, *arguments)
            if round_ == 3:
                client.rpc.is_served = False
                operators.cancel(FOUNDER)
                monkeypatch.setattr(ContractClient, "finalize", finalize)
            return receipt

        monkeypatch.setattr(ContractClient, "finalize", finalize_and_switch_off)
        await operators.begin(3)
        await operators.until(lambda: ContractClient.finalize is finalize)
        await operators.move()
        facts = await operators.finish()
    assert {(each["rounds"], each["north.merges"]) for each in facts.values()} == {(6, 6)}


async def test_a_second_order_for_more_rounds_counts_while_the_first_reopens_the_swarm(virtual_time, sites):
    async with sites(OVERFITTING._replace(turn=5)) as operators:
        await operators.begin(3)
        await operators.finish()
        founder = operators.peers[FOUNDER]
        founder.continue_swarm(1)
        founder.continue_swarm(3)
        operators.settings["rounds"] = 6
        facts = await operators.finish()
    assert {each["rounds"] for each in facts.values()} == {6}
