"""`simulate` on a real Ray cluster of two hosts, which are network namespaces without a way out.

Run this file by itself. Ray gives its own processes a fixed 15 seconds to start, which a busy machine exceeds.
"""

import json
import re
import shlex
import shutil
import sys
import tempfile
from contextlib import ExitStack

import pytest

from interop.support.cli_runner import Site
from interop.support.namespaces import ROOT, Namespace
from tests.reader.blocks import blocks_of

pytestmark = pytest.mark.serial

RAY = ROOT / ".tools/ray"
GUIDE = ROOT / "docs/guides/advanced/simulate-at-scale.md"
OWN_PROCESSES_AND_MOUNTS = ("unshare", "--pid", "--fork", "--kill-child", "--mount-proc")
HEAD, OTHER = "10.77.0.1", "10.77.0.2"
COUNT_PACKETS_TO_OUTSIDE = """
table ip watch {
    chain output {
        type filter hook output priority 0;
        ip daddr != { 10.77.0.0/24, 127.0.0.0/8 } counter reject
    }
}
"""
LEARNERS = """
import os
import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset
from swarmp2p.adapters.torch_learner import TorchLearner
from network import build

x = torch.tensor(np.random.default_rng(0).normal(size=(600, 8)), dtype=torch.float32)
data = x, (x.sum(1) > 0).long()


def make_learner(x, y):
    model = build()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.01)

    def step(x, y):
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(model(x), y).backward()
        optimizer.step()

    def evaluate():
        accuracy = (model(x).argmax(1) == y).float().mean()
        has_gpu = bool(os.environ.get("CUDA_VISIBLE_DEVICES"))
        return {"accuracy": accuracy, "host": int(os.environ["HOST"]), "gpu": float(has_gpu)}

    batches = DataLoader(TensorDataset(x, y), batch_size=16, shuffle=True)
    return TorchLearner(model, batches, step, evaluate=evaluate, optimizer=optimizer)
"""
NETWORK = """
from torch import nn


def build():
    return nn.Sequential(nn.Linear(8, 16), nn.BatchNorm1d(16), nn.Dropout(0.2), nn.ReLU(), nn.Linear(16, 2))
"""


class Cluster:
    """Two hosts on which the guide's commands have started Ray. Each has one CPU and claims to have one GPU."""

    def __init__(self, stack, folder):
        self.hosts = head, other = stack.enter_context(Namespace()), stack.enter_context(Namespace())
        head.cable("eth0", other, "eth0")
        for host, address, gateway in ((head, HEAD, OTHER), (other, OTHER, HEAD)):
            host(f"ip address add {address}/24 dev eth0")
            host("nft -f -", COUNT_PACKETS_TO_OUTSIDE)
            host(f"ip route add default via {gateway}")  # Without a route, an attempt would send no packet to count.
        ray_files = stack.enter_context(tempfile.TemporaryDirectory())  # Socket paths must be short.
        self.user = Site(stack, folder / "user", within=head.within)
        variables = {"PYTHONPATH": str(RAY), "RAY_TMPDIR": ray_files}
        self.user.variables |= variables | {"HOST": "0", "TMPDIR": str(self.user.folder)}
        (self.user.folder / "learners.py").write_text(LEARNERS)
        (self.user.folder / "network.py").write_text(NETWORK)

        first, second = (block.body.strip().replace("HEAD", HEAD) for block in blocks_of(GUIDE))
        self.nodes = []
        for number, (host, command) in enumerate(zip(self.hosts, (first, second.splitlines()[0]), strict=True), 1):
            # All of a host's processes end with it, and it sees neither the user's code nor the simulation's files.
            site = Site(stack, folder / f"host-{number}", within=[*host.within, *OWN_PROCESSES_AND_MOUNTS])
            site.variables |= variables | {"HOST": str(number)}
            if self.nodes:
                for home in (site.folder, self.user.folder):
                    shutil.copytree(folder / "host-1/.ray", home / ".ray")
            (site.folder / "start.sh").write_text(
                f"mount -t tmpfs none {self.user.folder}\n"
                f'ray() {{ {shlex.quote(sys.executable)} -m ray.scripts.scripts "$@"; }}\n'
                f"{command} --num-cpus 1 --num-gpus 1 --object-store-memory 100000000\n"
                "echo The host is ready.\n"
                "exec sleep infinity\n"
            )
            self.nodes.append(site.start("python", "-c", "import os; os.execlp('bash', 'bash', '-e', 'start.sh')"))
            self.nodes[-1].until("The host is ready")

    def start_simulation(self, *options):
        return self.user.start("simulate", "learners:make_learner", "--data", "learners:data", "--members", 4, *options)

    def simulate(self, *options):
        output = self.start_simulation("--rounds", 5, "--json", *options).ends()
        return json.JSONDecoder().raw_decode(output[output.index("{\n") :])[0]["rounds"]


def values_of(rounds, name):
    return [metrics[name] for metrics in rounds[-1]["members"].values()]


def test_two_hosts_give_the_cids_of_one_process(tmp_path):
    with ExitStack() as stack:
        cluster, address = Cluster(stack, tmp_path), f"{HEAD}:6379"
        here, there = cluster.simulate(), cluster.simulate("--ray", address)
        print(*(each["merged"] for each in there), sep="\n")
        assert [each["merged"] for each in there] == [each["merged"] for each in here]
        assert len({each["merged"] for each in there}) == 5
        assert values_of(there, "accuracy") == values_of(here, "accuracy")
        assert (sorted(values_of(there, "host")), values_of(here, "host")) == ([1, 1, 2, 2], [0] * 4)

        refused = cluster.start_simulation("--ray", address, "--processes", 3).ends(1)
        assert re.search(r"has \d free CPUs, but the simulation needs 3", refused)
        assert "is not the address of a running Ray cluster" in cluster.start_simulation("--ray", "local").ends(1)
        on_gpus = cluster.simulate("--ray", address, "--gpus", "all")
        assert (values_of(on_gpus, "gpu"), values_of(there, "gpu")) == ([1] * 4, [0] * 4)

        running = cluster.start_simulation("--ray", address, "--rounds", 100_000)
        running.until(r"\n +2 ")
        cluster.nodes[1].kill()
        assert "A worker on the Ray cluster failed" in running.ends(1)

        for host in cluster.hosts:
            assert "counter packets 0 " in host("nft list ruleset"), (
                "Ray tried to reach an address outside the cluster."
            )
