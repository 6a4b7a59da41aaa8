"""The comparison of a study's runs, from the files that real services have left at a site."""

import json
import statistics
import subprocess
import sys
from contextlib import ExitStack

import pytest
from eth_utils import keccak

from interop.support.cli_runner import maximize_accuracy
from interop.support.study_sites import Consortium


def run(folder, *arguments):
    command = [sys.executable, "-m", "swarmp2p", *arguments]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)


@pytest.mark.long
def test_report_compares_verified_runs_while_all_services_are_off(tmp_path):
    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, ["north", "south", "west"], namespaces=False)
        north, *others = consortium.sites
        consortium.found_and_serve(prepare=lambda founder: maximize_accuracy(founder.folder))
        for name, plan in (("folds", "[grid]\nfold = [0, 1]\n"), ("unseen", "leave_one_out = true\n")):
            consortium.propose(north, name, "--sites", "all", study=plan, rounds=1)
            consortium.approve(name, others)
        folds = consortium.wait_for_results("folds", [north])
        unseen = consortium.wait_for_results("unseen", consortium.sites)
        consortium.wait(lambda: all(item.held_out_evaluation for item in north.study("unseen").runs))

    held_out = [item.held_out_evaluation.metric for item in north.study("unseen").runs]
    comparison = json.loads(run(north.folder, "report", unseen.plan.name, "--json").stdout)
    (setting,) = comparison["settings"]
    assert (comparison["kind"], setting["count"], setting["worst_value"]) == ("held_out", 3, min(held_out))
    assert (setting["mean"], setting["sd"]) == pytest.approx((statistics.mean(held_out), statistics.stdev(held_out)))

    first, second = (item.directory for item in folds.runs)
    models = json.loads(run(first, "sites", "--json").stdout)["models"]
    pooled = next(model for model in models if model["best"])["together"][0]["metrics"]["accuracy"]["value"]
    comparison = json.loads(run(folds.directory, "report", "--json").stdout)
    assert (comparison["kind"], comparison["runs"][0]["value"]) == ("pooled", pooled)
    assert [(row["finished"], row["count"]) for row in comparison["settings"]] == [(2, 2)]

    (record,) = (second / "me" / "record").glob("*.jsonl")
    lines = record.read_text().splitlines(keepends=True)
    # A line holds all events that the node read at once, so the position of the stop varies.
    topic = keccak(text="Stopped(uint32,uint8,bytes32,bytes32)").hex()
    stopped = next(number for number, line in enumerate(lines) if topic in line)
    for altered in (lines[:1] + lines[2:], lines[:stopped]):
        record.write_text("".join(altered))
        result = run(folds.directory, "report", "--json")
        assert result.returncode == 3, result.stdout
        assert [row["value"] for row in json.loads(result.stdout)["runs"]] == [pooled, None]
