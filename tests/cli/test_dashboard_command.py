"""`swarmp2p dashboard` and `swarmp2p rounds`, run with a manifest but no key."""

import contextlib
import csv
import io
import json
import re
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import numpy as np
import pytest
import trio
from click.testing import CliRunner

from swarmp2p.cli import cli
from swarmp2p.common.member_names import read_names
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.terms.manifest_file import render
from swarmp2p.core.errors import ConfigError
from swarmp2p.testing.local_swarm import local_swarm
from tests.control.chain.paid_swarm import PaidSwarm, found_paid
from tests.control.chain.swarm_on_chain import Wall

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def swarm(tmp_path_factory: pytest.TempPathFactory, chain_url: str) -> PaidSwarm:
    """Two members and three merged rounds, the second without bob's update."""
    folder = tmp_path_factory.mktemp("dashboard")

    async def made() -> PaidSwarm:
        async with RpcClient([chain_url]) as rpc:
            found = await found_paid(rpc, folder, 2, Wall(), f=0, max_rounds=10)
            for member in range(2):
                await found.enrol(member)
            await found.treasury(0).fund(1500)
            for without in ([], [1], []):
                await found.play([0, 1], [0], without)
            return found

    found = trio.run(made)
    (folder / "swarm.toml").write_text(render(found.manifest))
    return found


@pytest.fixture
def manifest(swarm: PaidSwarm, tmp_path: Path) -> Path:
    (tmp_path / "swarm.toml").write_text(render(swarm.manifest))
    return tmp_path / "swarm.toml"


def run(*arguments: object) -> str:
    result = CliRunner().invoke(cli, list(map(str, arguments)), catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return result.output


@contextmanager
def dashboard(manifest: Path, *options: str) -> Iterator[httpx.Client]:
    """Start the dashboard in a subprocess and yield an HTTP client for it."""
    command = [
        sys.executable,
        "-m",
        "swarmp2p",
        "dashboard",
        str(manifest),
        "--listen",
        "127.0.0.1:0",
        "--json",
        *options,
    ]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            url = json.loads(process.stdout.readline())["url"]
            with httpx.Client(base_url=url, trust_env=False, timeout=600) as client:
                yield client
        finally:
            process.terminate()


def test_dashboard_serves_rounds_rewards_and_prometheus_metrics(swarm: PaidSwarm, manifest: Path) -> None:
    bob = "0x" + swarm.keys[1].address.hex()
    with (
        dashboard(manifest, "--name", f"{bob}=bob", "--local-only", "-0.5", "--allow-host", "dashboard") as page,
        page.stream("GET", "events") as changes,
    ):
        for line in changes.iter_lines():
            summary = page.get("summary.json").json()
            if line and summary["round"] and summary["money"]:
                break
        assert (summary["merged_rounds"], summary["round"]["number"], summary["trouble"]) == (3, 4, "")
        assert summary["swarm"]["metric"]["alone"] == -0.5
        earned = {each["name"]: each["earned"] for each in summary["money"]["accounts"]}
        assert earned == {None: "0.000000000000001 SWM", "bob": "0.0000000000000005 SWM"}
        assert [(each["name"], each["merged"]) for each in summary["members"]] == [("bob", 2), (None, 3)]
        rows = page.get("models.json").json()["rows"]
        assert [[each["name"] for each in row.get("excluded", [])] for row in rows] == [[], ["bob"], [], []]
        assert page.get("curves.json").json()["rounds"] == [0, 1, 2]
        metrics = page.get("metrics", headers={"Host": "dashboard:8600"}).text
    for line in metrics.splitlines():
        assert re.fullmatch(r'# (HELP|TYPE) \w+ .+|\w+(\{(\w+="[^"]*",?)+\})? -?[\d.e+-]+', line), line
    assert "swarmp2p_merged_rounds 3.0\n" in metrics
    assert f'swarmp2p_member_metric{{member="{bob}",metric="{swarm.manifest.metric.name}",name="bob"}} 0.0\n' in metrics


@pytest.mark.parametrize(
    "option",
    [
        *("--listen=here", "--listen=127.0.0.1", "--listen=127.0.0.1:99999"),
        *("--name=0x1234", "--local-only=nan", "--local-only=much", "--allow-host=here:8600"),
    ],
)
def test_invalid_dashboard_option_is_rejected_with_a_hint(manifest: Path, option: str) -> None:
    result = CliRunner().invoke(cli, ["dashboard", str(manifest), option])
    assert result.exit_code == 2
    assert any(hint in result.output for hint in (". Use ", ". Pass ", ". For example: "))


def test_names_are_kept_beside_the_manifest(swarm: PaidSwarm, manifest: Path) -> None:
    alice, bob = ("0x" + key.address.hex() for key in swarm.keys)
    run("rounds", manifest, "--name", f"{alice}=St. Mary's", "--name", f'{bob}=<b>bob</b> "B"')
    assert 'without <b>bob</b> "B"' in run("rounds", manifest)
    file = manifest.with_name("swarm.names.toml")
    assert set(read_names(file).values()) == {"St. Mary's", '<b>bob</b> "B"'}
    found = json.loads(run("rounds", manifest, "--json"))
    assert found["members"][alice] == "St. Mary's"
    file.write_text(f'"{alice}" = 7\n')
    with pytest.raises(ConfigError, match="7 is not a valid display name"):
        run("rounds", manifest)
    for given, problem in (
        ("bob=x", "not a valid member address"),
        (f"{bob}=", "not a valid display name"),
        (f"{bob}=a\nb", "not a valid display name"),
    ):
        with pytest.raises(ConfigError, match=problem):
            run("rounds", manifest, "--name", given)


def test_rounds_command_outputs_a_table_csv_and_a_plot(swarm: PaidSwarm, manifest: Path, tmp_path: Path) -> None:
    lines = run("rounds", manifest).splitlines()
    assert lines[0].split()[:2] == ["round", swarm.manifest.metric.name]
    assert len(lines) == 5
    assert "in progress" in lines[4]
    rows = list(csv.DictReader(io.StringIO(run("rounds", manifest, "--csv", "-"))))
    assert [(row["round"], row["updates"], row["excluded"], row["metric"]) for row in rows] == [
        ("1", "2", "0", "0.0"),
        ("2", "2", "1", "0.0"),
        ("3", "2", "0", ""),
        ("4", "0", "0", ""),
    ]
    run("rounds", manifest, "--plot", tmp_path / "curves.svg")
    drawn = (tmp_path / "curves.svg").read_text()
    assert "swarm" in drawn
    assert "round" in drawn
    with pytest.raises(ConfigError, match=r"\.pdf, \.svg or \.png"):
        run("rounds", manifest, "--plot", tmp_path / "curves.xyz")


def test_dashboard_reports_an_unreachable_chain(swarm: PaidSwarm, manifest: Path) -> None:
    text = manifest.read_text().replace(swarm.manifest.rpc[0], "http://127.0.0.1:9")
    manifest.write_text(text)
    with dashboard(manifest) as page, page.stream("GET", "events") as changes:
        for line in changes.iter_lines():
            summary = page.get("summary.json").json()
            if line and summary["trouble"]:
                break
        assert summary["round"] is None
        assert "127.0.0.1:9" in summary["trouble"]


LEARNER = """
import time
import numpy as np

class Slow:
    weight, pause = 10, 0
    def train(self, interval):
        time.sleep(self.pause)
        self.pause = 600  # The peer stays idle in its second round.
    def evaluate(self):
        return 0.5
    def get_weights(self):
        return {"mean": np.zeros(3, np.float32)}
    def set_weights(self, weights):
        pass
"""


@pytest.mark.real_start
def test_dashboard_shows_its_peer_and_exits_when_the_peer_is_killed(tmp_path: Path, chain_url: str) -> None:
    (tmp_path / "learner.py").write_text(LEARNER)
    start = {"mean": np.zeros(3, np.float32)}
    with local_swarm(start, ["alice"], rounds=10_000, folder=tmp_path, rpc=chain_url, metric="accuracy") as swarm:
        command = [
            sys.executable,
            "-m",
            "swarmp2p",
            "run",
            str(swarm.manifest),
            "learner:Slow",
            "--json",
            "--dashboard",
        ]
        options = ["--home", str(swarm.home("alice")), "--invitation", str(swarm.invitation("alice"))]
        with subprocess.Popen([*command, *options], stdout=subprocess.PIPE, text=True, cwd=tmp_path) as peer:
            assert peer.stdout is not None
            try:
                url = next(said["url"] for line in peer.stdout if (said := json.loads(line))["kind"] == "dashboard")
                with httpx.Client(base_url=url, trust_env=False, timeout=600) as page:
                    with page.stream("GET", "events") as changes:
                        for _ in changes.iter_lines():
                            summary = page.get("summary.json").json()
                            if (summary["own"] or {}).get("running") and summary["merged_rounds"]:
                                break
                    assert [each["link"] for each in summary["members"]] == ["self"]
                    with page.stream("GET", "events") as changes:
                        peer.kill()
                        with contextlib.suppress(httpx.HTTPError):
                            for _ in changes.iter_bytes():  # until the page's server ends
                                pass
            finally:
                peer.kill()
