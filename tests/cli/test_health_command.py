"""`swarmp2p health` tells a running node from one that has ended or hangs."""

import json
import os
import time
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from swarmp2p.cli.health import health_command
from swarmp2p.common.liveness import mark_running, running_since
from swarmp2p.control.terms import manifest_file
from swarmp2p.peer.status import status_file

CONTRACT = bytes(20)


@pytest.fixture
def health(tmp_path, monkeypatch):
    (tmp_path / "swarm.toml").touch()
    monkeypatch.setattr(manifest_file, "load_manifest", lambda path: SimpleNamespace(contract=CONTRACT))
    monkeypatch.setattr(status_file, "STATUS_RESPONSE_TIMEOUT", 0)

    def run(status_age=None):
        if status_age is not None:
            document = {
                "contract": f"0x{CONTRACT.hex()}",
                "running": True,
                "time": time.time() - status_age,
                "round": 3,
            }
            (tmp_path / status_file.STATUS_FILE).write_text(json.dumps(document))
        arguments = [str(tmp_path / "swarm.toml"), "--home", str(tmp_path)]
        return CliRunner().invoke(health_command, arguments, standalone_mode=False, catch_exceptions=False).return_value

    return run


def test_a_node_is_healthy_before_its_peer_has_started(health, tmp_path):
    assert health() == 1
    with mark_running(tmp_path):
        assert health() == 0
        assert health(status_age=3600) == 0  # A killed peer has left this status.
    assert health() == 1


def test_a_peer_that_stops_responding_is_unhealthy(health, tmp_path):
    with mark_running(tmp_path):
        os.utime(tmp_path / "running.lock", (0, 0))
        assert (health(status_age=0), health(status_age=3600)) == (0, 1)


def test_a_killed_peer_is_unhealthy_at_once(health, tmp_path):
    assert health(status_age=0) == 0  # An app on release 0.3.0 takes no lock.
    with mark_running(tmp_path):
        assert health(status_age=0) == 0
    assert health(status_age=0) == 1


def test_a_service_is_healthy_while_it_runs(health, tmp_path):
    (tmp_path / "studies").mkdir()
    with mark_running(tmp_path / "studies"):
        assert health() == 0
    assert running_since(tmp_path / "studies") is None
