"""Pytest runs of their own, in which the options for testers are used as a tester would use them."""

import os
import subprocess
import sys
from dataclasses import dataclass
from xml.etree import ElementTree

from interop.support.programs import ROOT


def run_pytest(*arguments, **environment):
    """Return the exit code and the output of a pytest run."""
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-rs", *map(str, arguments)],
        cwd=ROOT, env=inherited | environment, capture_output=True, text=True, timeout=1100, check=False,
    )  # fmt: skip
    return done.returncode, done.stdout + done.stderr


@dataclass(frozen=True)
class ScenarioResult:
    outcome: str
    section: str | None = None


def read_scenario_results(path):
    """Return the results in a JUnit XML file by scenario."""
    results = {}
    for case in ElementTree.parse(path).iter("testcase"):
        outcome = next((child.tag for child in case if child.tag in ("failure", "error", "skipped")), "passed")
        section = next((item.get("value") for item in case.iter("property") if item.get("name") == "section"), None)
        results[case.get("name").removeprefix("test_")] = ScenarioResult(outcome, section)
    return results


def run_scenarios(folder, command, *options, only=None, subject="peer"):
    """Test the peer or the device that `command` starts, and return the results by scenario and the output."""
    report = folder / "results.xml"
    selection = f"interop/external/test_{subject}.py" + (f"::test_{only}" if only else "")
    code, output = run_pytest(selection, f"--{subject}-command={command}", f"--junitxml={report}", *options)
    assert report.exists(), output
    results = read_scenario_results(report)
    assert (code == 0) == all(result.outcome == "passed" for result in results.values()), output
    return results, output
