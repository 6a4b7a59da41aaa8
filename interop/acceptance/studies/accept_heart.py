"""Four hospitals cross-validate three settings on the heart data, and lose the founder's machine in the middle."""

import json
import math
import re
import statistics

import pandas as pd
import pytest

from interop.support.namespaces import ROOT
from interop.support.study_sites import Consortium
from swarmp2p.studies.documents import Approval, Study
from swarmp2p.studies.results.run_folder import RunFolder

HOSPITALS = {"cleveland": "Cleveland", "hungary": "Hungary", "zurich": "Switzerland", "long-beach": "VA Long Beach"}
COLUMNS = ["age", "sex", "cp", "trestbps", "thalch", "exang", "oldpeak"]
RATES, FOLDS, ROUNDS = [0.01, 0.03, 0.1], range(5), 12


def write_table(site, path):
    patients = pd.read_csv(ROOT / "examples" / "heart" / "heart.csv")
    patients = patients[patients.hospital == HOSPITALS[site.name]]
    patients[COLUMNS].assign(disease=(patients.num > 0).map({True: "ill", False: "healthy"})).to_csv(path, index=False)
    return path


def recorded_rounds(site, index):
    """Return the merged rounds in a run's record, which is seconds behind the log and decides where a run continues."""
    attempt = site.study("tuning").runs[index].last_deployed
    record = attempt and RunFolder(attempt).record()
    return len(record.lineage) - 1 if record else 0


def test_a_sweep_survives_the_loss_of_the_founder(stack, tmp_path):
    consortium = Consortium(stack, tmp_path, [*HOSPITALS], open_ports=["hungary"], namespaces=True)
    founder, *others = consortium.sites
    table = write_table(founder, founder.folder / "patients.csv")
    consortium.found_and_serve(
        "--data", table, "--label", "disease", "--for", "numpy",
        prepare=lambda site: site is founder or write_table(site, site.folder / "data" / "patients.csv"),
    )  # fmt: skip

    grid = f'continue_after = "10s"\n[grid]\nlr = {RATES}\nfold = {[*FOLDS]}\n'
    consortium.propose(founder, "tuning", study=grid, rounds=ROUNDS, has_masks=False)
    consortium.approve("tuning", others)
    consortium.wait(lambda: recorded_rounds(others[0], 2) >= 1)
    founder.lose()
    study = consortium.wait_for_results("tuning", others, limit=1800)

    assert [run.status for run in study.runs] == ["finished"] * 15
    assert len(study.store.find(Study)) == 1
    assert len(study.store.find(Approval, study.id)) == 4
    interrupted = study.runs[2].finished
    assert 1 <= interrupted.start.rounds_done < ROUNDS
    assert [len(run.finished.start.sites) for run in study.runs] == [4] * 2 + [3] * 13

    for site in others:
        site.kill_service()
    terminal = others[1].inside("studies/tuning")
    report = terminal("report")
    print(report)
    assert f"continued without cleveland after round {interrupted.start.rounds_done}" in report
    assert "trained without cleveland" in report
    compared = json.loads(terminal("report", "--json"))
    assert json.loads(others[2].inside("studies/tuning")("report", "--json")) == compared

    # Each run's log loss is recomputed from the predictions that the sites stored, which the comparison never reads.
    assert (compared["metric"], compared["maximize"]) == ("loss", False)
    rows = {row["params"]["lr"]: row for row in compared["settings"]}
    for rate in RATES:
        losses = []
        for fold in FOLDS:
            case_losses = []
            for site in consortium.sites:
                folder = site.study_dir("tuning") / "runs" / f"lr={rate},fold={fold}"
                for path in folder.glob("me/sites/*/predictions/swarm.json"):
                    saved = json.loads(path.read_text())
                    cases = zip(saved["probabilities"], saved["truth"], strict=True)
                    case_losses += [-math.log(row[truth]) for row, truth in cases]
            losses.append(statistics.mean(case_losses))
        expected = statistics.mean(losses), statistics.stdev(losses)
        assert (rows[rate]["mean"], rows[rate]["sd"]) == pytest.approx(expected)
        printed = re.search(rf"(?m)^ +{re.escape(str(rate))} +5/5 +(\S+) ± (\S+) ", report)
        assert printed, report
        assert [*map(float, printed.groups())] == pytest.approx(expected, abs=0.0005)
