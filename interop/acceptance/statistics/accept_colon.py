"""Three sites analyze the colon trial of R's survival package as the guide describes, each in its own processes."""

import re
import subprocess
from contextlib import ExitStack

import numpy as np
import pandas as pd
from statsmodels.duration.survfunc import SurvfuncRight

from interop.support.namespaces import ROOT
from interop.support.study_sites import Consortium

NAMES = ["north", "south", "west"]
REGRESSIONS = (
    '[regression]\nfamily = "logistic"\nmodels.adjusted = "rx * sex + rcs(age, [45, 60, 72]) + log2(nodes + 1)"\n'
)


def test_the_report_has_all_sizes_and_intervals_and_the_pooled_curves(tmp_path):
    export = "write.csv(subset(survival::colon, etype == 2, -c(study, etype)), 'colon.csv', row.names = FALSE)"
    subprocess.run([ROOT / ".tools/bin/Rscript", "-e", export], cwd=tmp_path, check=True)
    table = pd.read_csv(tmp_path / "colon.csv")
    analysis = re.search(
        r"(?s)```toml[^\n]*\n(complete_cases.*?)```", (ROOT / "docs/guides/results/statistics.md").read_text()
    )[1]

    def write_table(site, path):
        table[table.id % 3 == NAMES.index(site.name)].to_csv(path, index=False)
        return path

    def prepare(site):
        if site.name == "north":
            (site.folder / "program/analysis.toml").write_text(analysis + REGRESSIONS)
            assert "Cox model: adjusted" in site("simulate", "--members", "1")
        else:
            write_table(site, site.folder / "data/colon.csv")

    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, NAMES, namespaces=False)
        north, south, west = consortium.sites
        own = write_table(north, north.folder / "colon.csv")
        consortium.found("--for", "statistics", "--data", own, "--label", "status", rounds=20, prepare=prepare)
        for node in [site.start("run") for site in (south, west)]:
            assert "evaluate()" not in node.ends()
        print(south("report"))

    report = south.folder / "report"
    rows = table = table.dropna(subset="nodes")
    for name in "cox_unadjusted", "cox_adjusted", "regression_adjusted":
        counts = pd.read_csv(report / f"{name}_counts_tidy.csv")[["nobs", "nevent"]]
        assert counts.to_numpy().tolist() == [[len(rows), rows.status.sum()]]
        assert pd.read_csv(report / f"{name}_coefficients_tidy.csv").notna().all(axis=None)
    steps = pd.read_csv(report / "survival_tidy.csv")
    for arm, rows in table.groupby("rx"):
        times = 30 * np.ceil(rows.time / 30).where(rows.status == 1, np.floor(rows.time / 30 + 0.5).clip(lower=1))
        curve = steps[steps.strata == arm]
        pooled = SurvfuncRight(times, rows.status)
        expected = pooled.surv_prob[np.searchsorted(pooled.surv_times, curve.time, "right") - 1]
        np.testing.assert_allclose(curve.estimate, expected.round(4))
        events = np.diff([rows.status[times <= time].sum() for time in (0, *curve.time)])
        events = events[events > 0]
        print(f"{arm}: {len(events)} steps of {events.min()} to {events.max()} events, {events.mean():.1f} on average")
        assert events.max() < 20
        assert np.count_nonzero(events < 10) <= 1  # The median can be close to the chosen time.
    assert "Number at risk" in (report / "survival.svg").read_text()
