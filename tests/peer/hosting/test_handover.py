"""Handovers between real peers. tests/combinations/test_interruptions.py has many more, in memory."""

import os
import subprocess
import sys

import pytest

from interop.support.cli_runner import wait_until
from interop.support.counting_learner import CountingLearner
from swarmp2p import load_weights
from swarmp2p.peer.hosting import experiments
from tests.long_runs import long_cases
from tests.peer.guest_support import real_peers
from tests.peer.hosting.homes import Homes, list_false_alarms

pytestmark = [pytest.mark.integration, real_peers]

WEB_WORKER = """
import select, sys
from swarmp2p import load_weights

counts = {"latest": 0, "best": 0}
reads = 0
while not select.select([sys.stdin], [], [], 0.01)[0]:
    for home in sys.argv[1:]:
        for kind in counts:
            count = round(load_weights(home, kind)["rounds"][0])
            assert count >= counts[kind] or home != sys.argv[1], f"The {kind} model went back to round {count}"
            counts[kind] = count if home == sys.argv[1] else counts[kind]
            reads += 1
print(reads)
"""


def make_learner(site, best=2):
    return CountingLearner(site, limit=10**6, best=best)


@pytest.mark.parametrize("moves", [2, *long_cases([20])])
def test_moves_of_a_quick_swarm_strand_nobody_and_leave_a_model_to_serve(tmp_path, caplog, moves):
    names = ["north", "south"]
    with Homes(tmp_path) as homes:
        founder = homes.create(make_learner(1), members=3, min_updates=3, rounds=500)
        devices = [homes.join(name, make_learner(2), founder.ticket(name)) for name in names]
        wait_until(lambda: all((homes.count(name, "best") or 0) >= 2 for name in ("founder", *names)))
        command = [sys.executable, "-c", WEB_WORKER, *(tmp_path / name for name in (*names, "founder"))]
        worker = homes.enter_context(
            subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        )
        earlier = "default"
        for move in range(moves):
            step = ("submit", "attest", "apply")[move % 3]
            next(event for event in devices[0].events() if event.kind == step)
            founder.close()
            founder = homes.create(make_learner(1), experiment=f"move-{move}", start_from=earlier)
            earlier = f"move-{move}"
            wait_until(lambda: founder.status().merged_rounds)  # noqa: B023 (called at once)
        founder.stop_swarm()
        results = [peer.run() for peer in (*devices, founder)]
        reads, _ = worker.communicate("stop")
    assert worker.returncode == 0
    assert int(reads) > moves
    rounds = homes.count("north")
    for result in results:
        assert (result.total_rounds, result.head_round, result.best_round) == (rounds, rounds, 2)
        assert {each.possible_merges for each in result.contributions} == {rounds}
    assert homes.count("south", "best") == 2
    assert not list_false_alarms(caplog)


class Crash(BaseException):
    """The end of the founder's process."""


def test_a_home_has_a_model_after_a_crash_at_any_step_of_the_switch(tmp_path, monkeypatch):
    with Homes(tmp_path) as homes:
        homes.create(make_learner(1, best=1), members=1, rounds=2).run()
    home = tmp_path / "founder"
    rename = os.replace

    def switch(name, renames, **options):
        def rename_or_crash(*paths):
            nonlocal renames
            renames -= 1
            if renames < 0:
                raise Crash
            rename(*paths)

        with monkeypatch.context() as patch:
            patch.setattr(os, "replace", rename_or_crash)
            try:
                experiments.select_experiment(home, home / "swarm.toml", name, **options)
            except Crash:
                return False
        return True

    def check():
        assert [round(load_weights(home, kind)["rounds"][0]) for kind in ("latest", "best")] == [2, 1]

    for renames in range(100):
        has_finished = switch("next", renames, source="default")
        check()
        for more in range(100):  # The founding has failed, so the next start goes back.
            if switch(None, more):
                break
            check()
        check()
        assert (home / "swarm.toml").exists()
        if has_finished:
            break
    assert 3 < renames < 99
