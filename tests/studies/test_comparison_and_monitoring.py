"""The comparison of runs, the site's dashboard page, the metrics, SERVICE.md and the systemd unit.

interop/apps/test_study_report.py compares the records of real runs.
"""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from swarmp2p.common.identity import Key, save_key
from swarmp2p.common.member_names import names_file, with_names
from swarmp2p.common.ports import free_ports
from swarmp2p.common.state_files import save_command_state
from swarmp2p.control.terms.founder_agreement import agree, manifest_with_founder_signatures
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import ConfigError, PortInUse
from swarmp2p.programs.study_run import StudyRunSettings
from swarmp2p.studies import documents
from swarmp2p.studies.monitoring.metrics import serve_metrics
from swarmp2p.studies.monitoring.site_page import SitePage
from swarmp2p.studies.proposals.study_file import terms_text
from swarmp2p.studies.results.comparison import RunRow, choose_value_kind, compare_runs, summarize_settings
from swarmp2p.studies.results.comparison_output import render_comparison_files
from swarmp2p.studies.results.run_results import Measurement, RunResult, read_study_context
from swarmp2p.studies.site import Site, parse_metrics_address
from swarmp2p.studies.state import list_studies
from swarmp2p.studies.store import DocumentStore
from swarmp2p.testing.local_swarm import local_draft
from tests.cli.in_process import swarmp2p

UNIT = Path(__file__).parents[2] / "examples" / "node" / "swarmp2p-serve.service"
MARKUP = "<script>alert(1)</script>"


class ProposedStudy:
    """The folder of the site north, at which south has proposed a study of two folds."""

    def __init__(self, folder, rpc):
        self.keys = {name: Key.generate() for name in ("north", "south", "west")}
        self.ids = {name: documents.site_id(key.address) for name, key in self.keys.items()}
        addresses = tuple(key.address for key in self.keys.values())
        drafts = {n: local_draft(addresses[:n], n, 5, (), name="heart", purpose="Predict disease.") for n in (2, 3)}
        drafts = {n: replace(draft, k_invite=2) for n, draft in drafts.items()}
        manifest = replace(drafts[3], rpc=(rpc,)).with_genesis(b"m" * 32, 1000, b"s" * 32)
        manifest = manifest_with_founder_signatures(manifest, [agree(manifest, key) for key in self.keys.values()])
        (folder / "me").mkdir(parents=True, mode=0o700)
        save_key(self.keys["north"], folder / "me" / "key", None)
        (folder / "swarm.toml").write_text(render(manifest.with_contract(31_337, b"c" * 20)))
        with_names(names_file(folder / "swarm.toml"), {site: name for name, site in self.ids.items()})
        self.folder, self.site = folder, Site.open(folder)
        self.store = DocumentStore(self.site)
        terms = {str(n): terms_text(draft) for n, draft in drafts.items()}
        runs = [documents.PlannedRun(label=f"fold={n}", params={"fold": n, "note": MARKUP}) for n in (0, 1)]
        self.id = self.add("south", documents.Study(
            nonce="0" * 32, name="cad", program="0" * 64, sites=tuple(self.ids.values()), dataset="default",
            tell="table", lend=False, terms=terms, continue_after=60,
            expires=int(time.time()) + 3600, max_model_size=1000, runs=tuple(runs),
        ))  # fmt: skip
        (self.study,) = list_studies(self.store)

    def add(self, author, body):
        return self.store.add(documents.sign_document(body, self.keys[author], self.site.consortium, 1)).id

    def finish_first_run_without_west_and_fail_second(self):
        for name in self.keys:
            self.add(name, documents.Approval(study=self.id))
        attempt = self.add("south", documents.Start(
            study=self.id, run=0, number=2, sites=(self.ids["north"], self.ids["south"]), previous=None, rounds_done=4,
            model="0" * 64, model_size=1,
        ))  # fmt: skip
        for name in ("north", "south"):
            self.add(name, documents.Join(study=self.id, attempt=attempt, key=self.ids[name]))
            self.add(name, documents.ManifestSignature(study=self.id, attempt=attempt, signature="0" * 130))
        self.add("south", documents.Deployment(study=self.id, attempt=attempt, manifest=""))
        self.add("north", documents.Completion(study=self.id, attempt=attempt))
        self.add("west", documents.Failure(study=self.id, run=1, reason=f"{MARKUP}\x1b[2J"))
        return attempt


@pytest.fixture
def north(tmp_path):
    with socket.socket() as chain:  # The port is reserved and refuses connections, like a chain that is gone.
        chain.bind(("127.0.0.1", 0))
        yield ProposedStudy(tmp_path / "site", f"http://127.0.0.1:{chain.getsockname()[1]}/secret-api-key")


def row(params, value, by_site=None):
    return RunRow("run", params, None, "finished", value, by_site or {}, 1, None, False, [])


@pytest.mark.parametrize(("maximize", "order", "worst"), [(True, [2, 1, 3], "south"), (False, [1, 2, 3], "north")])
def test_folds_are_grouped_and_the_best_setting_comes_first(maximize, order, worst):
    runs = [row({"lr": 3}, None), row({"lr": 2}, 0.9)]
    runs += [row({"lr": 1, "fold": n}, value, {"n": 0.75, "s": value}) for n, value in enumerate((0.5, 0.7, 0.9))]
    settings = summarize_settings(runs, {"n": "north", "s": "south"}, maximize=maximize)
    assert [setting.params["lr"] for setting in settings] == order
    folds = settings[order.index(1)]
    assert (folds.mean, folds.sd, folds.count, folds.worst_site) == (pytest.approx(0.7), pytest.approx(0.2), 3, worst)
    assert settings[order.index(2)].sd is None


def test_the_kind_of_value_is_the_preferred_one_that_most_runs_have():
    value = Measurement(0.5, {})
    both, reported = RunResult({"reported_mean": value, "pooled": value}), RunResult({"reported_mean": value})
    assert choose_value_kind([both, both, RunResult()]) == "pooled"
    assert choose_value_kind([both, reported]) == "reported_mean"
    assert choose_value_kind([RunResult()]) is None


@pytest.mark.integration
def test_report_lists_incidents_and_writes_files(north, capsys):
    north.finish_first_run_without_west_and_fail_second()
    assert swarmp2p(north.study.directory, "report", "--json", "--out", "out") == 0
    (setting,) = json.loads(capsys.readouterr().out)["settings"]
    assert (setting["finished"], setting["planned"], setting["mean"]) == (1, 2, None)
    assert setting["notes"][:2] == ["fold=0: continued without west after round 4", "fold=0: results not fetched yet"]
    assert setting["notes"][2].startswith("fold=1: failed at west")
    assert {*os.listdir(north.study.directory / "out")} == {"comparison.html", "comparison.csv", "runs.csv"}


def test_the_folder_of_a_run_knows_that_it_continued_without_a_site(north):
    attempt, folder = north.finish_first_run_without_west_and_fail_second(), north.study.runs[0].directory
    (folder / "me").mkdir(parents=True)
    StudyRunSettings(str(north.folder), {}, "", 1).save(folder)
    save_command_state(folder / "me" / "attempt.json", {"attempt": attempt})
    assert read_study_context(folder)[0][0] == "The run cad/fold=0 continued without west after round 4."
    assert read_study_context(north.folder)[0] == []
    assert "It is not known" in read_study_context(folder.rename(north.folder.parent / "moved"))[0][0]


def test_pages_follow_the_documents_and_escape_the_text_of_other_sites(north):
    page = SitePage(north.site)
    assert "swarmp2p study approve" in page.render()
    north.finish_first_run_without_west_and_fail_second()
    assert "No proposal needs your review." in page.render()
    for html in (page.render(), render_comparison_files(compare_runs(north.study))["comparison.html"]):
        assert "failed at west: &lt;script&gt;" in html
        assert MARKUP not in html
        assert "\x1b" not in html


def test_metrics_addresses(north):
    assert [*map(parse_metrics_address, ("9100", "[::1]:1"))] == [("127.0.0.1", 9100), ("::1", 1)]
    for value in ("true", "0", "70000", '"host"', '"a..b:80"'):
        (north.folder / "site.toml").write_text(f"metrics = {value}\n")
        with pytest.raises(ConfigError, match="is not a port or HOST:PORT"):
            north.site.settings()
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(PortInUse, match="Cannot serve metrics"):
        serve_metrics(north.site, *taken.getsockname()).__enter__()


def installed_unit(folder):
    return UNIT.read_text().replace("/opt/swarmp2p/.venv", sys.prefix).replace("/var/lib/swarmp2p/site", str(folder))


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path):
    (tmp_path / UNIT.name).write_text(installed_unit(tmp_path))
    result = subprocess.run(["systemd-analyze", "verify", tmp_path / UNIT.name], capture_output=True, check=False)
    assert result.returncode == 0, result.stderr
    assert UNIT.name.encode() not in result.stderr


@pytest.mark.integration
@pytest.mark.parametrize("password", ["", pytest.param("password", marks=pytest.mark.long)])
def test_the_command_of_the_unit_serves_metrics_and_a_dashboard_without_a_chain(north, password):
    port, metrics_port = free_ports(2)
    section = installed_unit(north.folder).split("\n[Service]\n")[1].split("\n[")[0]
    (exec_start,) = re.findall(r"(?m)^ExecStart=(.*)", section)
    (north.folder / "site.toml").write_text(f'listen = ["127.0.0.1:{port}"]\nmetrics = {metrics_port}\nslots = 2\n')
    save_key(north.keys["north"], north.folder / "me" / "new-key", password or None)
    (north.folder / "me" / "new-key").replace(north.folder / "me" / "key")
    command = [*shlex.split(exec_start), "--dashboard"]
    environment = os.environ | {"SWARMP2P_PASSWORD": password}
    with subprocess.Popen(command, cwd="/", env=environment, stdout=subprocess.PIPE, text=True) as service:
        try:
            metrics_url, dashboard_url = (service.stdout.readline().split()[-1] for _ in range(2))
            assert service.stdout.readline().startswith("Serving the consortium heart")
            while not (north.site.state_dir / "status.json").exists():
                assert service.poll() is None
                time.sleep(0.05)
            with httpx.Client(trust_env=False) as client:
                metrics, page, first_swarm = map(client.get, (metrics_url, dashboard_url, f"{dashboard_url}swarm"))
        finally:
            service.terminate()
    assert service.returncode == 0
    samples = {
        (sample.name.removeprefix("swarmp2p_service_"), *sample.labels.values()): sample.value
        for family in text_string_to_metric_families(metrics.text)
        for sample in family.samples
    }
    assert {key: value for key, value in samples.items() if value} == {
        ("sites",): 3, ("studies", "proposed"): 1, ("proposals_awaiting_review",): 1, ("runs", "queued"): 2,
        ("slots",): 2,
    }  # fmt: skip
    assert {("sites_connected",), ("relayed_bytes_total",), ("notices",), ("slots_busy",)} < samples.keys()
    assert "<td>south</td><td>not connected" in page.text
    assert "main.js" in first_swarm.text
    description = (north.folder / "SERVICE.md").read_text()
    assert all(text in description for text in (f":{port}`", f":{metrics_port}`", dashboard_url, "This site relays c"))
    assert "secret-api-key" not in description
