"""The homes of swarms that release 0.5.0 has moved, recovered or stranded open whole, and finish their training."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from interop.released import handovers
from interop.support.counting_learner import CountingLearner
from tests.cli.in_process import swarmp2p
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.long_runs import long_cases
from tests.peer.hosting.homes import Homes
from tools.revisions import ROOT, checkout, run_script


@pytest.mark.parametrize("scenario", ["moved", *long_cases(["recovered", "stranded"])])
def test_the_training_ends_with_every_round_of_release_0_5_0(tmp_path, capsys, scenario):
    homes = Homes(tmp_path)
    with checkout("6ea9773b") as release:
        run_script(
            ROOT / "interop/released/handovers.py", release, json.dumps([scenario, str(tmp_path), homes.address])
        )
    # In 0.5.0, a stranded device may still follow the move, and then keeps its third round in the earlier experiment.
    assert homes.count("north", experiment="default" if scenario == "stranded" else None) == 3
    assert homes.count("north", experiment="default.1" if scenario == "recovered" else None) >= 2

    swarmp2p(tmp_path, "check", "--home", "founder")
    assert ("colluders" in capsys.readouterr().out) == (scenario == "moved")
    with homes, ThreadPoolExecutor() as pool:
        founder = homes.create(CountingLearner(1, limit=9), recover=scenario == "stranded")
        starts = [
            pool.submit(homes.join, name, CountingLearner(2, limit=9), timeout=WATCHDOG_SECONDS)
            for name in handovers.DEVICES
        ]
        results = [peer.run() for peer in (*(start.result() for start in starts), founder)]
    for result, name in zip(results, (*handovers.DEVICES, "founder"), strict=True):
        assert (result.total_rounds, result.head_round, homes.count(name)) == (5, 5, 5)
    assert swarmp2p(tmp_path, "audit", "founder/swarm.toml", "--home", "founder") == 0
