"""A table project of an earlier release keeps its reading of the table, and its predictions."""

import tarfile

import pandas as pd
import pytest

from interop.released.make_table_project import ARCHIVES
from interop.support.cli_runner import run_in_process
from swarmp2p import table


@pytest.fixture
def disks(tmp_path):
    with tarfile.open(ARCHIVES / "f080f565.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)
        archive.extractall(tmp_path)
    return tmp_path


@pytest.mark.parametrize("name", ["founder", "partner"])
def test_a_site_reads_and_predicts_as_before(disks, name):
    site = disks / name
    run_in_process(site / "heart", "predict", "../new.csv", "--out", "../now.csv")
    now, then = (pd.read_csv(site / file).drop(columns="warning") for file in ("now.csv", "predictions.csv"))
    pd.testing.assert_frame_equal(now, then)
    rows = table(site / "heart/data/patients.csv", site / "heart/program/data.toml")
    assert rows.to_csv(index=False) == (site / "read.csv").read_text()
