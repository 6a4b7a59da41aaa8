"""The scenarios of `--device-command` pass correct light devices and fail broken ones: `make accept-devices`."""

import re
import shlex
import sys

import pytest

from interop.peer_suite.sections import Section
from interop.support.broken_members import build_javascript_command
from interop.support.programs import ROOT
from interop.support.pytest_runs import ScenarioResult, run_scenarios

pytestmark = pytest.mark.needs("javascript")

COMMANDS = {
    "javascript": "interop/device/run",
    "python": shlex.join([sys.executable, "-m", "interop.device.python_device"]),
}
SCENARIOS = re.findall(r"(?m)^\| `([a-z_\[\]]+)` \|", (ROOT / "docs/reference/protocol/device-tests.md").read_text())
PATIENT = "--device-timeout=180"
FAULTS = {
    "takes even steps": ("difference.js", "Math.sqrt(Math.sqrt(size))", "size / MAX_STEP ** 3"),
    "keeps the file's order": ("difference.js", "names.sort(", "names.toSorted("),
    "trains one batch": ("main.js", "batch < head.interval", "batch < 1"),
    "needs eleven rows": ("main.js", "rows >= MIN_ROWS", "rows > MIN_ROWS"),
    "omits the version": ("connection.js", "version: VERSION, ", ""),
    "always trades its ticket": ("device.js", "if (this.#state.pass === undefined) await", "await"),
    "forgets its model": ("device.js", "'partial' : 'model.safetensors'", "'partial' : 'nothing'"),
    "uploads from few rows": ("main.js", "rows >= MIN_ROWS", "rows > 0"),
    "ignores which": ("main.js", "which: INTEROP_WHICH", "which: ''"),
    "trusts any server": ("connection.js", "=== server.address", "!== ''"),
    "only compares keys": ("../member/certificate.js", "|| !await key.verify(", "&& !await key.verify("),
    "restarts downloads": ("device.js", "this.#save({ partial: id })", ""),
    "insists on its first file": (
        "device.js",
        "  id = head.id",
        "  if ((id ||= head.id) !== head.id) throw new Error()",
    ),
    "trusts any file": ("device.js", "hash('sha256', held) !== id", "false"),
    "forgets its upload": ("main.js", "await device.upload()\n  const", "const"),
    "ignores the offset": ("device.js", "at = head.at", "at += PIECE_BYTES"),
    "keeps outdated uploads": ("device.js", "[400, 409]", "[400]"),
    "keeps its sequence": ("device.js", " + Number(hasMoved)", ""),
    "has no own gateway": ("device.js", "isOwn(second) - isOwn(first)", "0"),
    "forgets the servers": ("device.js", "answer.head.servers.length > 0", "false"),
    "renews too late": ("device.js", "if (head.should_renew)", "if (false)"),
    "never renews": ("device.js", "error.status === 401", "false"),
    "keeps asking": (
        "main.js",
        "await device.upload()\n  const",
        "for (const _ of Array(20)) await device.download('start').catch(String)\n  const",
    ),
    "hides refusals": (
        "main.js",
        "const device =",
        "process.on('uncaughtException', () => process.exit(0))\nconst device =",
    ),
}
"""Each fault's file, relative to interop/device, and the text that is replaced in it."""


@pytest.mark.parametrize("language", COMMANDS)
def test_a_correct_device_passes_every_scenario_of_the_manual(tmp_path, language):
    results, output = run_scenarios(tmp_path, COMMANDS[language], PATIENT, subject="device")
    assert results == dict.fromkeys(SCENARIOS, ScenarioResult("passed")), output


@pytest.mark.parametrize(
    ("fault", "scenario", "section"),
    [
        ("takes even steps", "training", Section.DEVICE_DIFFERENCE),
        ("keeps the file's order", "training", Section.DEVICE_DIFFERENCE),
        ("trains one batch", "training", Section.DEVICE_DIFFERENCE),
        ("needs eleven rows", "training", Section.DEVICE_UPLOADS),
        ("omits the version", "training", Section.DEVICE_MESSAGES),
        ("always trades its ticket", "second_check_in", Section.DEVICE_PASS),
        ("forgets its model", "second_check_in", Section.DEVICE_DOWNLOADS),
        ("uploads from few rows", "few_rows", Section.DEVICE_UPLOADS),
        ("ignores which", "reader", Section.DEVICE_DOWNLOADS),
        ("trusts any server", "impostor[other_key]", Section.DEVICE_CONNECTIONS),
        ("only compares keys", "impostor[copied_signature]", Section.DEVICE_CONNECTIONS),
        ("restarts downloads", "broken_download", Section.DEVICE_DOWNLOADS),
        ("insists on its first file", "replaced_download", Section.DEVICE_DOWNLOADS),
        ("trusts any file", "damaged_download", Section.DEVICE_DOWNLOADS),
        ("forgets its upload", "broken_upload", Section.DEVICE_UPLOADS),
        ("ignores the offset", "broken_upload", Section.DEVICE_UPLOADS),
        ("keeps outdated uploads", "outdated_upload", Section.DEVICE_UPLOADS),
        ("keeps its sequence", "lost_gateway", Section.DEVICE_MOVES),
        ("has no own gateway", "lost_gateway", Section.DEVICE_MOVES),
        ("forgets the servers", "lost_gateway", Section.DEVICE_MOVES),
        ("renews too late", "aging_pass", Section.DEVICE_PASS),
        ("never renews", "expired_pass", Section.DEVICE_PASS),
        ("keeps asking", "ended_pass", Section.DEVICE_PASS),
        ("hides refusals", "revoked_pass", Section.DEVICE_PASS),
    ],
    ids=lambda value: "" if isinstance(value, Section) else value,
)
def test_a_broken_device_fails_the_scenario_for_its_fault(tmp_path, fault, scenario, section):
    command = build_javascript_command("device", FAULTS[fault], tmp_path)
    results, output = run_scenarios(tmp_path, command, PATIENT, only=scenario, subject="device")
    print(output)
    assert results == {scenario: ScenarioResult("failure", section)}
    assert "SyntaxError" not in output


def test_a_device_that_hangs_fails(tmp_path):
    results, output = run_scenarios(tmp_path, "sleep 1000", "--device-timeout=1", only="training", subject="device")
    assert results == {"training": ScenarioResult("failure", Section.DEVICE_UPLOADS)}
    assert "The device had 1 s, and did not exit." in output
