"""The thyroid table's six referral sources go from their own files to predictions, while one is killed and restarted."""

import re
import resource
import time
from contextlib import ExitStack

import pandas as pd
from sklearn.metrics import roc_auc_score

from benchmarks.learning.public_tables import TABLES
from interop.apps.afternoon_support import BEST
from interop.support.cli_runner import Site, tickets_of
from swarmp2p.common.ports import free_ports


def test_six_sites_train_the_draft_without_an_edit(tmp_path):
    rows, sources = TABLES["thyroid"].load()
    new = rows.sample(frac=0.25, random_state=0)
    new.drop(columns="target").to_csv(tmp_path / "new.csv", index=False)
    names = [*sources.str.lower().value_counts().index]
    for name, own in rows.drop(new.index).groupby(sources.str.lower()):
        own.to_csv(tmp_path / f"{name}.csv", index=False)
    started_at = time.monotonic()
    with ExitStack() as stack:
        founder, *partners = (Site(stack, tmp_path / name) for name in names)
        founder("new", "thyroid", "--data", tmp_path / f"{names[0]}.csv", "--label", "target")
        founder.cd("thyroid")
        opened = founder.start("open", *names[1:], "--listen", f"127.0.0.1:{free_ports(1)[0]}", given="Diagnoses.\n")
        accepting = [
            site.start("accept", ticket, "--data", site.folder.with_suffix(".csv"), given="y\n")
            for site, ticket in zip(partners, tickets_of(opened, *names[1:]), strict=True)
        ]
        for site, command in zip(partners, accepting, strict=True):
            command.ends()
            assert "Each leaf reveals" in (site.cd("thyroid") / "REVIEW.md").read_text()
        runs = [site.start("run") for site in partners]
        runs[0].until("round number 25 merged")
        runs[0].kill()
        runs[0] = partners[0].start("run")
        outputs = [run.ends() for run in runs]
        opened.until(BEST)
        partners[0]("predict", tmp_path / "new.csv", "--out", tmp_path / "predictions.csv")
        seconds = time.monotonic() - started_at
        print(opened.interrupt())
        cpu_seconds = sum(resource.getrusage(resource.RUSAGE_CHILDREN)[:2])
        founder("report")

    auc = roc_auc_score(new.target, pd.read_csv(tmp_path / "predictions.csv").filter(like="probability").iloc[:, 1])
    print(f"AUC {auc:.3f} after {seconds:.0f} s, with at least {cpu_seconds:.0f} s of CPU time")
    assert auc > 0.97
    assert f"included {len(names)}" in outputs[0]
    assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (founder, *partners)}) == 1
    page = (founder.folder / "report/report.html").read_text()
    assert re.search(r"(?s)Logistic regression with \d+ boosted trees.*Importance.*calibration slope", page)
