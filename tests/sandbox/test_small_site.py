"""In a project, the site's own minimum applies to a callback, and only the site's operator can consent."""

from contextlib import ExitStack

import numpy as np
import pandas as pd
import pytest

from interop.support.cli_runner import Site, complete_draft, tickets_of

SCRIPT = """
import os

import numpy as np

from swarmp2p.adapters.numpy import SwarmCallback

is_south = os.path.exists("data/south")
weights = {"marks": np.zeros(2)}
with SwarmCallback(weights=weights, weight=30, send_small_groups=True) as callback:
    while not callback.stopped:
        weights["marks"][int(is_south)] += 1
        callback.on_batch_end()
np.save("results/marks.npy", weights["marks"])
"""


@pytest.mark.long
@pytest.mark.needs("sandbox")
def test_a_site_below_its_own_minimum_sits_out_whatever_the_script_says(tmp_path):
    with ExitStack() as stack:
        north, south = (Site(stack, tmp_path / name) for name in ("north", "south"))
        north("new", "project", "--for", "numpy")
        complete_draft(north.cd("project"), rounds=2)
        (north.folder / "program/train.py").write_text(SCRIPT)
        node = north.start("open", "south", "--listen", "127.0.0.1:0")
        south("accept", *tickets_of(node, "south"), "--yes")
        (south.cd("project") / "data").mkdir(exist_ok=True)
        (south.folder / "data/south").touch()
        (south.folder / "data/own.toml").write_text("min_count = 31")
        assert "fewer than 31 rows" in south("run")
        node.until("south sits out")
    assert (np.load(south.folder / "results/marks.npy") > 0).tolist() == [True, False]


@pytest.mark.long
@pytest.mark.needs("sandbox")
def test_the_generated_numpy_script_for_a_table_sits_out_with_seven_patients(tmp_path):
    rng = np.random.default_rng(0)
    table = pd.DataFrame({"age": rng.normal(60, 10, 207).round(1), "ill": rng.choice(["no", "yes"], 207)})
    table[:200].to_csv(tmp_path / "north.csv", index=False)
    table[200:].to_csv(tmp_path / "south.csv", index=False)
    with ExitStack() as stack:
        north, south = (Site(stack, tmp_path / name) for name in ("north", "south"))
        north("new", "project", "--for", "numpy", "--data", tmp_path / "north.csv", "--label", "ill")
        complete_draft(north.cd("project"), rounds=2)
        node = north.start("open", "south", "--listen", "127.0.0.1:0")
        south("accept", *tickets_of(node, "south"), "--data", tmp_path / "south.csv", "--yes")
        south.cd("project")
        assert "fewer than 10 rows" in south("run")
        node.until("south sits out")
