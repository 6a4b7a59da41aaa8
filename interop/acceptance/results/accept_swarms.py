"""The benchmarks' swarms of real processes finish with correct results: `make accept-swarm-results`."""

import os
from pathlib import Path

import pytest

from benchmarks.speed import busy_demo, many_members, many_rounds, validators
from benchmarks.support.peers import BLOCK_TIME, Setting, on_anvil, running_peers
from benchmarks.support.project_swarm import running_folders
from interop.acceptance import lost_site
from interop.acceptance.embedding import device_costs
from interop.acceptance.studies import benchmark as studies

CORES = len(os.sched_getaffinity(0))


@pytest.mark.needs("anvil")
@pytest.mark.parametrize(("wire", "f"), [("plain", 1), ("int4", 0), ("int4", 1)])
def test_every_member_gets_the_mean(wire: str, f: int) -> None:
    def check(rpc: str) -> None:
        with running_peers(Setting(mib=4, f=f, wire=wire), 2, rpc) as peers:
            peers.wait_until_ready(1)
            peers.round(1)
            peers.check(2)

    on_anvil(BLOCK_TIME, check)


def test_every_merge_has_all_updates_on_free_and_on_busy_cores() -> None:
    members = many_members.BASELINE_MEMBERS
    rounds = range(many_rounds.WARM_UP + 1, many_rounds.WARM_UP + 5)
    with many_rounds.running_swarm(members, rounds[-1] + many_rounds.SPARE_ROUNDS) as swarm:
        swarm.wait(rounds[1])
        with many_members.busy_cores(CORES):
            swarm.wait(rounds[-1])
        assert swarm.merged(rounds) == [members] * len(rounds)


def test_the_demo_finishes_beside_busy_processes() -> None:
    busy_demo.measure(members=4, rounds=3, busy=4 * CORES)


@pytest.mark.needs("sandbox")
def test_project_folders_finish_within_the_disk_space_that_accept_asks_for(tmp_path: Path) -> None:
    with running_folders(tmp_path, mib=50, rounds=6) as (nodes, needed):
        for node in nodes:
            node.allow_rounds(6)
        for node in nodes:
            node.wait_for("Saved the best model")
    assert len({(node.folder / "best_model.safetensors").read_bytes() for node in nodes}) == 1
    assert 0 < max(node.peak_disk for node in nodes) <= needed


@pytest.mark.needs("validator")
def test_validators_make_no_blocks_after_the_last_round() -> None:
    assert validators.measure(rounds=10, idle_seconds=20)["blocks while idle"] == 0


@pytest.mark.needs("sandbox")
def test_all_runs_of_a_study_finish_and_leave_no_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(studies, "IDLE_SECONDS", 5.0)
    studies.measure(runs=2, site_count=2)


@pytest.mark.needs("sandbox", "namespaces")
def test_rounds_continue_after_a_partner_is_lost(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(lost_site, "ROUNDS", 4)
    lost_site.measure("embedded", unplug=False)


@pytest.mark.needs("namespaces")
def test_every_running_device_takes_part_before_and_after_a_power_cut() -> None:
    device_costs.measure_fleet(every=60, rounds=1, relayed=False)
