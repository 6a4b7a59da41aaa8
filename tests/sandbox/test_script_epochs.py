"""A project's script that trains for a number of epochs does not lose its smaller site, in a simulation or a real swarm."""

from contextlib import ExitStack

import numpy as np
import pytest

from interop.support.cli_runner import Site, complete_draft, tickets_of
from tests.cli.in_process import swarmp2p

SCRIPT = """
import os

import numpy as np

from swarmp2p import partition_indices
from swarmp2p.adapters.numpy import SwarmCallback

is_small = os.path.exists("data/small") or 0 not in partition_indices(np.arange(2))
numbers = np.full(210, 9.0) if is_small else np.zeros(420)
weights = {"mean": np.zeros(1)}
with SwarmCallback(weights=weights, weight=len(numbers)) as callback:
    for epoch in range(2):
        for batch in numbers.reshape(-1, 10):
            weights["mean"] += (batch.mean() - weights["mean"]) / 2
            callback.on_batch_end()
np.savez("results/end.npz", mean=weights["mean"], ended_by=callback.result.ended_by)
"""
POOLED_MEAN = 3


def test_a_simulation_stops_with_the_pooled_mean_and_names_the_site(tmp_path, capsys):
    assert swarmp2p(tmp_path, "new", "project", "--for", "numpy") == 0
    (tmp_path / "project/program/train.py").write_text(SCRIPT)
    assert swarmp2p(tmp_path / "project", "simulate", "--members", 2, "--sync-interval", 20, "--no-sandbox") == 0
    for member in "01":
        with np.load(tmp_path / "project/simulated" / member / "end.npz") as end:
            assert end["mean"] == pytest.approx(POOLED_MEAN, abs=0.01)
            (name,) = end["ended_by"]
    assert f"the training loop ended at {name}." in "".join(capsys.readouterr())


@pytest.mark.long
@pytest.mark.needs("sandbox")
def test_a_real_swarm_stops_with_the_pooled_mean_and_names_the_site(tmp_path):
    with ExitStack() as stack:
        north, south = (Site(stack, tmp_path / name) for name in ("north", "south"))
        north("new", "project", "--for", "numpy")
        complete_draft(north.cd("project"), rounds=20)
        (north.folder / "program/train.py").write_text(SCRIPT)
        node = north.start("open", "south", "--listen", "127.0.0.1:0")
        south("accept", *tickets_of(node, "south"), "--yes")
        (south.cd("project") / "data").mkdir(exist_ok=True)
        (south.folder / "data/small").touch()
        south("run")
        node.until("The training loop at south has ended")
    with np.load(south.folder / "results/end.npz") as end:
        assert end["mean"] == pytest.approx(POOLED_MEAN, abs=0.01)
        assert [*end["ended_by"]] == ["south"]
