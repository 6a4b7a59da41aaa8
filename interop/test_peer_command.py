"""`--peer-command` with the JavaScript member, a broken one and one that hangs. `make accept-peers` runs all scenarios."""

import re
import subprocess

import psutil
import pytest

from interop.peer_suite.sections import Section
from interop.support.broken_members import build_command
from interop.support.programs import NODE, ROOT
from interop.support.pytest_runs import ScenarioResult, run_scenarios
from tests.test_docs import headings

GUIDE = ROOT / "docs/reference/protocol/peer-tests.md"
PATIENT = "--peer-timeout=300"


@pytest.mark.needs("javascript")
def test_the_audit_accepts_the_merges_that_the_javascript_member_attests(tmp_path):
    results, output = run_scenarios(tmp_path, "interop/member/run", PATIENT, only="k_way_merge")
    assert results == {"k_way_merge": ScenarioResult("passed")}, output
    assert re.search(r"^k_way_merge +passed", output, re.MULTILINE)


@pytest.mark.needs("javascript")
def test_a_failure_names_its_section_in_the_table_and_in_the_report(tmp_path):
    command = build_command("trusts any terms", tmp_path)
    results, output = run_scenarios(tmp_path, command, PATIENT, only="forged_terms")
    assert results == {"forged_terms": ScenarioResult("failure", Section.TERMS)}, output
    assert re.search(rf"^forged_terms +failed +[\d.]+ +{Section.TERMS}$", output, re.MULTILINE)


def test_a_peer_that_hangs_fails_once_and_is_killed_with_its_children(tmp_path):
    command = f"trap '' TERM; echo starting; sleep 1000 & echo $! > {tmp_path / 'child'}; wait"
    results, output = run_scenarios(tmp_path, command, "--peer-timeout=2")
    assert results.pop("joining") == ScenarioResult("failure", Section.ENROLLMENT), output
    assert {result.outcome for result in results.values()} == {"skipped"}
    assert re.search(r"The peer had 2 s, and did not use its ticket and enroll.*\n.*peer.log:\n  starting", output)
    child = int((tmp_path / "child").read_text())
    assert not psutil.pid_exists(child) or psutil.Process(child).status() == psutil.STATUS_ZOMBIE
    assert {"joining", *results} == set(re.findall(r"^\| `([a-z_\[\]]+)` \|", GUIDE.read_text(), re.MULTILINE))


@pytest.mark.parametrize("section", Section)
def test_each_section_exists(section):
    page, _, anchor = section.partition("#")
    assert anchor in headings(ROOT / page)


@pytest.mark.needs("javascript")
@pytest.mark.parametrize(
    "arguments",
    [
        ("member/verification.test.js",),
        ("node_modules/typescript/bin/tsc", "--project", "member"),
        ("node_modules/oxlint/bin/oxlint", "--deny-warnings", "member"),
    ],
    ids=["vectors", "types", "lint"],
)
def test_the_javascript_member_passes_its_checks(arguments):
    done = subprocess.run([NODE, *arguments], cwd=ROOT / "interop", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
