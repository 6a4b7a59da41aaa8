"""Real sites go from their own files to predictions, while one is killed and restarted."""

import re
import resource
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pandas as pd
import psutil
from sklearn.metrics import roc_auc_score

from benchmarks.learning.public_tables import GENE_TABLES, TABLES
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
        runs[0].until("round number 13 merged")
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


def read_peak_memory(command):
    """Add up the peak resident memory of a node and its training script, in megabytes."""
    total = 0
    with suppress(psutil.Error, OSError):
        node = psutil.Process(command.process.pid)
        for process in (node, *node.children(recursive=True)):
            total += sum(map(int, re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{process.pid}/status").read_text())))
    return total * 1024 // 10**6


def test_three_sites_train_on_12_625_genes(tmp_path):
    source = GENE_TABLES["leukemia"]
    rows = source.read()
    new = rows.sample(frac=0.25, random_state=0)
    new.drop(columns="subtype").to_csv(tmp_path / "new.csv", index=False)
    rows = rows.drop(new.index)
    names = ["north", "south", "east"]
    for name, (_, own) in zip(names, rows.groupby(source.assign_sites(rows.subtype, True, 3)), strict=True):
        own.to_csv(tmp_path / f"{name}.csv", index=False)
    started_at = time.monotonic()
    with ExitStack() as stack:
        founder, *partners = (Site(stack, tmp_path / name) for name in names)
        founder("new", "genes", "--data", tmp_path / "north.csv", "--label", "subtype")
        opening = ("open", *names[1:], "--name", "north", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
        founder.cd("genes")
        opened = founder.start(*opening, given="Leukemia subtypes.\n")
        commands = {
            site: ("accept", ticket, "--data", site.folder.with_suffix(".csv"))
            for site, ticket in zip(partners, tickets_of(opened, *names[1:]), strict=True)
        }
        for accepting in [site.start(*commands[site], given="y\n") for site in partners]:
            accepting.ends()
        for site in partners:
            site.cd("genes")
        print(f"Founded after {time.monotonic() - started_at:.0f} s")
        runs = [site.start("run") for site in partners]
        for site, command in zip((founder, *partners), (opened, *runs), strict=True):
            command.until("The fit waits for your decision")
            assert "whole rows" in site("accept", given="consent\n")
        for number in range(1, 13):
            runs[0].until(f"round number {number} merged")
        runs[0].kill()
        opened.until("(?i)waiting for.*(south|not connected)")
        assert any("Training waits for south," in founder("status") for _ in range(20))
        runs[0] = partners[0].start("run")
        peaks = [0, 0, 0]
        while any(run.process.poll() is None for run in runs):
            peaks = [*map(max, peaks, map(read_peak_memory, (opened, *runs)))]
            time.sleep(1)
        print(*(run.ends()[-3000:] for run in runs), f"Trained after {time.monotonic() - started_at:.0f} s")
        opened.until(BEST)
        partners[1]("predict", tmp_path / "new.csv", "--out", tmp_path / "predictions.csv")
        print(opened.interrupt()[-3000:], founder("report"))
        seconds = time.monotonic() - started_at

    predictions = pd.read_csv(tmp_path / "predictions.csv")
    auc = roc_auc_score(new.subtype == "other", predictions.probability_other)
    print(f"AUC {auc:.3f} after {seconds:.0f} s, with peaks of {peaks} MB. Warnings: {predictions.warning.count()}")
    assert auc > 0.85
    assert len({(site.folder / "best_model.safetensors").read_bytes() for site in (founder, *partners)}) == 1
    page = (founder.folder / "report/report.html").read_text()
    assert "trained on the data of east, north and south" in page
    assert "Do not rely" not in page
