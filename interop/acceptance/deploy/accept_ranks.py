"""Members with several ranks: in project folders and the real sandbox, and embedded under `torchrun`."""

import json
import shutil
import time
from contextlib import ExitStack
from pathlib import Path

import pandas as pd
import psutil
import pytest
import torch
from safetensors.torch import load_file

from interop.acceptance.deploy import ranks_member
from interop.acceptance.deploy.ranks_member import CASES, COLLECTIVE_TIMEOUT, Case, train
from interop.support.cli_runner import Site, edit, maximize_accuracy, tickets_of
from swarmp2p import load_model
from swarmp2p.adapters.torch import save_initial_model
from swarmp2p.common.ports import free_ports
from swarmp2p.testing.local_swarm import local_swarm

BEST = r"Saved the best model to best_model\.safetensors"
ROUNDS = 5


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def make_site(stack, folder, **options):
    site = Site(stack, folder, **options)
    site.variables["OMP_NUM_THREADS"] = "1"
    return site


def new_project(site, template):
    site("new", "project", "--for", template)
    edit(site.cd("project") / "draft.toml", "max_rounds = 20", f"max_rounds = {ROUNDS}")
    return site.folder / "program/train.py"


def assert_same_bytes(actual, expected):
    for name, value in expected.items():
        assert actual[name].dtype == value.dtype, name
        assert actual[name].flatten().view(torch.uint8).equal(value.flatten().view(torch.uint8)), name


def find_ranks(command):
    children = psutil.Process(command.process.pid).children(recursive=True)
    return {int(child.environ()["RANK"]): child for child in children if "RANK" in child.environ()}


def test_ddp_fsdp_accelerate_and_one_rank_share_a_swarm_and_survive_a_killed_rank(stack, tmp_path):
    partners = ["ddp", "fsdp", "accelerate"]
    sites = {name: make_site(stack, tmp_path / name) for name in ("single", *partners)}
    founder = sites["single"]
    shutil.copy(Path(__file__).with_name("ranks_script.py"), new_project(founder, "torch"))
    maximize_accuracy(founder.folder)
    # Rounds wait for all members, however long a busy machine takes to restart one.
    edit(founder.folder / "draft.toml", "timing.interval = 10", "timing.interval = 200")
    edit(founder.folder / "draft.toml", "rounds = { ", "rounds = { min_updates = 4, ")
    commands = {"single": founder.start("open", *partners, "--listen", f"127.0.0.1:{free_ports(1)[0]}")}
    tickets = tickets_of(commands["single"], *partners)
    accepting = [sites[name].start("accept", ticket, "--yes") for name, ticket in zip(partners, tickets, strict=True)]
    for name, command in zip(partners, accepting, strict=True):
        command.ends()
        data, options = sites[name].cd("project") / "data", ["--ranks", "2"]
        (data / "mode.txt").write_text(name)
        if name == "fsdp":
            (data / "own.toml").write_text("ranks = 2\n")
            (data / "interrupt.txt").touch()
            options = []
        commands[name] = sites[name].start("run", "--listen", f"127.0.0.1:{free_ports(1)[0]}", *options)

    commands["fsdp"].until("rank 1 waits to be killed")
    ranks = find_ranks(commands["fsdp"])
    ranks[1].kill()
    commands["fsdp"].until(r"(?s)Restarting the script from the latest aggregated model.*Rank 1 was killed \(SIGKILL\)")
    assert not psutil.wait_procs([*ranks.values()], 60)[1]

    for name, command in commands.items():
        command.until(BEST)
        said = command.interrupt() if name == "single" else command.ends()
        assert said.count("included 4") == ROUNDS, said
        assert said.count("Restarting the script") == (name == "fsdp"), said
    best = load_file(founder.folder / "best_model.safetensors")
    assert not best["3.weight"].equal(load_file(founder.folder / "first_model.safetensors")["3.weight"])
    for name, site in sites.items():
        count, results = 1 if name == "single" else 2, site.folder / "results"
        summaries = [json.loads((results / f"rank{rank}.json").read_text()) for rank in range(count)]
        assert (summaries[0]["ranks"], summaries[0]["steps"]) == (count, ROUNDS * 20)
        assert summaries[0]["seen"][-1][1:] == [True, 1.0]
        assert summaries == summaries[:1] * count
        for rank in range(count):
            assert_same_bytes(load_file(results / f"rank{rank}.safetensors"), best)


@pytest.mark.parametrize(
    ("template", "old", "new"),
    [
        ("lightning", "    logger=False,", '    logger=False, devices=int(__import__("os").environ["WORLD_SIZE"]),'),
        ("transformers", "    disable_tqdm=True,", "    disable_tqdm=True, use_cpu=True,"),
    ],
    ids=["lightning", "transformers"],
)
def test_trainers_run_with_two_ranks(stack, tmp_path, template, old, new):
    site = make_site(stack, tmp_path)
    script = new_project(site, template)
    edit(script, old, new)
    with script.open("a") as file:
        file.write('torch.save(model.state_dict(), f"results/{torch.distributed.get_rank()}.pt")\n')
    site("run", "--local-only", "--ranks", "2")
    (baseline,) = site.folder.glob("*.safetensors")
    for rank in (0, 1):
        assert_same_bytes(torch.load(site.folder / f"simulated/alone/{rank}.pt"), load_file(baseline))


def test_an_embedded_member_under_torchrun(stack, tmp_path, chain_url):
    def start_swarm(name, case, members=("alice",)):
        first = tmp_path / f"{name}.safetensors"
        save_initial_model(case.build(False), first, case.share, method=case.method)
        settings = {"rounds": 3, "sync_interval": 4, "metric": "loss", "grace": 600, "min_updates": len(members)}
        stack.enter_context(local_swarm(first, members, folder=tmp_path / name, rpc=chain_url, **settings))
        return tmp_path / name

    for name, case in (*CASES.items(), ("mistakes", Case("ddp"))):
        start_swarm(name, case)
    slow = start_swarm("slow", Case("ddp"), ("alice", "bob"))
    torchrun = ["-m", "torch.distributed.run", "--nproc-per-node", "2", "--master-addr", "127.0.0.1"]
    job = make_site(stack, tmp_path).start(
        "python", *torchrun, "--master-port", free_ports(1)[0], ranks_member.__file__, tmp_path
    )
    stack.callback(lambda: (job.process.terminate(), job.process.wait()))  # Let torchrun stop its ranks.
    expected = {
        name: train(case, start_swarm(f"one-{name}", case), "alice", slice(None))[1] for name, case in CASES.items()
    }

    job.until("waiting for a slow member")
    delays = [COLLECTIVE_TIMEOUT + 5]

    def step_after_a_delay(callback):
        job.until("the merge is late")
        time.sleep(delays.pop() if delays else 0)  # The ranks must outwait the timeout of their process group.
        callback.on_batch_end()

    _, bob = train(Case("none"), slow, "bob", slice(4), after_step=step_after_a_delay)
    assert "`evaluate` returned 0 on rank 0 and 1 on rank 1" in job.ends()

    reports = [json.loads((tmp_path / f"{rank}.json").read_text()) for rank in (0, 1)]
    assert "must create the SwarmCallback, but rank 1 did not within" in reports[0].pop("alone")
    assert reports[0] == reports[1]
    assert reports[0]["timeouts"] == 1
    assert "Rank 1 passed a different `weight`" in reports[0]["weight"]
    assert "Rank 1 passed a different `evaluate`" in reports[0]["evaluate"]
    assert "missing/swarm.toml" in reports[0]["manifest"]
    assert "Rank 1 has trained different weights than rank 0" in reports[0]["unwrapped"]
    assert "has sharded tensors that the swarm does not share" in reports[0]["save fedprox"]
    for rank in (0, 1):
        assert_same_bytes(load_file(tmp_path / f"slow-{rank}.safetensors"), bob[-1])
    for name, case in CASES.items():
        assert (tmp_path / f"{name}-first.safetensors").read_bytes() == (tmp_path / f"{name}.safetensors").read_bytes()
        for number, reference in enumerate(expected[name]):
            states = [load_file(tmp_path / f"{name}-{rank}-{number}.safetensors") for rank in (0, 1)]
            assert_same_bytes(*states)
            torch.testing.assert_close(states[0], reference, rtol=0, atol=8 * torch.finfo(case.dtype).eps)
        head = load_file(tmp_path / f"{name}-head.safetensors")
        assert_same_bytes(states[1], {key: value for key, value in head.items() if not key.endswith(":c")})
    assert_same_bytes(torch.load(tmp_path / "rank0/bfloat16.pt"), load_file(tmp_path / "bfloat16-head.safetensors"))
    assert not (tmp_path / "rank1/bfloat16.pt").exists()


def test_check_warns_about_a_gpu_that_pytorch_does_not_see(stack, tmp_path):
    """The host is a mount namespace in which /dev/null also appears as an NVIDIA GPU."""
    host = ["bwrap", "--dev-bind", "/", "/", "--dev", "/dev", "--dev-bind", "/dev/null", "/dev/nvidia0", "--"]
    site = make_site(stack, tmp_path, within=host)
    new_project(site, "torch")
    said = site("check")
    assert "warn devices  the training script can access /dev/nvidia0; PyTorch sees no GPU\n" in said
    assert "Warning: This machine has 1 GPU, but PyTorch sees none in the training script." in said
    (result,) = (json.loads(line) for line in site("check", "--json").splitlines() if '"devices"' in line)
    assert result["host_gpu_files"] == result["script_gpu_files"] == ["/dev/nvidia0"]
    assert result["frameworks"] == [{"name": "PyTorch", "gpus": [], "supports_gpus": torch.backends.cuda.is_built()}]
    assert len(result["warnings"]) == 1


def test_a_sharded_model_predicts_what_one_rank_predicts(stack, tmp_path):
    table = pd.DataFrame({"age": [40 + row * 7 % 41 for row in range(200)]})
    table.to_csv(tmp_path / "new.csv", index=False)
    table["outcome"] = (table["age"] > 60).map({True: "yes", False: "no"})
    table.to_csv(tmp_path / "patients.csv", index=False)
    site = make_site(stack, tmp_path)
    site("new", "project", "--for", "torch", "--data", "patients.csv")
    site.cd("project")
    edit(site.folder / "draft.toml", "max_rounds = 20", "max_rounds = 2")
    sharding = "from torch.distributed.fsdp import fully_shard\n\ntorch.distributed.init_process_group('gloo')\n"
    edit(site.folder / "program/train.py", "optimizer = ", f"{sharding}fully_shard(network)\noptimizer = ")
    site("run", "--local-only", "--ranks", "2")
    (model,) = site.folder.glob("*.safetensors")
    model.rename(site.folder / "best_model.safetensors")
    one_rank = load_model(site.folder).predict(tmp_path / "new.csv")
    own = site.folder / "data/own.toml"
    own.write_text("ranks = 2\n" + (own.read_text() if own.exists() else ""))
    pd.testing.assert_frame_equal(load_model(site.folder).predict(tmp_path / "new.csv"), one_rank)
    assert (one_rank["prediction"] == table["outcome"]).mean() > 0.75
