"""The disclosure gate lets ordinary models through, on public tables of R's survival package at four unequal sites."""

import subprocess

import numpy as np
import pandas as pd
import pytest

from interop.support.namespaces import ROOT
from swarmp2p.common.toml_output import toml_value
from swarmp2p.ml.tabular.data_dictionary import SiteSettings
from swarmp2p.statistics.analyses.analysis import SiteData
from swarmp2p.statistics.analyses.learner import StatisticsLearner
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.site_table import read_site_table
from tests.statistics.programs import merge

SHARES = [0.45, 0.30, 0.15, 0.10]
MAX_REFUSED = 2
TABLES = {
    "rotterdam": "transform(rotterdam, time = dtime, event = death)",
    "colon": "transform(subset(colon, etype == 2), event = status)",
    "gbsg": "transform(gbsg, time = rfstime, event = status)",
    "pbc": "transform(pbc, event = 1 * (status == 2))",
    "lung": "transform(lung, event = status - 1)",
    "flchain": "transform(flchain, time = futime, event = death, chapter = NULL)",
    "nwtco": "transform(nwtco, time = edrel, event = rel)",
    "mgus2": "transform(mgus2, time = futime, event = death)",
}
MODELS = [
    ("rotterdam", "cox", "hormon * meno + size + grade + nodes"),
    ("rotterdam", "logistic", "chemo + hormon + size + rcs(age, [40, 54, 72])"),
    ("rotterdam", "poisson", "size + grade + log(pgr + 1) + offset(log(time))"),
    ("colon", "logistic", "rx * sex + age + node4"),
    ("colon", "cox", "rx + sex + obstruct + perfor + adhere + differ + extent"),
    ("colon", "logistic", "rx + rcs(age, [43, 61, 74]) + log2(nodes + 1)"),
    ("gbsg", "cox", "hormon * grade + size + nodes"),
    ("gbsg", "logistic", "hormon + meno + grade + sqrt(nodes) + log(pgr + 1)"),
    ("gbsg", "linear", "size ~ grade + rcs(age, [36, 48, 58, 68])"),
    ("pbc", "cox", "trt * hepato + age + log(bili)"),
    ("pbc", "cox", "age + edema + log(bili) + log(albumin) + log(protime)"),
    ("pbc", "linear", "albumin ~ sex + stage + age"),
    ("lung", "cox", "sex * age + ph.karno"),
    ("lung", "cox", "age + sex + ph.ecog"),
    ("lung", "linear", "wt.loss ~ sex + age + meal.cal"),
    ("flchain", "logistic", "sex * mgus + age"),
    ("flchain", "poisson", "sex + I(age / 10) + log(kappa) + offset(log(time))"),
    ("flchain", "cox", "sex + rcs(age, [52, 63, 80]) + creatinine"),
    ("nwtco", "logistic", "histol * stage + age"),
    ("nwtco", "cox", "histol + instit + stage + study"),
    ("nwtco", "logistic", "histol + stage + rcs(age, [8, 37, 84])"),
    ("mgus2", "linear", "hgb ~ sex * rcs(age, [54, 72, 84])"),
    ("mgus2", "cox", "sex + age + hgb + creat + mspike"),
    ("mgus2", "logistic", "pstat ~ sex + age + mspike + I(mspike ** 2)"),
]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    folder = tmp_path_factory.mktemp("tables")
    exports = (f"write.csv({code}, '{name}.csv', row.names = FALSE)" for name, code in TABLES.items())
    subprocess.run(
        [ROOT / ".tools/bin/Rscript", "-e", "; ".join(["library(survival)", *exports])], cwd=folder, check=True
    )
    return folder


def run_model(path, family, formula, seed):
    """Return the reasons why a model has no result. Every column with up to four values is categorical."""
    fields = []
    for name, column in pd.read_csv(path, dtype=str).items():
        values = sorted(column.dropna().unique())
        fields.append(
            f'{{ name = "{name}"' + f', type = "string", categories = {toml_value(values)}' * (len(values) < 5)
        )
    section = f'[regression]\nfamily = "{family}"'
    if family == "cox":
        section = '[survival]\ntime = "time"\nevent = "event"\ninterval = 30\nhorizon = 7200'
    files = AnalysisFiles.parse(
        f'version = 3\ncomplete_cases = true\n{section}\nmodels.main = "{formula}"',
        f'label = "event"\nfields = [{" }, ".join(fields)} }}]',
    )
    table = read_site_table(path, files.dictionary, SiteSettings())
    learners = [
        StatisticsLearner(files, SiteData(rows, index, 10, False, sends_small_groups=True), sites=len(SHARES), name="")
        for index, rows in table.groupby(np.random.default_rng(seed).choice(len(SHARES), len(table), p=SHARES))
    ]
    model = learners[0].get_weights()
    while not learners[0].finished:
        model = merge(learners, model)
    return learners[0].results().errors


@pytest.mark.parametrize("seed", range(3))
def test_few_ordinary_models_are_refused(folder, seed):
    errors = {
        f"{name}: {terms}": run_model(folder / f"{name}.csv", family, terms, seed) for name, family, terms in MODELS
    }
    refused = [f"{model}: {reasons}" for model, reasons in errors.items() if reasons]
    print(f"{len(refused)} of {len(MODELS)} models were refused.", *refused, sep="\n")
    assert len(refused) <= MAX_REFUSED
