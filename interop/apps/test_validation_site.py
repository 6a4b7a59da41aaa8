"""Three sites form a consortium without a first swarm. Two of them train a model, and the third validates it."""

import json
from contextlib import ExitStack
from urllib.request import ProxyHandler, build_opener

import pandas as pd
import pytest
from sklearn.metrics import roc_auc_score

from interop.apps.predict_support import patients
from interop.support.cli_runner import edit, run_in_process, tickets_of
from interop.support.study_sites import Consortium
from swarmp2p.ml.boosting.schedule import MAX_ROUNDS
from swarmp2p.studies.results.run_folder import RunFolder


def form(consortium, tables):
    north, *partners = consortium.sites
    run_in_process(north.folder, "new", "heart", "--data", tables / "north.csv")
    edit(north.cd("heart") / "draft.toml", f"max_rounds = {MAX_ROUNDS}", "max_rounds = 8")
    north.service = north.start(
        "open", "south", "west", "--consortium", "--name", "north", "--listen", north.address, "--dashboard"
    )
    north.service.until("Waiting for south and west")
    for site, ticket in zip(partners, tickets_of(north.service, "south", "west"), strict=True):
        run_in_process(site.folder, "accept", ticket, "--data", tables / f"{site.name}.csv")
        site.cd("heart")
        site.serve()
    north("study", "approve", "roster-1", given="y\n")
    consortium.wait(lambda: all(len(site.store.roster.sites) == 3 for site in consortium.sites))


def test_two_sites_train_and_a_third_only_validates(tmp_path):
    patients("binary").to_csv(tmp_path / "north.csv", index=False)
    patients("binary", seed=1).to_csv(tmp_path / "south.csv", index=False)
    older = patients("binary", seed=2).query("age > 58")  # Scaling with this site's own means would change the risks.
    older.to_csv(tmp_path / "west.csv", index=False)
    with ExitStack() as stack:
        consortium = Consortium(stack, tmp_path, ["north", "south", "west"], namespaces=False)
        north, south, west = consortium.sites
        form(consortium, tmp_path)
        run_in_process(north.folder, "study", "new", "risk", "--validation-sites", "west")
        north("study", "propose", "risk", given="Predict who falls ill.\n")
        consortium.approve("risk", [south, west])
        consortium.wait_for_results("risk", [north])
        run_in_process(north.folder, "study", "wait", "risk")

        (run,) = north.study("risk").runs
        from_west = {item.body.kind for item in north.store.documents.values() if item.author == west.store.site.id}
        assert from_west == {"address", "approval", "evaluation"}
        members = {f"0x{member.address.hex()}" for member in RunFolder(run.finished).record().history.view.members}
        assert members == {run.finished.keys[site.store.site.id] for site in (north, south)}
        assert not [*west.folder.rglob("node.log")]

        north.inside("studies/risk/runs/main")("predict", tmp_path / "west.csv", "--out", tmp_path / "risks.csv")
        risks = pd.read_csv(tmp_path / "risks.csv").filter(like="yes").squeeze()
        validation = json.loads(run_in_process(north.folder, "report", "risk", "--json"))["external_validation"]["main"]
        (row,) = validation["sites"]
        assert (row["name"], row["cases"]) == ("west", len(older))
        assert row["metrics"]["AUC"]["value"] == pytest.approx(roc_auc_score(older.outcome == "yes", risks))
        assert validation["details"]["calibration"][0]["expected"] == pytest.approx(risks.sum(), rel=1e-4)

        with build_opener(ProxyHandler({})).open(north.service.until(r"Dashboard: (\S+)")[1]) as page:
            assert "External validation of risk/main" in page.read().decode()
        run_in_process(run.directory, "report")
        assert "external validation at west" in (run.directory / "report/report.html").read_text()
        assert f"west,{len(older)}," in (run.directory / "report/table-external-validation.csv").read_text()
