"""Compare the project that `swarmp2p new --data` drafts with scikit-learn's standard models, on twelve public tables.

A quarter of each table is set aside for testing. The largest site drafts the project from its other rows, and each
site runs the drafted script on its own. The learners then train in this process, with the draft's merge rule. The
baselines get exactly the rows that the scripts passed to the learners. The sites consent only if one of them is asked to,
and for the figure `with consent` and the linear model that must equal the pooled one.

The swarm then trains again with one number in a thousand mistyped, in training and test rows alike. It keeps the clean
table's project and split, and is scored against the true outcomes.

Half of the mistyped numbers lose their decimal point, which multiplies an integer by ten, and half get the other sign.
A numeric outcome is mistyped too.

benchmarks/learning/public_tables.py names each table's source, outcome and sites. Ten tables are divided into sites by
one of their own columns, and all sites draft together if the largest lacks a common category. The two gene tables are
dealt out to four sites, of which one trains on three cases and one on none. AUCs are averaged over the classes if there
are several. The linear baseline has indicators of missing values, but neither clips nor winsorizes.

The command fails if the swarm's linear model differs from the pooled one with the same scales and limits, or if leaving
out small groups loses more than 0.005 on average. It takes about half an hour, and needs Debian or Ubuntu for the
leukemia data.
"""

import argparse
import json
import logging
import runpy
import sys
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import patch

import numpy as np
import pandas as pd
from scipy.special import logit
from sklearn.linear_model import LogisticRegression, Ridge
from sklearn.metrics import r2_score, roc_auc_score

import swarmp2p
from benchmarks.learning.public_tables import GENE_TABLES, TABLES, GeneTable, PublicTable
from swarmp2p.adapters import boosting
from swarmp2p.ml.tabular.data_dictionary import read_data_dictionary
from swarmp2p.peer.options import round_to_two_significant_digits
from swarmp2p.programs.project_dir import ProjectDir
from swarmp2p.project.script_drafts import BOOSTING_TEMPLATE, build_script_project_files
from swarmp2p.sandbox.dry_run import load_project_draft_manifest, placeholder_founder_address
from swarmp2p.simulation.standard_models import predict_with_standard_models
from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table

MAX_LINEAR_GAP = 0.003
MAX_MEAN_LOSS = 0.005
AIMED_GAP = 0.01
MISTYPED_FRACTION = 0.001
AIMED_SLOPES = (0.75, 1.25)


def train_draft(
    folder: Path, tables: Sequence[pd.DataFrame], *, consents: bool = False
) -> tuple[list[dict[str, Any]], int]:
    """Train a project with one member per table. Return each script's variables, and the number of rounds."""
    scripts = []
    for table in tables:
        with (
            patch.multiple(swarmp2p, read_table=lambda by_patient, rows=table: rows.copy(), run_learner=lambda _: None),
            patch.object(boosting, "BoostingLearner", partial(boosting.BoostingLearner, send_small_groups=consents)),
        ):
            scripts.append(runpy.run_path(str(folder / "program/train.py")))
        scripts[-1]["model"].evaluate = lambda: None  # The sites' own test rows have no influence on the model.
        scripts[-1]["model"].weight = round_to_two_significant_digits(scripts[-1]["model"].weight)
    terms = load_project_draft_manifest(
        ProjectDir(folder), [*map(placeholder_founder_address, range(1, len(tables) + 1))]
    )
    try:
        history = swarmp2p.simulate(
            lambda member: scripts[member]["model"],
            members=len(scripts),
            rounds=terms.max_rounds,
            sync_interval=terms.sync_interval,
            rule=terms.rule,
        )
    except swarmp2p.ConfigError as question:
        if consents or "send_small_groups" not in question.hint:
            raise
        return train_draft(folder, tables, consents=True)
    return scripts, len(history.rounds)


def mistype(table: pd.DataFrame, measured: Sequence[str], rng: np.random.Generator) -> pd.DataFrame:
    """Return a copy in which some of the `measured` numbers have lost their decimal point or have a flipped sign.

    An integer is taken to have been written with one decimal, and another number with at most three.
    """
    values = table[measured].to_numpy(copy=True)
    for row, column in np.argwhere((rng.random(values.shape) < MISTYPED_FRACTION) & ~np.isnan(values)):
        digits = np.format_float_positional(values[row, column], precision=3, trim="0")
        values[row, column] = float(digits.replace(".", "")) if rng.random() < 0.5 else -values[row, column]
    return table.assign(**dict(zip(measured, values.T, strict=True)))


def fit_pooled_reference(scripts: Sequence[dict[str, Any]], x_test: pd.DataFrame) -> Any:
    """Return the predictions of scikit-learn's linear model for the pooled rows, scaled and clipped as in the swarm."""
    scaling = scripts[0]["model"].scaling_
    x, y = (pd.concat([script[name] for script in scripts], ignore_index=True) for name in ("x", "y"))

    def encode(rows: pd.DataFrame) -> Any:
        numbers = rows[scaling.index].clip(scaling.lowest, scaling.highest, axis=1)
        scaled = (numbers - scaling["mean"]) / scaling.deviation
        return np.hstack([scaled.fillna(0), scaled.isna(), pd.get_dummies(rows).drop(columns=scaling.index)])

    if y.dtype != "category":
        return Ridge().fit(encode(x), y).predict(encode(x_test))
    return LogisticRegression(max_iter=1000, tol=1e-6).fit(encode(x), y.cat.codes).predict_proba(encode(x_test))


def score(y: pd.Series, predicted: Any) -> float:
    """Return the AUC, which is the mean over the classes if there are several, or R² for a numeric outcome."""
    if predicted.ndim == 1:
        return float(r2_score(y, predicted))
    classes = np.unique(y.cat.codes)
    return float(roc_auc_score(pd.get_dummies(y).iloc[:, classes], predicted[:, classes]))


def calibration_slope(y: pd.Series, predicted: Any) -> float:
    """Return the slope of the outcome on the prediction, or its mean over the classes' log-odds."""
    if predicted.ndim == 1:
        return float(np.polyfit(predicted, y, 1)[0])
    log_odds = logit(predicted.clip(1e-6, 1 - 1e-6)).T
    fits = [
        LogisticRegression(alpha=1e-9).fit(log_odds[code, :, None], y.cat.codes == code)
        for code in np.unique(y.cat.codes)
    ]
    return float(np.mean([fit.coef_ for fit in fits]))


def is_readable_with_draft(folder: Path, label: str) -> bool:
    """Return whether the dictionary that the founder drafts has the common categories of all sites."""
    (folder / "draft.data.toml").write_text(
        draft_data_dictionary_from_table(folder / "founder.csv", label).text, "utf-8"
    )
    try:
        swarmp2p.read_table(folder / "all.csv", folder / "draft.data.toml")
    except swarmp2p.ConfigError:
        return False
    return True


def is_training_patient(folder: Path, label: str) -> Any:
    """Return the rows of `all.csv` that the drafted script trains on, at whichever site they are."""
    (folder / "draft.data.toml").write_text(draft_data_dictionary_from_table(folder / "all.csv", label).text, "utf-8")
    patients = swarmp2p.read_table(folder / "all.csv", folder / "draft.data.toml", by_patient=True).index
    return np.isin(np.arange(len(patients)), swarmp2p.split_patients(patients).train)


def measure(source: PublicTable | GeneTable, seed: int, folder: Path) -> dict[str, float]:
    """Return the figures for one random split of a table."""
    rows, sites = source.load()
    is_test = np.random.default_rng(seed).random(len(rows)) < 0.25
    rows.to_csv(folder / "all.csv", index=False)
    if isinstance(source, GeneTable):
        sites = source.assign_sites(rows[source.label], ~is_test & is_training_patient(folder, source.label))
    assert sites is not None
    counts = sites[~is_test].value_counts()
    at_site = [~is_test & (sites == name).to_numpy() for name in counts.index[counts > 1]]
    rows[at_site[0]].to_csv(folder / "founder.csv", index=False)
    if not is_readable_with_draft(folder, source.label):  # The partners would ask for their categories to be added.
        rows[~is_test].to_csv(folder / "founder.csv", index=False)
    (folder / "program").mkdir()
    figures: dict[str, float] = {"rows": len(rows)}
    for name, template in (("swarm linear", "sklearn"), ("swarm", BOOSTING_TEMPLATE)):
        for path, text in build_script_project_files("trial", template, folder / "founder.csv", source.label)[
            0
        ].items():
            (folder / path).write_text(text, encoding="utf-8")
        table = swarmp2p.read_table(folder / "all.csv", folder / "program/data.toml", by_patient=True)
        at_site = [selected for selected in at_site if len(swarmp2p.split_patients(table.index[selected]).train)]
        scripts, rounds = train_draft(folder, [table[selected] for selected in at_site], consents=template == "sklearn")
        x_test = table[is_test].drop(columns=source.label)
        y_test = table[is_test][source.label]
        predicted = scripts[0]["model"].table_predictor()[0](x_test)
        figures[name] = score(y_test, predicted)
        if template == "sklearn":
            figures["same linear"] = score(y_test, fit_pooled_reference(scripts, x_test))
    model = scripts[0]["model"]
    figures["needs consent"] = int(model.min_count == 1)
    figures["omits values"] = int(bool(model.omissions_))
    if isinstance(source, GeneTable):
        assert {0, 3} <= {(script["y"] == source.cases).sum() for script in scripts}
    if model.min_count > 1 and (model.omissions_ or model.failures_):  # Otherwise, consent changes nothing.
        model = train_draft(folder, [table[selected] for selected in at_site], consents=True)[0][0]["model"]
    figures["with consent"] = score(y_test, model.table_predictor()[0](x_test))
    measured = [field.name for field in read_data_dictionary(folder / "program/data.toml").fields if field.is_numeric]
    dirty = mistype(table, measured, np.random.default_rng([seed, 1]))
    model = train_draft(folder, [dirty[selected] for selected in at_site], consents=bool(figures["needs consent"]))[0][
        0
    ]["model"]
    figures["mistyped"] = score(y_test, model.table_predictor()[0](dirty[is_test]))
    figures["failures"] = len(scripts[0]["model"].failures_) + len(model.failures_)
    for place, used in (("pooled", scripts), ("largest", scripts[:1])):
        x, y = (pd.concat([script[name] for script in used], ignore_index=True) for name in ("x", "y"))
        for kind, baseline in zip(
            ("linear", "trees"), predict_with_standard_models(x, y, x_test).values(), strict=True
        ):
            figures[f"{place} {kind}"] = score(y_test, baseline)
    return figures | {"slope": calibration_slope(y_test, predicted), "rounds": rounds, "sites": len(at_site)}


def main() -> int:
    """Print each table's means and the aims that it misses. Returns 1 if a bound is exceeded."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    tables: dict[str, PublicTable | GeneTable] = {**TABLES, **GENE_TABLES}
    parser.add_argument("--tables", nargs="+", choices=tables, default=[*tables])
    parser.add_argument("--splits", type=int, default=3, help="the number of random splits of each table")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures")
    options = parser.parse_args()
    logging.disable(logging.WARNING)
    failed = False
    results: dict[str, list[dict[str, float]]] = {}
    for name in options.tables:
        splits = results[name] = []
        for seed in range(options.splits):
            with TemporaryDirectory() as folder:
                splits.append(measure(tables[name], seed, Path(folder)))
        mean = pd.DataFrame(splits).mean()
        gap = max(abs(split["swarm linear"] - split["same linear"]) for split in splits)
        failed |= gap > MAX_LINEAR_GAP
        misses = [place for place in ("pooled", "largest") if mean["swarm"] < mean.filter(like=place).max() - AIMED_GAP]
        misses += ["mistyped"] * int(mean["mistyped"] < mean["swarm"] - AIMED_GAP)
        misses += ["slope"] * (not AIMED_SLOPES[0] <= mean["slope"] <= AIMED_SLOPES[1])
        misses += ["THE BOUND ON THE LINEAR GAP"] * (gap > MAX_LINEAR_GAP)
        figures = ", ".join(f"{key} {round(value, 4):g}" for key, value in mean.items())
        print(f"{name}: {figures}, largest linear gap {gap:.4f}; misses: {', '.join(misses) or 'none'}", flush=True)
    losses = [
        split["with consent"] - split["swarm"] for name in results if name in TABLES for split in results[name]
    ] or [0.0]
    print(f"Leaving out small groups loses {np.mean(losses):.4f} on average. The bound is {MAX_MEAN_LOSS}.")
    failed |= bool(np.mean(losses) > MAX_MEAN_LOSS) and options.tables == [*tables]
    if options.json:
        options.json.write_text(json.dumps(results, indent=2), encoding="utf-8")
    return int(failed)


if __name__ == "__main__":
    sys.exit(main())
