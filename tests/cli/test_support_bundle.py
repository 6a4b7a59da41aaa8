"""`swarmp2p check --bundle` explains why a site is stuck, and discloses nothing that is private."""

import json
import re
from pathlib import Path

import pytest

from swarmp2p.common.liveness import mark_running
from swarmp2p.common.state_files import save_command_state
from swarmp2p.core.errors import LearnerFailed
from swarmp2p.peer.events import Event
from swarmp2p.peer.status import event_log
from swarmp2p.peer.status.known_messages import KNOWN_PHRASES
from swarmp2p.studies.status import ServiceStatus
from swarmp2p.studies.store import DocumentStore
from tests.cli.in_process import swarmp2p
from tests.studies.site_folders import IDS, make_sites, proposal, receive

ROOT = Path(__file__).parents[2]
SECRET, VALUE = "hunter2", "73.125"
MESSAGE = f"http://me:{SECRET}@127.0.0.1:9: Connection refused, {VALUE}\n[script] Permission denied"


def bundle_of(folder, *options):
    assert swarmp2p(folder, "check", "--bundle", "support.txt", "--home", "me", *options) == 1
    text = (folder / "support.txt").read_text()
    assert not [
        private for private in (SECRET, VALUE, str(folder), "127.0.0.1", "Permission denied") if private in text
    ]
    assert not re.search("[0-9a-f]{9}", text)
    return text


@pytest.fixture
def site(tmp_path, monkeypatch):
    """A consortium's site with private text in every place from which the bundle is built."""
    monkeypatch.setenv("SWARMP2P_PASSWORD", SECRET)
    monkeypatch.setenv("NO_PROXY", SECRET)
    site, south = make_sites(tmp_path / SECRET)["north"], IDS["south"]
    receive(DocumentStore(site), proposal(name=SECRET, dataset=SECRET))
    (site.path / "site.toml").write_text(f'{SECRET} = "{VALUE}"')
    save_command_state(site.home / "accepted.json", {"ticket": SECRET, "shown": SECRET})
    save_command_state(site.home / "notices.json", {"name": SECRET, "notices": [[MESSAGE]], "time": None})
    status = {
        "address": site.id, "time": 0, "round": 3, "phase": SECRET, "doing": [SECRET], "waits_for": [south],
        "connected": [SECRET], "trying": [f"{south} at {MESSAGE}"], "trouble": MESSAGE, "versions": {south: SECRET},
        "metrics": {SECRET: float(VALUE)},
    }  # fmt: skip
    (site.home / "status.json").write_text(json.dumps(status))
    ServiceStatus(
        pid=0, endpoints=[SECRET], present=[], errors={south: MESSAGE}, notices=[MESSAGE], refusals={}, slots=1,
        busy_runs=[], relayed_bytes=0,
    ).save(site)  # fmt: skip
    event_log.record_event(site.home, "trouble", 3, [SECRET, f"{SECRET}.py:1", MESSAGE])
    with pytest.raises(LearnerFailed), event_log.record_command(site.home):
        raise type(SECRET, (LearnerFailed,), {})(MESSAGE)
    with mark_running(site.state_dir):
        yield site


def test_bundle_describes_a_consortium_site_without_private_text(site):
    text, south = bundle_of(site.path), IDS["south"][:10]
    assert "SWARMP2P_PASSWORD" in text
    assert "review approved: yes\njoined: no" in text
    assert f"cannot reach {south} [Connection refused]" in text
    assert f"site {south}, open port: no, connected: no [Connection refused]" in text
    assert "proposed, needs this site's review" in text
    assert re.search(r"the command failed; LearnerFailed; .*Connection refused", text)
    assert re.search(r"ConfigError; studies/site.py:\d+; site.toml", text)


@pytest.mark.parametrize("name", ["swarm.toml", "me/key", "me/status.json", "me/accepted.json", "me/events.jsonl"])
def test_bundle_is_written_despite_a_damaged_file(site, name):
    (site.path / name).write_text(f'["{SECRET}", {VALUE}]')
    assert "## Recent events of the service" in bundle_of(site.path)


@pytest.mark.integration
def test_bundle_has_nothing_from_a_failing_script(tmp_path, capsys):
    assert swarmp2p(tmp_path, "new", SECRET, "--for", "numpy") == 0
    folder = tmp_path / SECRET
    (folder / f"data/{SECRET}.csv").write_text(VALUE)
    (folder / "program/train.py").write_text(f"print(row := open('data/{SECRET}.csv').read())\nraise ValueError(row)")
    assert "FAIL batch" in bundle_of(folder, "--no-sandbox")
    assert f"ValueError: {VALUE}" in "".join(capsys.readouterr())


def test_bundle_replaces_only_an_earlier_bundle(tmp_path, capsys):
    for _ in range(2):
        assert "The checks ended early" in bundle_of(tmp_path)
        assert "Wrote the support bundle" in capsys.readouterr().err
    (tmp_path / "patients.csv").write_text(VALUE)
    assert swarmp2p(tmp_path, "check", "--bundle", "patients.csv") == 1
    assert (tmp_path / "patients.csv").read_text() == VALUE


async def test_event_log_is_bounded_and_records_a_retried_failure_once(tmp_path, monkeypatch):
    async def events():
        for round_ in range(100):
            yield Event("applied", round_, 0, {"metric": float(VALUE)})
        for _ in range(3):
            yield Event("trouble", 100, 0, {"error": MESSAGE})

    monkeypatch.setattr(event_log, "MAX_EVENT_LOG_BYTES", 5000)
    await event_log.record_peer_events(tmp_path, events())
    assert (tmp_path / "events.jsonl").stat().st_size <= 5000
    assert [line.partition("UTC  ")[2] for line in event_log.describe_recent_events(tmp_path)][-2:] == [
        "round 99: loaded the merged model",
        "round 100: a step failed; Connection refused",
    ]


def test_released_event_log_is_read():
    lines = [*event_log.describe_recent_events(ROOT / "interop/released/event_logs/1")]
    assert any(line.endswith("round 1: submitted an update") for line in lines)


def test_every_known_phrase_occurs_in_a_message():
    paths = (path for path in (ROOT / "swarmp2p").rglob("*.py") if path.name != "known_messages.py")
    source = re.sub(r'"\n +f?"', "", "".join(path.read_text() for path in paths))
    assert [phrase for phrase in KNOWN_PHRASES if phrase not in source] == []
