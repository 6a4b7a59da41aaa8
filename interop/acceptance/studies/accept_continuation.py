"""The loss of the machine that hosts a run, with one network namespace per site."""

import re
import time
from contextlib import suppress
from pathlib import Path

from interop.support.cli_runner import tickets_of
from interop.support.study_sites import Consortium
from swarmp2p.programs.study_run import RoundLog
from swarmp2p.studies.results.run_folder import RunFolder

ROUNDS = 12


def merged_rounds(site, name):
    attempt = site.study(name).runs[0].last_deployed
    record = attempt and RunFolder(attempt).record()
    return len(record.lineage) - 1 if record else 0


def lose_host_in_mid_run(consortium, name):
    """Start a study at the founder, lose its machine after two rounds, and return the attempt that it hosted."""
    host, *others = consortium.sites
    consortium.propose(host, name, study='continue_after = "10s"\n', rounds=ROUNDS, has_masks=False)
    consortium.approve(name, others)
    consortium.wait(lambda: merged_rounds(others[0], name) >= 2)
    host.lose()
    attempt = others[0].study(name).runs[0].last_deployed
    assert attempt.host == host.store.site.id
    assert not attempt.run.finished
    return attempt


def processes_in(folder):
    """Return the command lines of the nodes and chains that use a directory below `folder`."""
    found = []
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            command = (process / "cmdline").read_bytes().decode(errors="replace")
            if str(folder) in command or (process / "cwd").readlink().is_relative_to(folder):
                found.append(command)
    return found


def best_models(name, sites):
    return {(site.study_dir(name) / "runs" / "main" / "best_model.safetensors").read_bytes() for site in sites}


def test_the_others_finish_and_admit_a_site_without_the_founder(stack, tmp_path):
    consortium = Consortium(stack, tmp_path, ["north", "south", "west"], ["south"], namespaces=True)
    consortium.found_and_serve()
    north, south, west = consortium.sites
    lost = lose_host_in_mid_run(consortium, "first")

    (run,) = consortium.wait_for_results("first", [south, west]).runs
    start, record = run.finished.start, RunFolder(run.finished).record()
    lineages = [RunFolder(site.study("first").runs[0].attempts[0]).record().lineage for site in (south, west)]
    assert start.previous == lost.id
    assert start.rounds_done == max(map(len, lineages)) - 1 >= 2
    assert record.lineage[0] == max(lineages, key=len)[-1]
    assert start.rounds_done + len(record.lineage) - 1 == ROUNDS
    assert run.describe_incidents(south.store.names()) == [f"continued without north after round {start.rounds_done}"]

    east = consortium.add_site("east", open_port=False)
    (ticket,) = tickets_of(south.start("invite", "--ticket", "east", "--consortium"), "east")
    fingerprint = re.search(r"fingerprint is ([\d ]+)", east("accept", ticket))[1]
    east.cd("heart")
    east.serve().until("waiting for admission")
    assert "--from" in east("study", "new", "own", code=1)
    for site in (west, south):
        site.service.until("proposes to add east")
        assert f"roster-1   from south   add east (fingerprint {fingerprint})   needs your review" in site("study")
        site("study", "approve", "roster-1", given="y\n")
    east.service.until("Roster 1 has taken effect")
    consortium.propose(south, "second", "--sites", "west,east")
    consortium.approve("second", [west, east])
    assert consortium.wait_for_results("second", [south, west, east]).runs[0].status == "finished"
    assert len(best_models("second", [south, west, east])) == 1
    assert east.study("first") is None
    assert not (east.folder / "program").exists()
    assert "first swarm" not in east.service.said

    def has_caught_up():
        assert not processes_in(north.study_dir("first"))
        connected = [site["name"] for site in north.overview()["sites"] if site["connected"]]
        return north.has_results("first") and "east" in connected

    north.host("ip link set eth0 up")
    north.serve()
    consortium.wait(has_caught_up)
    assert "Training with" not in north.service.said
    assert north.study("first").runs[0].finished.id == run.finished.id
    assert len(best_models("first", [north, south, west])) == 1
    assert north.store.roster == east.store.roster


def test_two_sites_wait_for_the_host_and_finish_on_the_same_contract(stack, tmp_path):
    consortium = Consortium(stack, tmp_path, ["north", "south"], namespaces=True)
    consortium.found_and_serve()
    north, south = consortium.sites
    lost = lose_host_in_mid_run(consortium, "first")

    reason = "Cannot reach north. Too few sites remain to continue without them, so the run waits until they return."
    consortium.wait(lambda: any(reason in notice for notice in south.overview()["notices"]))
    assert reason in south("study")

    north.host("ip link set eth0 up")
    north.serve()
    (run,) = consortium.wait_for_results("first", [north, south]).runs
    assert [attempt.id for attempt in run.attempts] == [run.finished.id] == [lost.id]
    assert len(RunFolder(run.finished).record().lineage) - 1 == ROUNDS
    assert len(best_models("first", [north, south])) == 1
    assert reason not in south("study")


def test_interrupted_masked_round_is_repeated_only_with_the_same_sites(stack, tmp_path):
    consortium = Consortium(stack, tmp_path, ["north", "south", "west", "east"], namespaces=False)
    consortium.found_and_serve()
    north, *partners, east = consortium.sites
    north("study", "new", "masked")
    (north.study_dir("masked") / "draft.toml").write_text(
        'name = "masked"\npurpose = "A test."\nrounds = { sync_interval = 5, max_rounds = 3 }\n'
        'timing = { interval = 5, grace = 20 }\nmerge.rule = "weighted_mean;wire=masked"\n'
    )
    north("study", "propose", "masked")
    consortium.approve("masked", [*partners, east])
    log = east.study("masked").runs[0].round_log_file
    consortium.wait(log.exists)
    while RoundLog.load(log).last_round < 2:  # East logs a round just before it masks its update.
        time.sleep(0.002)
    east.kill_service()
    north.service.until("will be repeated in a new swarm")
    east.serve()
    (run,) = consortium.wait_for_results("masked", consortium.sites).runs
    assert (run.finished.start.rounds_done, len(run.finished.start.sites)) == (1, 4)
    assert len(best_models("masked", consortium.sites)) == 1
