"""A member's home keeps the tensors that it trains but does not share."""

from contextlib import nullcontext

import pytest
import torch
import trio
from click.testing import CliRunner
from safetensors.torch import load_file

from swarmp2p import LearnerFailed, SchemaMismatch, SwarmCallback, TorchLearner, load_weights, simulate
from swarmp2p.adapters.torch_trainer import BaseTrainerSwarmCallback
from swarmp2p.cli.export import export_command
from swarmp2p.peer.files.personal_weights import PersonalWeightsFile, ScoredPersonalWeights
from swarmp2p.testing.memory_swarm import open_memory_swarm, run_memory_swarm
from tests.cli.released_homes import ARCHIVES

BATCHES = list(torch.randn(5, 8, 4, generator=torch.Generator().manual_seed(0)))
KINDS = {"head": {"share": ["!3.*"]}, "fedbn": {"method": "fedbn"}, "ditto": {"method": "ditto"}}


def make_learner(outputs=1, **options):
    torch.manual_seed(0)
    model = torch.nn.Sequential(
        torch.nn.Linear(4, 4).requires_grad_(False),
        torch.nn.Linear(4, 4),
        torch.nn.BatchNorm1d(4),
        torch.nn.Linear(4, outputs),
    )
    optimizer = torch.optim.SGD([each for each in model.parameters() if each.requires_grad], 0.05)

    def step(x):
        optimizer.zero_grad()
        (model(x) - x[:, :1]).square().mean().backward()
        optimizer.step()

    return TorchLearner(model, BATCHES, step, weight=40, optimizer=optimizer, **options)


def own_state(learner):
    if learner.method.name != "ditto":
        return learner.model.state_dict()
    with learner.personal():
        return {name: tensor.clone() for name, tensor in learner.model.state_dict().items()}


async def finish(swarm, learner):
    async with swarm.peer("north", learner) as peer:
        await peer.run()
    return learner


@pytest.mark.parametrize("kind", KINDS)
async def test_restarts_give_the_personal_model_of_an_uninterrupted_training(autojump_clock, kind):
    uninterrupted = make_learner(**KINDS[kind])
    async with open_memory_swarm(uninterrupted, ["north"], rounds=4, sync_interval=3) as swarm:
        await finish(swarm, uninterrupted)
    first = make_learner(**KINDS[kind])
    async with open_memory_swarm(first, ["north"], rounds=4, sync_interval=3) as swarm:
        with trio.CancelScope() as power:

            def switch_off(step, round_, rank):
                if (step, round_) == ("train", 3):
                    power.cancel()

            async with swarm.peer("north", first, on_step=switch_off) as peer:
                await peer.run()
        assert power.cancelled_caught
        for _ in ("resumes", "starts after the end"):
            restarted = await finish(swarm, make_learner(**KINDS[kind]))
            torch.testing.assert_close(own_state(restarted), own_state(uninterrupted))


def test_only_trained_tensors_are_saved_and_none_of_them_is_shared(tmp_path):
    run_memory_swarm({"north": make_learner(share=["1.*", "2.*"])}, folder=tmp_path, rounds=1)
    (file,) = (tmp_path / "north/personal").glob("?" * 40 + ".safetensors")
    assert load_file(file).keys() == {"3.weight", "3.bias"}
    assert not load_file(file).keys() & load_weights(tmp_path / "north", shared_only=True).keys()
    assert not file.parent.stat().st_mode & 0o077


@pytest.mark.parametrize("share", [None, "trainable"])
def test_a_member_that_shares_all_it_trains_saves_nothing(tmp_path, share):
    run_memory_swarm({"north": make_learner(share=share)}, folder=tmp_path, rounds=1)
    assert not list(tmp_path.glob("north/personal*"))


def test_a_new_swarm_in_the_same_folder_starts_without_the_earlier_layers(tmp_path):
    learners = [make_learner(**KINDS["head"]) for _ in range(2)]
    for learner in learners:
        run_memory_swarm({"north": learner}, folder=tmp_path, rounds=1)
    torch.testing.assert_close(*map(own_state, learners))


@pytest.mark.parametrize("is_damaged", [False, True])
async def test_a_file_that_cannot_be_restored_is_named_and_kept(autojump_clock, tmp_path, is_damaged):
    learner = make_learner(**KINDS["head"])
    async with open_memory_swarm(learner, ["north"], rounds=1, folder=tmp_path) as swarm:
        await finish(swarm, learner)
        (file,) = (tmp_path / "north/personal").glob("?" * 40 + ".safetensors")
        if is_damaged:
            file.write_bytes(file.read_bytes()[:-1])
        content = file.read_bytes()
        with pytest.raises(LearnerFailed, match=f"personal layers from {file}"):
            await finish(swarm, make_learner(1 if is_damaged else 2, **KINDS["head"]))
    assert file.read_bytes() == content


def test_the_first_version_of_the_format_still_opens():
    path = ARCHIVES / "personal/1.safetensors"
    saved = load_file(path)
    learner = make_learner(share=["!3.*"], method="ditto")
    learner.load_personal_weights(path)
    assert torch.equal(learner.model[3].weight, saved["3.weight"])
    assert torch.equal(own_state(learner)["1.weight"], saved["swarmp2p.ditto/1.weight"])


def test_the_first_layout_of_a_home_still_has_the_layers_of_each_model():
    home = ARCHIVES / "personal/home-1"
    (best,) = home.glob("personal/*.best.safetensors")
    latest = best.with_name(best.name.replace(".best", ""))
    contract = bytes.fromhex(latest.stem.removeprefix("0x"))
    learner = make_learner(share=["!3.*"])
    file = PersonalWeightsFile(home, contract)
    for restore, path in ((file.restore, best), (file.restore_latest, latest)):
        restore(learner)
        assert torch.equal(learner.model[3].weight, load_file(path)["3.weight"])
    scored = ScoredPersonalWeights(home, contract, None, bytes, lambda: None)
    paths = sorted(home.glob("personal/scored/*"))
    assert paths
    assert [scored.find(bytes.fromhex(path.stem.partition("-")[2])) for path in paths] == paths


class Worsening:
    """An `evaluate` by which the first merged model is the best. It notes the personal head of each scored body."""

    def __init__(self):
        self.model = None
        self.heads = {}

    def __call__(self):
        body = int(self.model[2].num_batches_tracked)
        self.heads.setdefault(body, []).append(self.model[3].weight.tolist())
        return body

    def learner(self, **options):
        learner = make_learner(evaluate=self, share=["!3.*"], **options)
        self.model = learner.model
        return learner


@pytest.mark.parametrize("method", ["fedavg", "ditto"])
async def test_the_best_model_is_scored_with_its_own_layers_also_after_a_restart(autojump_clock, tmp_path, method):
    options = {"rounds": 4, "sync_interval": 3, "metric": "loss"}
    uninterrupted = make_learner(share=["!3.*"], method=method)
    async with open_memory_swarm(uninterrupted, ["north"], **options) as swarm:
        await finish(swarm, uninterrupted)
    evaluate = Worsening()
    first = evaluate.learner(method=method)
    async with open_memory_swarm(first, ["north"], folder=tmp_path, **options) as swarm:
        with trio.CancelScope() as power:

            def switch_off(step, round_, rank):
                if (step, round_) == ("train", 3):
                    power.cancel()

            async with swarm.peer("north", first, on_step=switch_off) as peer:
                await peer.run()
        restarted = await finish(swarm, evaluate.learner(method=method))
    scored, *rescored = evaluate.heads[min(evaluate.heads)]
    assert rescored
    assert all(head == scored for head in rescored)
    (best,) = tmp_path.glob("north/personal/*.best.safetensors")
    assert load_file(best)["3.weight"].tolist() == scored
    assert len([*tmp_path.glob("north/personal/scored/*")]) <= 3
    assert restarted.model[3].weight.tolist() == scored
    restarted.set_weights(load_weights(tmp_path / "north", "latest"))
    restarted.load_personal_weights(best.with_name(best.name.replace(".best", "")))
    torch.testing.assert_close(own_state(restarted), own_state(uninterrupted))


def test_ditto_takes_back_a_personal_model_that_it_has_saved(tmp_path):
    learner = make_learner(method="ditto")
    learner.train(1)
    expected = own_state(learner)
    learner.save_personal_weights(tmp_path / "saved")
    learner.train(1)
    learner.load_personal_weights(tmp_path / "saved")
    torch.testing.assert_close(own_state(learner), expected)


@pytest.mark.integration
def test_a_callback_restores_and_saves_each_model_with_the_layers_that_were_scored_with_it(tmp_path, caplog):
    evaluate = Worsening()
    model = evaluate.learner().model
    optimizer = torch.optim.SGD(model[3].parameters(), 0.05)
    create = {"invite": [], "rounds": 3, "sync_interval": 1, "metric": "loss", "listen": "127.0.0.1:0"}
    options = {"share": ["!3.*"], "weight": 80, "evaluate": evaluate, "restore_best_weights": True}
    with SwarmCallback(model=model, home=tmp_path / "home", create=create, **options) as callback:
        while not callback.stopped:
            model(BATCHES[0]).square().mean().backward()
            optimizer.step()
            callback.on_batch_end()
    assert model[3].weight.tolist() == evaluate.heads[1][0] != evaluate.heads[3][0]
    for which, body in (("best", 1), ("latest", 3)):
        saved = torch.load(callback.save(tmp_path / "model.pt", which))
        assert saved["3.weight"].tolist() == evaluate.heads[body][0]
    assert load_weights(tmp_path / "home")["3.weight"].tolist() == evaluate.heads[1][0]
    with pytest.raises(SchemaMismatch, match="lacks the personal layers"):
        load_weights(callback.save(tmp_path / "model.safetensors"))


@pytest.mark.integration
def test_the_loop_of_a_trainer_saves_a_complete_state_dict(tmp_path):
    evaluate = Worsening()
    model = evaluate.learner().model
    optimizer = torch.optim.SGD(model[3].parameters(), 0.05)
    create = {"invite": [], "rounds": 2, "sync_interval": 1, "metric": "loss", "listen": "127.0.0.1:0"}
    options = {"home": tmp_path / "home", "create": create, "weight": 80, "evaluate": evaluate}
    callback = BaseTrainerSwarmCallback(None, None, ["!3.*"], options, "fedavg")
    stopped = callback._join_swarm(model, [optimizer], None, None, lambda: None)
    while not stopped:
        model(BATCHES[0]).square().mean().backward()
        optimizer.step()
        stopped = callback._after_optimizer_step(None, None)
    callback._finish_training()
    saved = torch.load(callback.loop.save(tmp_path / "model.pt"))
    assert saved.keys() == model.state_dict().keys()
    assert saved["3.weight"].tolist() == model[3].weight.tolist() == evaluate.heads[1][0] != evaluate.heads[2][0]


SHARING = KINDS | {"all": {}, "frozen": {"share": "trainable"}}
INCOMPLETE = ("head", "fedbn")


@pytest.mark.parametrize("kind", SHARING)
async def test_every_way_to_a_model_gives_all_of_it_or_refuses(autojump_clock, tmp_path, kind):
    scored = []

    def evaluate():
        scored.append({name: tensor.clone() for name, tensor in learner.model.state_dict().items()})
        return len(scored)

    def assert_restores(weights, expected):
        new = make_learner(**SHARING[kind])
        new.set_weights(weights)
        torch.testing.assert_close(dict(new.model.state_dict()), expected)

    learner = make_learner(evaluate=evaluate, **SHARING[kind])
    home, out = tmp_path / "north", tmp_path / "out.safetensors"
    async with (
        open_memory_swarm(learner, ["north"], rounds=3, sync_interval=3, metric="loss", folder=tmp_path) as swarm,
        swarm.peer("north", learner) as peer,
    ):
        await peer.run()
        exported = await peer.export(tmp_path / "peer.safetensors")
        (streamed,) = [each.weights async for each in peer.models()]
    best, latest = scored[0], scored[-1]
    torch.testing.assert_close(dict(learner.model.state_dict()), best)
    assert_restores(load_weights(home), best)
    assert_restores(load_weights(home, "latest"), latest)
    assert_restores(streamed, latest)
    output = CliRunner().invoke(export_command, ["--home", str(home), "--out", str(out)]).output
    assert ("lacks the personal layers" in output) == (kind in INCOMPLETE)
    assert ("`load_weights(HOME)`" in output) == (kind in INCOMPLETE)
    assert out.read_bytes() == exported.read_bytes()
    torch.testing.assert_close(load_weights(out, shared_only=True), load_weights(home, shared_only=True))
    if kind in INCOMPLETE:
        with pytest.raises(SchemaMismatch, match=r"lacks the personal layers.*shared_only=True"):
            load_weights(out)
    else:
        assert_restores(load_weights(out), best)


def test_a_member_without_validation_data_has_the_layers_of_the_best_model(tmp_path):
    def train(rounds):
        learners = {name: Worsening().learner() for name in ("north", "south")}
        learners["east"] = make_learner(share=["!3.*"])
        run_memory_swarm(learners, folder=tmp_path / str(rounds), rounds=rounds, sync_interval=3, metric="loss")
        return dict(learners["east"].model.state_dict())

    torch.testing.assert_close(train(3), first := train(1))
    assert load_weights(tmp_path / "3" / "east")["3.weight"].tolist() == first["3.weight"].tolist()


@pytest.mark.parametrize("kind", SHARING)
def test_a_simulation_leaves_complete_learners_and_a_file_that_lists_what_it_lacks(tmp_path, kind):
    def train(rounds):
        losses = iter(range(rounds))
        learner = make_learner(evaluate=lambda: next(losses), **SHARING[kind])
        simulate(lambda: learner, members=1, rounds=rounds, metric="loss").save(tmp_path / "model.safetensors")
        return dict(learner.model.state_dict())

    torch.testing.assert_close(train(3), train(1))
    with pytest.raises(SchemaMismatch, match="lacks the personal layers") if kind in INCOMPLETE else nullcontext():
        load_weights(tmp_path / "model.safetensors")
