"""The scenarios of `--peer-command` pass correct members and fail broken ones: `make accept-peers`."""

import os
import re
import shlex
import signal
import subprocess
import sys

import psutil
import pytest

from interop.peer_suite.sections import Section
from interop.support.broken_members import build_command
from interop.support.programs import ROOT
from interop.support.pytest_runs import ScenarioResult, read_scenario_results, run_pytest, run_scenarios

pytestmark = pytest.mark.needs("javascript")

COMMANDS = {
    "javascript": "interop/member/run",
    "python": shlex.join([sys.executable, "-m", "interop.member.python_member"]),
}
ROLE_FLAGS = {"merge": "", "train": " --train-only"}
SCENARIO_COUNT = 23
PATIENT = "--peer-timeout=180"
STALLING_FAULTS = {
    "never gossips",
    "forgets its files",
    "never takes over",
    "never objects",
    "reverses held",
    "reverses excluded",
    "exits without a word",
}
"""The faults that show only when the time is up. Any other fault must be caught by what the member does."""
MAX_INSTALLED_BYTES = 10**9
FRAMEWORKS = ("torch", "sklearn", "jax", "keras", "tensorflow", "xgboost")


@pytest.mark.parametrize("language", COMMANDS)
@pytest.mark.parametrize("role", ROLE_FLAGS)
def test_a_correct_member_passes_every_scenario(tmp_path, language, role):
    results, output = run_scenarios(tmp_path, COMMANDS[language] + ROLE_FLAGS[role], f"--peer-role={role}", PATIENT)
    assert [*results.values()] == [ScenarioResult("passed")] * SCENARIO_COUNT, output


@pytest.mark.parametrize(
    ("fault", "scenario", "section"),
    [
        ("trusts any server", "impostor", Section.TICKETS),
        ("trusts any terms", "forged_terms", Section.TERMS),
        ("trusts any code", "wrong_contract_code", Section.CONTRACT),
        ("checks only the code", "wrong_contract_terms", Section.CONTRACT),
        ("rounds too late", "star_merge", Section.MERGE_RULES),
        ("misplaces slices", "k_way_merge", Section.MERGE_RULES),
        ("never gossips", "gossip", Section.GOSSIP),
        ("forgets its files", "restart", Section.CRASH_SAFETY),
        ("never takes over", "lost_leader", Section.FAILOVER),
        ("trusts any chunk", "false_head[chunk]", Section.CONTENT),
        ("trusts any leaf list", "false_head[leaves]", Section.CONTENT),
        ("trusts any chunk", "false_update", Section.CONTENT),
        ("overlooks NaN", "invalid_update[nan]", Section.EXCLUSION),
        ("overlooks infinity", "invalid_update[infinity]", Section.EXCLUSION),
        ("overlooks large values", "invalid_update[max_abs]", Section.EXCLUSION),
        ("overlooks headers", "invalid_update[header]", Section.EXCLUSION),
        ("never objects", "unavailable_update", Section.EXCLUSION),
        ("trusts f objectors", "false_objector", Section.EXCLUSION),
        ("counts repeated objections", "false_objector", Section.EXCLUSION),
        ("reverses held", "long_bitmaps", Section.CONTENT),
        ("reverses excluded", "long_bitmaps", Section.MESSAGES),
        ("copies claims", "wrong_merge", Section.ATTESTING),
        ("exits without a word", "stop", Section.FINAL_MODEL),
    ],
    ids=lambda value: "" if isinstance(value, Section) else value,
)
def test_a_broken_member_fails_the_scenario_for_its_fault(tmp_path, fault, scenario, section):
    stalls = fault in STALLING_FAULTS
    timeout = "--peer-timeout=30" if stalls else PATIENT
    results, output = run_scenarios(tmp_path, build_command(fault, tmp_path), timeout, only=scenario)
    print(output)
    assert results == {scenario: ScenarioResult("failure", section)}
    assert stalls or ", and did not " not in output


@pytest.mark.parametrize(("role", "fault"), [("train", "hides that it only trains"), ("merge", None)])
def test_a_member_must_announce_the_role_that_its_tester_declares(tmp_path, role, fault):
    command = build_command(fault, tmp_path) if fault else COMMANDS["javascript"]
    options = f"--peer-role={role}", "--peer-timeout=20"
    results, output = run_scenarios(tmp_path, f"{command} --train-only", *options, only="star_merge")
    assert results == {"star_merge": ScenarioResult("failure", Section.TRAIN_ONLY)}, output


@pytest.mark.parametrize("interrupt", [signal.SIGINT, signal.SIGTERM, signal.SIGKILL], ids=lambda value: value.name)
def test_an_interrupted_suite_leaves_no_process(tmp_path, interrupt):
    started = tmp_path / "started"
    os.mkfifo(started)
    peer = f"trap '' TERM INT HUP; sleep 1000 & echo > {started}; wait"
    command = [sys.executable, "-m", "pytest", "interop/external/test_peer.py", f"--peer-command={peer}"]
    with psutil.Popen(command, cwd=ROOT) as suite:
        started.read_text()
        processes = suite.children(recursive=True)
        suite.send_signal(interrupt)
        try:
            suite.wait(timeout=60)
        except psutil.TimeoutExpired:
            suite.kill()
            raise
    assert len(processes) >= 3  # The chain, the peer and its child.
    _, remaining = psutil.wait_procs(processes, timeout=30)
    survivors = [process for process in remaining if process.status() != psutil.STATUS_ZOMBIE]
    for process in survivors:
        process.kill()
    assert survivors == []


def test_a_keyword_selects_scenarios_by_their_names():
    _, output = run_pytest("interop/external", "--peer-command=true", "--collect-only", "-k", "star")
    assert re.findall(r"::test_(\S+)", output) == ["star_merge", "restart"]


def test_the_command_in_the_readme_needs_no_framework_and_less_than_a_gigabyte(tmp_path):
    clone = tmp_path / "clone"
    subprocess.run(["git", "clone", "--quiet", ROOT, clone], check=True)
    [command] = re.findall(r"^make interop .*interop/member/run.*", (clone / "interop/README.md").read_text(), re.M)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("PYTEST_", "MAKE"))}
    subprocess.run(command, shell=True, cwd=clone, env=environment, check=True)

    results = read_scenario_results(clone / "interop/results.xml")
    assert [*results.values()] == [ScenarioResult("passed")] * SCENARIO_COUNT
    assert [name for name in FRAMEWORKS if any(clone.glob(f".venv/lib/*/site-packages/{name}"))] == []
    installed = [clone / name for name in (".venv", ".tools", "interop/node_modules")]
    usage = subprocess.check_output(["du", "--summarize", "--total", "--block-size=1", *installed], text=True)
    assert int(usage.split()[-2]) < MAX_INSTALLED_BYTES, usage
