"""The features supported on macOS work when Linux-only calls and files are hidden. No real Mac is involved."""

import json
from contextlib import ExitStack
from pathlib import Path

import pytest

from interop.apps.predict_support import patients
from interop.support.cli_runner import Site, complete_draft, tickets_of
from swarmp2p.common.ports import free_ports
from tests.reader import following
from tests.reader.blocks import ROOT, blocks_of

HIDING = ROOT / "interop/support/without_linux"


@pytest.fixture
def mac(tmp_path):
    with ExitStack() as stack:

        def site(name):
            made = Site(stack, tmp_path / name)
            made.variables["PYTHONPATH"] = str(HIDING)
            return made

        yield site


def test_linux_only_calls_are_hidden(mac):
    assert "no attribute 'sched_getaffinity'" in mac("a")("python", "-c", "import os; os.sched_getaffinity", code=1)


def test_new_simulate_two_members_and_predict(mac, tmp_path):
    patients("binary").to_csv(tmp_path / "patients.csv", index=False)
    patients("binary", 20, seed=1).drop(columns="outcome").to_csv(tmp_path / "new.csv", index=False)
    founder, partner = mac("founder"), mac("partner")
    founder("new", "heart", "--for", "numpy", "--data", tmp_path / "patients.csv")
    founder.cd("heart")
    assert "macOS has no sandbox" in founder("simulate", "--members", 2, "--rounds", 2, "--compare")
    complete_draft(founder.folder, rounds=3)
    assert "--no-sandbox" in founder("open", "south", code=1)

    opened = founder.start("open", "south", "--no-sandbox", "--listen", f"127.0.0.1:{free_ports(1)[0]}")
    (ticket,) = tickets_of(opened, "south")
    partner("accept", ticket, "--no-sandbox", given="y\n", code=1)  # The partner has no data yet.
    (partner.cd("heart") / "data/patients.csv").symlink_to(tmp_path / "patients.csv")
    partner("accept", ticket, "--folder", ".", "--no-sandbox", given="y\n")
    assert "Saved the best model" in partner("run", "--no-sandbox")
    opened.until("Saved the best model")
    assert best_model(partner) == best_model(founder)
    assert json.loads(partner("status", "--json"))["merged_rounds"] == 3

    partner("predict", tmp_path / "new.csv", "--out", "out.csv", "--no-sandbox")
    assert len((partner.folder / "out.csv").read_text().splitlines()) == 21
    assert [*(partner.folder / "me/scratch").rglob("*.safetensors")] == []
    assert "Traceback" not in opened.said


def best_model(site):
    return Path(site.folder, "best_model.safetensors").read_bytes()


def test_embedding_guide_runs_without_linux_only_calls(tmp_path, monkeypatch):
    monkeypatch.setattr(following, "ROOT", HIDING)  # The reader puts this directory on PYTHONPATH.
    with following.reader_in(tmp_path) as reader:
        reader.follow(list(blocks_of(ROOT / "docs/guides/training/embedding.md")))
