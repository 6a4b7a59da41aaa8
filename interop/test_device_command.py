"""`--device-command` with the JavaScript light device. `make accept-devices` runs all scenarios, and broken devices."""

import re
import subprocess

import pytest

from interop.support.programs import NODE, ROOT
from interop.support.pytest_runs import ScenarioResult, run_scenarios

pytestmark = pytest.mark.needs("javascript")


def test_the_javascript_device_trains_and_resumes_an_upload(tmp_path):
    options = "--device-timeout=300", "-k", "training or broken_upload"
    results, output = run_scenarios(tmp_path, "interop/device/run", *options, subject="device")
    assert results == dict.fromkeys(("training", "broken_upload"), ScenarioResult("passed")), output
    assert re.search(r"^training +passed", output, re.MULTILINE)


@pytest.mark.parametrize(
    "arguments",
    [
        ("device/verification.test.js",),
        ("node_modules/typescript/bin/tsc", "--project", "device"),
        ("node_modules/oxlint/bin/oxlint", "--deny-warnings", "device"),
    ],
    ids=["vectors", "types", "lint"],
)
def test_the_javascript_device_passes_its_checks(arguments):
    done = subprocess.run([NODE, *arguments], cwd=ROOT / "interop", capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
