"""The status file that a peer writes to its home."""

import json
from pathlib import Path

import numpy as np
import pytest
import trio

from swarmp2p.common.liveness import running_since
from swarmp2p.peer.status import snapshot as status
from swarmp2p.peer.status import status_file
from swarmp2p.peer.status.status_file import STATUS_FILE, read_status
from swarmp2p.testing.fake_control_plane import MEMORY_CONTRACT_ADDRESS
from tests.peer.swarm_support import Average
from tests.quick_swarm import open_quick_swarm

NAMES = ("alice", "bob")


@pytest.mark.integration
async def test_status_file_is_readable_during_and_after_a_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "STATUS_POLL_INTERVAL", 0.01)
    start, home = {"mean": np.zeros(3, np.float32)}, tmp_path / "alice"
    said = []

    async with open_quick_swarm(start, NAMES, rounds=3, folder=tmp_path) as swarm:
        with trio.fail_after(30):
            async with swarm.peer("alice", Average(1.0)) as peer, swarm.peer("bob", Average(1.0)):
                async for _ in peer.rounds():
                    while (now := read_status(home, MEMORY_CONTRACT_ADDRESS)) is None or not now["metrics"]:
                        await trio.sleep(0.01)
                    said.append(now)
                    assert running_since(home) is not None
        alice, bob = (f"0x{swarm.keys[name].address.hex()}" for name in NAMES)

    assert [each["running"] for each in said] == [True] * 3
    assert said[-1]["address"] == alice
    assert said[-1]["connected"] == [bob]
    after = read_status(home, MEMORY_CONTRACT_ADDRESS)
    assert after is not None
    assert running_since(home) is None
    assert (after["running"], after["merged_rounds"]) == (False, 3)
    assert list(after["merged"]) == ["0"], "one slice"
    assert set(after["merged"]["0"]) <= {alice, bob}
    assert read_status(home, bytes(20)) is None, "another swarm's"


def test_first_reader_waits_for_a_newer_status_than_that_from_the_start(tmp_path, monkeypatch):
    def write(*connected):
        document = {"contract": f"0x{MEMORY_CONTRACT_ADDRESS.hex()}", "connected": connected}
        status_file.write_status_file(tmp_path, document, running=True)

    write()
    monkeypatch.setattr(status_file.time, "sleep", lambda _: write("bob"))
    assert status_file.wait_for_fresh_status(tmp_path, MEMORY_CONTRACT_ADDRESS)["connected"] == ["bob"]
    write("carol")
    assert status_file.wait_for_fresh_status(tmp_path, MEMORY_CONTRACT_ADDRESS)["connected"] == ["carol"]


def test_stale_or_corrupt_status_is_not_reported_as_running(tmp_path: Path) -> None:
    assert read_status(tmp_path, MEMORY_CONTRACT_ADDRESS) is None
    told = {"contract": f"0x{MEMORY_CONTRACT_ADDRESS.hex()}", "running": True, "time": 0.0}
    (tmp_path / STATUS_FILE).write_text(json.dumps(told))
    found = read_status(tmp_path, MEMORY_CONTRACT_ADDRESS)
    assert found is not None
    assert not found["running"]
    for damaged in ("", "[]", "{}", '{"contract": 7'):
        (tmp_path / STATUS_FILE).write_text(damaged)
        assert read_status(tmp_path, MEMORY_CONTRACT_ADDRESS) is None
