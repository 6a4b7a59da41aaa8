"""A whole study, from a CSV file to predictions, also in an environment that has only the README's installation."""

import re
from contextlib import ExitStack
from pathlib import Path

import pandas as pd
import pytest
from safetensors.numpy import load_file

from interop.apps.afternoon_support import BEST, wheel  # noqa: F401 - `wheel` is a fixture
from interop.apps.predict_support import BY_HOSPITAL, patients
from interop.support.cli_runner import Site, edit, run_in_process, tickets_of
from swarmp2p.cli import cli
from swarmp2p.common.ports import free_ports
from swarmp2p.ml.boosting.model import Stage, read_stage
from swarmp2p.ml.tabular.scaling import column_means
from tests.tables.reader import save

INSTALL_HINT = r"Install with: .*swarmp2p\[\w+\]"


def site_at(stack: ExitStack, folder: Path, python: Path) -> Site:
    site = Site(stack, folder, python)
    site.variables.pop("PYTHONPATH", None)
    return site


def check_other_commands(site: Site) -> None:
    """Every command loads, and those that need more than the README's installation name their extra."""
    names = re.findall(r"^  ([a-z]+)  ", site("--help-all").partition("Getting started:")[2], re.MULTILINE)
    assert sorted(names) == cli.list_commands(None)
    commands = f"from swarmp2p.cli import cli\nfor name in {names}: cli.main([name, '--help'], standalone_mode=False)"
    assert site("python", "-c", commands).count("Usage:") == len(names)
    for words in (["status"], ["terms"], ["audit"], ["vote", "list"]):
        site(*words)
    for words in (["new", "../deep", "--for", "torch"], ["demo", "--torch"]):
        assert re.search(INSTALL_HINT, site(*words, code=1))


@pytest.mark.long
def test_from_a_csv_file_to_predictions(tmp_path: Path, wheel: Path) -> None:  # noqa: F811
    with ExitStack() as stack:
        founder, partner = site_at(stack, tmp_path / "a", wheel), site_at(stack, tmp_path / "b", wheel)
        patients("binary").to_csv(founder.folder / "patients.csv", index=False)
        new = patients("binary", 200, seed=1)
        new.drop(columns="outcome").to_csv(tmp_path / "new.csv", index=False)

        founder("new", "heart", "--data", "patients.csv")
        founder.cd("heart")
        assert "AUC" in founder("simulate", *BY_HOSPITAL)
        opened = founder.start("open", "south", "--listen", f"127.0.0.1:{free_ports(1)[0]}", given="Who falls ill.\n")
        patients("binary", seed=2).to_csv(partner.folder / "ours.csv", index=False)
        assert "Who falls ill." in partner("accept", *tickets_of(opened, "south"), "--data", "ours.csv", given="y\n")
        partner.cd("heart")
        rounds = partner("run").count("included 2")
        assert 10 < rounds < 60
        opened.until(BEST)

        assert re.search(rf"^ +{rounds} ", partner("rounds"), re.MULTILINE)
        assert re.search(r"(?s)AUC.*south", founder("sites"))
        assert "training has ended" in founder("check")
        founder("report")
        assert "AUC" in next((founder.folder / "report").glob("*.html")).read_text()
        page = (founder.folder / "report/report.html").read_text()
        assert all(text in page for text in ("Logistic regression", "Importance", "loss by round"))
        assert "__" not in (founder.folder / "report/table-predictors.csv").read_text()
        check_other_commands(founder)
        assert "Traceback" not in opened.interrupt()

        for site in (founder, partner):  # No node and no chain is running any more.
            site("predict", tmp_path / "new.csv", "--out", "predictions.csv")
        ours, theirs = (pd.read_csv(site.folder / "predictions.csv") for site in (founder, partner))
        pd.testing.assert_frame_equal(ours, theirs, check_exact=True)
        assert (ours.prediction == new.outcome).mean() > 0.85

        edit(partner.folder / "program/train.py", "min_samples_leaf=10", "min_samples_leaf=1")
        assert "differs from the training script that the members approved" in partner(
            "predict", tmp_path / "new.csv", "--out", "-", code=1
        )


def test_a_partners_own_codes_limits_and_patients_need_only_the_printed_line(tmp_path: Path) -> None:
    ours, theirs = patients("binary"), patients("binary", seed=2).eval("pressure = pressure + 60")
    theirs.drop(columns="outcome").to_csv(tmp_path / "new.csv", index=False)
    export = theirs.fillna({"pressure": 999}).assign(age=theirs.age.astype(object).mask(theirs.age > 80, ">80"))
    with ExitStack() as stack:
        founder, partner = Site(stack, tmp_path / "a"), Site(stack, tmp_path / "b")
        run_in_process(founder.folder, "new", "heart", "--data", save(ours, tmp_path / "ours.sav"))
        run_in_process(founder.cd("heart"), "simulate", "--members", 1, "--rounds", 1)
        opened = founder.start("open", "south", "--listen", f"127.0.0.1:{free_ports(1)[0]}", given="Who falls ill.\n")
        accept = ("accept", *tickets_of(opened, "south"), "--data", save(export, tmp_path / "t.csv"))
        assert 'pressure.missing_values = ["999"] in data/own.toml' in " ".join(
            partner(*accept, given="y\n", code=1).split()
        )
        (partner.folder / "heart/data/own.toml").write_text('pressure.missing_values = ["999"]')
        assert 'age.value_map = { ">80" = 80 }' in partner(*accept, given="y\n")
        partner.cd("heart")
        assert re.search(r"its AUC is 0\.9\d* and its loss is 0\.\d+\.\n", partner("run"))
        opened.until(BEST)
        run_in_process(founder.folder, "predict", tmp_path / "new.csv", "--out", tmp_path / "out.csv")

    weights = load_file(founder.folder / "best_model.safetensors")
    assert read_stage(weights) is Stage.FINISHED
    assert "Each leaf reveals" in (partner.folder / "REVIEW.md").read_text()
    means = column_means({name.removeprefix("scaler."): value for name, value in weights.items()})
    assert [*means] == pytest.approx([60, 160], abs=3)
    predicted = pd.read_csv(tmp_path / "out.csv")
    assert predicted.warning.isna().all()
    assert (predicted.prediction == theirs.outcome).mean() > 0.85


def test_the_totals_of_analyses_stay_in_the_home(tmp_path: Path) -> None:
    with ExitStack() as stack:
        founder, partner = Site(stack, tmp_path / "a"), Site(stack, tmp_path / "b")
        ours, theirs = (
            save(patients("binary", seed=seed)[["age", "outcome"]], tmp_path / f"{seed}.csv") for seed in (1, 2)
        )
        run_in_process(founder.folder, "new", "heart", "--for", "statistics", "--data", ours)
        (founder.cd("heart") / "program/analysis.toml").write_text('[cohort]\ncolumns = ["outcome"]')
        opened = founder.start("open", "south", "--listen", f"127.0.0.1:{free_ports(1)[0]}", given="Who falls ill.\n")
        partner("accept", *tickets_of(opened, "south"), "--data", theirs, given="y\n")
        partner.cd("heart")
        assert "The analyses have ended" in partner("run")
        assert "Wrote the report" in partner("report")
    assert not (partner.folder / "best_model.safetensors").exists()
    assert (partner.folder / "me/totals.safetensors").exists()
