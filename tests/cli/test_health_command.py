"""`swarmp2p health` tells a member that takes part from one that has ended, hangs or is shut out."""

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

    def run(*options, status_age=None, **status):
        if status_age is not None:
            document = {
                "contract": f"0x{CONTRACT.hex()}",
                "running": True,
                "time": time.time() - status_age,
                "round": 3,
                "phase": "collecting",
            } | status
            (tmp_path / status_file.STATUS_FILE).write_text(json.dumps(document))
        arguments = [str(tmp_path / "swarm.toml"), "--home", str(tmp_path), *options]
        return CliRunner().invoke(health_command, arguments, standalone_mode=False, catch_exceptions=False).return_value

    return run


def test_a_node_whose_peer_has_not_started_is_alive_but_takes_no_part(health, tmp_path):
    assert health("--ignore-chain") == 1
    with mark_running(tmp_path):
        assert (health("--ignore-chain"), health()) == (0, 1)
        assert (health("--ignore-chain", status_age=3600), health()) == (0, 1)  # A killed peer has left this status.
    assert health("--ignore-chain") == 1


def test_a_problem_of_the_swarm_fails_the_monitor_but_restarts_no_node(health, tmp_path):
    with mark_running(tmp_path):
        assert health(status_age=0, problems=[]) == 0
        assert health(status_age=0, problems=["Nothing has been merged for 3 h."]) == 1
        assert health("--ignore-chain", status_age=0, problems=["Nothing has been merged for 3 h."]) == 0


def test_a_node_that_outlives_its_peer_is_healthy_only_if_training_has_ended(health, tmp_path):
    with mark_running(tmp_path):
        assert health(status_age=0, running=False, phase="stopped") == 0
        assert health(status_age=0, running=False) == 1


def test_a_peer_that_stops_responding_is_unhealthy(health, tmp_path):
    with mark_running(tmp_path):
        os.utime(tmp_path / "running.lock", (0, 0))
        assert (health(status_age=0), health(status_age=3600)) == (0, 1)


def test_a_killed_peer_is_unhealthy_at_once(health, tmp_path):
    assert health(status_age=0) == 0  # A peer that cannot write the lock's file runs without it.
    with mark_running(tmp_path):
        assert health(status_age=0) == 0
    assert health(status_age=0) == 1


def test_a_service_is_healthy_while_it_runs(health, tmp_path):
    (tmp_path / "studies").mkdir()
    with mark_running(tmp_path / "studies"):
        assert health() == 0
    assert running_since(tmp_path / "studies") is None
