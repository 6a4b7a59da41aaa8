"""The homes of swarms that release 0.5.0 has moved, recovered, stranded or divided open whole, and finish their training."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from interop.released import handovers
from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p.peer.hosting import recovery
from tests.cli.in_process import swarmp2p
from tests.harness.clocks import WATCHDOG_SECONDS
from tests.long_runs import long_cases
from tests.peer.hosting.homes import Homes
from tools.revisions import ROOT, checkout, run_script


def leave_homes(folder, scenario):
    homes = Homes(folder)
    with checkout("6ea9773b") as release:
        run_script(ROOT / "interop/released/handovers.py", release, json.dumps([scenario, str(folder), homes.address]))
    return homes


@pytest.mark.parametrize("scenario", ["moved", *long_cases(["recovered", "stranded", "divided"])])
def test_the_training_ends_with_every_round_of_release_0_5_0(tmp_path, capsys, monkeypatch, scenario):
    homes = leave_homes(tmp_path, scenario)
    if scenario == "divided":
        monkeypatch.setattr(recovery, "REPORT_TIMEOUT", 0)  # North has already followed, and sends no report.
        assert (homes.count("north"), homes.count("north", experiment="default"), homes.count("south")) == (2, 3, 3)
    else:
        assert homes.count("north") == 3
    if scenario == "recovered":
        assert homes.count("north", experiment="default.1") >= 2

    swarmp2p(tmp_path, "check", "--home", "founder")
    assert ("colluders" in capsys.readouterr().out) == (scenario == "moved")
    with homes, ThreadPoolExecutor() as pool:
        founder = homes.create(CountingLearner(1, limit=9), recover=scenario in ("stranded", "divided"))
        starts = [
            pool.submit(homes.join, name, CountingLearner(2, limit=9), timeout=WATCHDOG_SECONDS)
            for name in handovers.DEVICES
        ]
        results = [peer.run() for peer in (*(start.result() for start in starts), founder)]
    for result, name in zip(results, (*handovers.DEVICES, "founder"), strict=True):
        assert (result.total_rounds, result.head_round, homes.count(name)) == (5, 5, 5)
    assert swarmp2p(tmp_path, "audit", "founder/swarm.toml", "--home", "founder") == 0


@pytest.mark.long
def test_a_stranded_founder_that_trains_with_new_devices_stops_asking_for_a_recovery(tmp_path, caplog):
    with leave_homes(tmp_path, "stranded") as homes:
        assert swarmp2p(tmp_path, "check", "--home", "founder") == 1
        founder = homes.create(CountingLearner(1, limit=3))
        for name in ("east", "west"):
            homes.join(name, CountingLearner(2, limit=3), founder.ticket(name))
        wait_until(lambda: "can no longer recover" in caplog.text)
        assert swarmp2p(tmp_path, "check", "--home", "founder") == 0
