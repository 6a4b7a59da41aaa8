"""Commands that get only --home, before, during and after training, at the founder and at a member."""

# ruff: noqa: F811 (the fixture `run`)

import json
import re
import shutil
import socket
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import trio
from safetensors.numpy import save_file

from interop.support.cli_runner import wait_until
from swarmp2p import BlockingSwarmPeer
from swarmp2p.adapters.web3_contracts import open_contracts
from swarmp2p.cli import home_chain
from swarmp2p.cli.recorded_contract import RecordedContract
from swarmp2p.control.audit.record import load_record, record_path
from swarmp2p.control.terms.manifest_file import load_manifest
from swarmp2p.core.errors import ChainUnreachable
from swarmp2p.dataplane.content.unixfs import hash_file
from swarmp2p.peer.hosting import local_chain
from swarmp2p.reporting import state as dashboard
from swarmp2p.reporting.prometheus import render_metrics
from swarmp2p.reporting.view_model import build_swarm_overview
from swarmp2p.testing.local_swarm import LOCAL_SETTINGS
from tests.cli.released_homes import extract, run  # noqa: F401

pytestmark = [
    pytest.mark.integration,
    # py-libp2p leaves the sockets of a closed host to the garbage collector.
    pytest.mark.filterwarnings("ignore::ResourceWarning"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
ROUNDS = 3
LOCAL = {"listen": "127.0.0.1:0", "settings": replace(LOCAL_SETTINGS, linger=20.0)}


class Overshooting:
    """A learner whose loss is lowest after round 2."""

    weight = 10

    def __init__(self):
        self.value = np.zeros(1, np.float32)

    def train(self, interval):
        self.value = self.value + 1

    def evaluate(self):
        return float(abs(self.value[0] - 2))

    def get_weights(self):
        return {"value": self.value}

    def set_weights(self, weights):
        self.value = weights["value"].copy()


@pytest.fixture(scope="module")
def swarm(tmp_path_factory):
    """The homes `a` and `b` of a finished swarm, and `early`, a copy of `a` from before `b` joined."""
    folder = tmp_path_factory.mktemp("swarm")
    terms = {"members": 2, "rounds": ROUNDS, "metric": "loss"}
    with BlockingSwarmPeer.create(home=folder / "a", learner=Overshooting(), **terms, **LOCAL) as founder:
        ticket = founder.ticket("laptop")
    shutil.copytree(folder / "a", folder / "early")
    with BlockingSwarmPeer.create(home=folder / "a", learner=Overshooting(), **LOCAL) as founder:  # noqa: SIM117
        with BlockingSwarmPeer.join(ticket, home=folder / "b", learner=Overshooting(), **LOCAL) as member:
            member.run()
            result = founder.run()
            for kind in ("best", "latest"):
                member.export(folder / f"{kind}.safetensors", kind)
    return SimpleNamespace(folder=folder, head=str(result.head), best=str(result.best))


@pytest.fixture
def homes(swarm, tmp_path):
    """A copy of the swarm's folder, which a test may change."""
    return Path(shutil.copytree(swarm.folder, tmp_path / "homes"))


@pytest.fixture
def no_chain_start(monkeypatch):
    monkeypatch.setattr(local_chain, "run_embedded_chain", lambda *_, **__: pytest.fail("The chain was started."))


@pytest.mark.parametrize("name", ["a", "b"])
def test_a_finished_home_answers_from_its_record(swarm, run, name, no_chain_start):
    home = swarm.folder / name
    done = run("status", "--home", home, "--json", "--wait-stopped")
    assert (done.json["source"], done.json["head"], done.json["best"]) == ("record", swarm.head, swarm.best)
    assert "Read the local record" in done.err
    assert len(run("rounds", "--home", home, "--json").json["rounds"]) == ROUNDS
    for command in ("status", "check", "sites", "vote list", "cases list"):
        done = run(*command.split(), "--home", home)
        assert done.code == 0, done
        assert not re.search("URL|FAIL|Warning", done.out + done.err)
    done = run("status", "--home", home, "--wait-merged", "+2")
    assert done.code == 1
    assert "swarmp2p vote reopen +2" in done.err


def test_an_audit_uses_the_chain_at_the_founder_and_the_record_at_a_member(homes, run):
    at_founder, at_member = (run("audit", "--home", homes / name, "--json") for name in "ab")
    assert at_founder.json == at_member.json
    assert at_founder.err == ""
    assert "Read the local record" in at_member.err
    assert run("report", "--home", homes / "b").code == 0


def test_an_audit_uses_the_record_if_the_chain_cannot_start(homes, run, monkeypatch):
    def fail(_, port):
        raise local_chain.PortInUse("The port is in use.")

    monkeypatch.setattr(local_chain, "run_embedded_chain", fail)
    done = run("audit", "--home", homes / "a")
    assert done.code == 0
    assert re.match("Warning: The port is in use.\nRead the local record", done.err)


@pytest.mark.parametrize("name", ["a", "b"])
@pytest.mark.parametrize(("kind", "round_"), [("best", 2), ("latest", ROUNDS)])
def test_export_writes_the_same_bytes_as_the_peer(swarm, run, tmp_path, name, kind, round_):
    flags = ["--latest"] if kind == "latest" else []
    done = run("export", "--home", swarm.folder / name, "--out", tmp_path / "model", "--json", *flags)
    assert (done.json["round"], done.json["final"]) == (round_, True)
    assert len(done.json["warnings"]) == (kind == "latest")
    assert all("the latest model is clearly worse" in each for each in done.json["warnings"])
    assert done.err.splitlines() == [f"Warning: {each}" for each in done.json["warnings"]]
    assert (tmp_path / "model").read_bytes() == (swarm.folder / f"{kind}.safetensors").read_bytes()


def test_a_model_that_is_newer_than_the_recorded_stop_is_not_final(homes, run):
    (homes / "b/status.json").unlink()
    newer = homes / "newer.safetensors"
    save_file({"value": np.full(1, 9, np.float32)}, newer)
    shutil.copy(newer, homes / f"b/models/latest-{99:012}-{hash_file(newer).digest.hex()}")
    exported = run("export", "--home", homes / "b", "--latest", "--json").json
    assert (exported["round"], exported["final"]) == (None, False)


def test_a_founder_that_drops_connections_delays_a_command_only_briefly(homes, run, monkeypatch):
    monkeypatch.setattr(home_chain, "CHAIN_PROBE_TIMEOUT", 0.1)
    monkeypatch.setattr("swarmp2p.timeouts.NODE_ANSWER", 3600.0)
    manifest = homes / "b/swarm.toml"
    with socket.create_server(("127.0.0.1", 0)) as silent:
        manifest.write_text(re.sub(r"/tcp/\d+", f"/tcp/{silent.getsockname()[1]}", manifest.read_text()))
        assert run("status", "--home", homes / "b", "--json").json["source"] == "record"
        assert run("check", "--home", homes / "b").code == 0


def test_an_error_names_the_founder_instead_of_the_url(homes, run):
    shutil.rmtree(homes / "b/record")
    for command in ("status", "check", "rounds", "audit", "vote list", "vote reopen +2", "vote send ID"):
        done = run(*command.split(), "--home", homes / "b")
        assert done.code == 1
        assert "URL" not in done.out + done.err
        assert command == "vote send ID" or "Ask the founder to start" in done.out + done.err


def test_the_unused_ticket_is_named_without_a_running_peer(homes, run):
    home = homes / "early"
    with local_chain.run_embedded_chain(home):
        status = run("status", "--home", home, "--json").json
        assert status["unused_tickets"] == ["laptop"]
        assert status["awaited_members"] > 0
        assert re.search(
            r"warn joining .* of 2 members to join \(not joined yet: laptop\)", run("check", "--home", home).out
        )
        assert re.search("no merged model|not name a merged model", run("export", "--home", home).err)
        state = dashboard.DashboardState(load_manifest(home / "swarm.toml"))

        async def show():
            async with dashboard.open_chain_state_reader(state) as reader, trio.open_nursery() as nursery:
                await reader.refresh()
                nursery.start_soon(dashboard.poll_local_peer_files, state, home, None, home / "swarm.toml")
                await until(lambda: state.wait.missing_members)
                nursery.cancel_scope.cancel()

        trio.run(show)
        assert build_swarm_overview(state)["round"]["unused_tickets"] == ("laptop",)
    assert "(not joined yet: laptop)" in run("status", "--home", home).out


async def until(condition):
    while not condition():
        await trio.sleep(0.01)


def test_the_dashboard_changes_between_the_record_and_the_chain(homes, monkeypatch):
    monkeypatch.setattr(dashboard, "CHAIN_RETRY_DELAY", 0.01)
    home = homes / "a"
    state = dashboard.DashboardState(load_manifest(home / "swarm.toml"))

    async def expect(*, uses_record):
        await until(lambda: state.view is not None and (state.record is not None) == uses_record and not state.trouble)
        overview = build_swarm_overview(state)
        assert [member["merged"] for member in overview["members"]] == [ROUNDS, ROUNDS]
        assert ("local record" in json.dumps(overview["notices"])) == uses_record
        assert f"swarmp2p_chain_answers {float(not uses_record)}" in render_metrics(state)

    async def watch():
        async with dashboard.open_chain_state_reader(state) as reader, trio.open_nursery() as nursery:
            nursery.start_soon(reader.follow, dashboard.ChainOutageHandler(state, home))
            await expect(uses_record=True)
            with local_chain.run_embedded_chain(home):
                await expect(uses_record=False)
            await expect(uses_record=True)
            nursery.cancel_scope.cancel()

    trio.run(watch)


def test_votes_at_two_finished_homes_reopen_the_swarm_when_the_peers_return(homes, run):
    at_founder, at_member = (run("vote", "reopen", "+2", "--home", homes / name) for name in "ab")
    assert (at_founder.code, at_member.code) == (0, 0)
    assert "signed by laptop" in run("vote", "list", "--home", homes / "b").out
    with (
        BlockingSwarmPeer.create(home=homes / "a", learner=Overshooting(), **LOCAL),
        BlockingSwarmPeer.join(None, home=homes / "b", learner=Overshooting(), **LOCAL),
    ):
        wait_until(lambda: run("status", "--home", homes / "b", "--json").json["merged_rounds"] >= ROUNDS + 2)
        assert run("export", "--home", homes / "b", "--latest", "--json").json["round"] >= ROUNDS


def test_a_ballot_file_reopens_the_swarm_without_any_peer(homes, run):
    ballot = homes / "reopen.json"
    assert run("vote", "reopen", "+2", "--home", homes / "b", "--out", ballot).code == 0
    with local_chain.run_embedded_chain(homes / "a"):
        assert run("vote", "sign", ballot, "--home", homes / "a").code == 0
    shutil.rmtree(homes / "a/papers")
    assert run("vote", "send", ballot, "--home", homes / "a").code == 0
    status = run("status", "--home", homes / "a", "--json").json
    assert (status["source"], status["phase"]) == ("chain", "collecting")


def test_the_record_knows_members_as_the_contract_does(swarm):
    manifest = load_manifest(swarm.folder / "b/swarm.toml")
    record = load_record(record_path(swarm.folder / "b", manifest), manifest)
    present, absent = record.history.view.members
    view = replace(record.history.view, members=(present,))
    contract = RecordedContract(replace(record, history=replace(record.history, view=view)))
    assert trio.run(contract.member, present.owner) == present
    assert [trio.run(contract.member, account).term for account in (absent.owner, bytes(20))] == [1, 0]


@pytest.mark.parametrize(
    ("archive", "founder", "member"),
    [
        ("apps", "north/state", "south/state"),
        ("fleets_with_orders", "founder/.swarmp2p", "press/home"),
        ("unfinished_table_projects", "founder/heart", "partner/heart/me"),
        ("paced_fleets", None, "press/home"),
        ("consortia", None, "south/heart"),
    ],
)
def test_the_unfinished_homes_of_earlier_releases_answer(tmp_path, run, archive, founder, member):
    folder = extract(archive, tmp_path / "archive")
    done = run("status", "--home", folder / member, "--json")
    assert done.json["source"] == "record"
    assert "The record is incomplete" in done.err
    assert "URL" not in done.err
    assert run("status", "--home", folder / member, "--wait-members", "2").code == 1
    for command in ("rounds", "audit", "vote list", "export --latest"):
        assert run(*command.split(), "--home", folder / member).code == 0, command
    if founder is not None:
        status = run("status", "--home", folder / founder, "--json").json
        assert status["source"] == "chain"
        assert status["merged_rounds"] >= done.json["merged_rounds"]


def test_open_contracts_tells_the_founder_to_start_its_program(tmp_path):
    with BlockingSwarmPeer.create(home=tmp_path, learner=Overshooting(), members=2, rounds=1, metric="loss", **LOCAL):
        pass
    with pytest.raises(ChainUnreachable, match="Start your program"):
        open_contracts(tmp_path, timeout=0.5)
