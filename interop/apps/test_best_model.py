"""The README's two ways to train, as real processes, keep the same best model as their simulation."""

import json
import re
import sys
from contextlib import ExitStack

import numpy as np
import pytest
from safetensors.numpy import load_file

from interop.acceptance.embedding.hosts import firewalled_sites
from interop.support.cli_runner import Site, edit, tickets_of
from swarmp2p import load_weights, simulate
from swarmp2p.common.home import KEY_FILE
from swarmp2p.common.identity import load_key
from swarmp2p.simulation.partitions import partition_data
from tests.reader.blocks import blocks_of
from tools.revisions import ROOT

(EXAMPLE,) = (block.body for block in blocks_of(ROOT / "README.md") if block.language == "python")
SEEDED_EXAMPLE = f"import sys, torch\ntorch.manual_seed(int(sys.argv[1]))\n{EXAMPLE}"
SITE_ROWS = """
from pathlib import Path

if Path("data/rows.npy").exists():  # A real site gets the rows and the seed of a simulated member.
    torch.manual_seed(int(Path("data/seed").read_text()))
    partition_indices = lambda _: np.load("data/rows.npy")
test_rows, train_rows ="""


def assert_same_weights(first, second):
    assert first.keys() == second.keys()
    for name in first:
        np.testing.assert_array_equal(first[name], second[name])


@pytest.mark.needs("ip", "namespaces")
def test_the_python_example(tmp_path, monkeypatch):
    import torch

    script = tmp_path / "digits.py"
    script.write_text(SEEDED_EXAMPLE)
    with ExitStack() as stack:
        sites, _ = firewalled_sites(stack, tmp_path, "012", open_ports="0")
        founder = sites["0"].start("python", script, 0)
        tickets = founder.until(r"(swarm-\w+)\n(swarm-\w+)\n").groups()
        members = [sites[n].start("python", script, n, ticket) for n, ticket in zip("12", tickets, strict=True)]
        for process in (founder, *members):
            process.ends()
    homes = [tmp_path / name / f"state-{name}" for name in sites]
    merge_order = sorted(range(3), key=lambda site: load_key(homes[site] / KEY_FILE).address)

    def make_learner(site):
        monkeypatch.setattr(sys, "argv", ["digits.py", str(site)])
        variables = {}
        exec(re.split(r"(?m)^home = ", SEEDED_EXAMPLE)[0], variables)
        return variables["learner"]

    with torch.random.fork_rng():
        first = make_learner(0).get_weights()
    history = simulate(
        lambda member: make_learner(merge_order[member]), members=3, rounds=20, metric="loss", initial_model=first
    )
    print(history.table())
    for home in homes:
        assert_same_weights(load_weights(home, "latest"), history.final)
        assert_same_weights(load_weights(home, "best"), history.best)
    assert history.best_metric <= history.metric + 0.01


@pytest.mark.long
@pytest.mark.needs("sandbox")
def test_the_five_commands_with_the_pytorch_template(tmp_path):
    with ExitStack() as stack:
        founder, partner = Site(stack, tmp_path / "founder"), Site(stack, tmp_path / "partner")
        founder("new", "heart", "--for", "torch")
        script = founder.cd("heart") / "program/train.py"
        edit(script, "\ntest_rows, train_rows =", SITE_ROWS)
        script.write_text(f'{script.read_text()}callback.save("results/best.safetensors")\n')
        simulated = json.loads(founder("simulate", "--members", 2, "--json", "--export-best", "simulated.safetensors"))
        print(simulated["best_round"], [round_["metrics"]["loss"] for round_ in simulated["rounds"]])
        labels = np.random.default_rng(0).integers(3, size=2000)
        parts = [*partition_data((np.arange(2000), labels), 2, None, 0).values()]

        def give_rows(site, member):
            np.save(site.folder / "data/rows.npy", parts[member])
            (site.folder / "data/seed").write_text(str(member))

        give_rows(founder, 0)
        opened = founder.start("open", "south", "--purpose", "A test.", "--listen", "127.0.0.1:0")
        partner("accept", *tickets_of(opened, "south"), "--yes")
        partner.cd("heart")
        give_rows(partner, 1)
        partner("run")
        opened.until(r"Saved the best model to best_model\.safetensors")
    expected = load_file(founder.folder / "simulated.safetensors")
    for saved in (founder.folder / "best_model.safetensors", partner.folder / "best_model.safetensors"):
        assert_same_weights(load_file(saved), expected)
    for results in (partner.folder / "results", founder.folder / "simulated/0"):
        assert_same_weights(load_file(results / "best.safetensors"), expected)
