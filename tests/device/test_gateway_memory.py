"""A gateway's memory gives the right step, keeps what it has acknowledged, and stays within its limit."""

import hashlib
from contextlib import closing, suppress
from types import SimpleNamespace

import numpy as np
import pytest

from swarmp2p.apps.gateway import memory as memory_module
from swarmp2p.apps.gateway.memory import GatewayMemory, Upload
from swarmp2p.core.errors import ConfigError
from swarmp2p.device.differences import count_difference_bytes, decode_difference, encode_difference
from swarmp2p.device.protocol import DeviceRefusal
from tests.device.support import expected_step

SIZE = 300
BYTES = count_difference_bytes(SIZE)


def open_memory(folder=None, places=100, statistics=None):
    memory = GatewayMemory(folder / "memory" if folder else ":memory:", SIZE, places * BYTES, statistics)
    memory.add_start("start")
    return memory


@pytest.fixture
def memory(tmp_path):
    with closing(open_memory(tmp_path)) as memory:
        yield memory


def encode(change):
    return encode_difference(np.full(SIZE, change, np.float32), np.zeros(SIZE, np.float32))


def describe(device, data, rows=10, sequence=0, start="start"):
    return Upload(device, hashlib.sha256(data).hexdigest(), start, rows, sequence)


def leave(memory, device, change, round_="1", **fields):
    data = encode(change)
    assert memory.receive(describe(device, data, **fields), 0, data, round_) == BYTES


def start_round(memory, round_="1"):
    """Take a step, and let the name "start" stand for the next model."""
    taken = memory.take_step(round_)
    memory.add_start("start")
    return taken


def step(memory, round_="1"):
    return pytest.approx(memory.take_step(round_).change.mean(), rel=1e-5, abs=1e-6)


def test_a_difference_keeps_the_coefficient_of_an_unscaled_column():
    change = np.tile(np.array([1, -1, 0, 0.00005], np.float32), SIZE // 4)
    assert decode_difference(encode_difference(change, np.zeros_like(change)), SIZE) == pytest.approx(change, rel=0.25)


def test_sleeping_devices_keep_their_pull(memory):
    leave(memory, "day", 1, rows=30)
    leave(memory, "night", 2, rows=10)
    assert step(memory) == 1.25
    assert step(memory) == 1.25
    leave(memory, "night", 1.5, rows=10)
    assert step(memory) == expected_step(memory=1.25, news=1.5 - 2, fresh=1.5)
    assert step(memory) == 1.125


def test_a_device_counts_once_however_often_it_uploads(memory):
    for change in (5, 1, 1):
        leave(memory, "a", change)
    leave(memory, "b", 2)
    assert step(memory) == 1.5
    leave(memory, "a", 1)
    assert step(memory) == expected_step(memory=1.5, news=0, fresh=1)


def test_devices_that_report_for_the_first_time_do_not_repeat_the_last_step(memory):
    for device in "abc":
        leave(memory, device, 20)
    start_round(memory)
    for device in "def":
        leave(memory, device, 1)
    assert step(memory) == 1


def test_two_devices_that_train_to_the_same_result_again_start_a_round(memory):
    for _ in range(2):
        for device in "ab":
            leave(memory, device, 1)
    assert memory.has_enough_news()
    start_round(memory)
    for device in "ab":
        assert not memory.has_enough_news()
        leave(memory, device, 1)
    assert memory.has_enough_news()


@pytest.mark.parametrize("broken", [-100, 1e37])
def test_a_broken_device_is_clipped_to_three_times_the_median(memory, broken):
    for device, change in enumerate((1, 1, 1, broken)):
        leave(memory, str(device), change)
    taken = memory.take_step("1")
    assert taken.change == pytest.approx((3 + 3 * np.sign(broken)) / 4, abs=1e-5)
    assert (taken.heard, taken.clipped, taken.rows) == ({"0", "1", "2", "3"}, {"3"}, 40)


def test_an_upload_resumes_and_everything_survives_a_restart(tmp_path):
    data = encode(4)
    upload = describe("slow", data)
    with closing(open_memory(tmp_path)) as memory:
        leave(memory, "applied", 2)
        memory.take_step("1")
        leave(memory, "waiting", 3)
        assert memory.receive(upload, 0, data[:100], "1") == 100
    with closing(open_memory(tmp_path)) as memory:
        assert memory.receive(upload, 0, data[:50], "2") == 100
        assert memory.receive(upload, 100, data[100:], "2") == BYTES
        assert step(memory, "2") == expected_step(memory=2, news=3.5 - 2, fresh=3.5)


@pytest.mark.parametrize(
    ("data", "id_"),
    [
        (encode(1) + b"x", None),
        (b"", None),
        (np.float32("nan").tobytes() + encode(1)[4:], None),
        (np.float32("inf").tobytes() + encode(1)[4:], None),
        (encode(1), "0" * 64),
    ],
    ids=["oversized", "empty", "NaN", "infinite", "other hash"],
)
def test_a_malformed_upload_is_refused_and_replaces_nothing(memory, data, id_):
    leave(memory, "a", 2)
    upload = describe("a", data)
    with pytest.raises(ValueError, match="difference"):
        memory.receive(upload._replace(id=id_ or upload.id), 0, data, "1")
    assert step(memory) == 2


def test_a_cleared_memory_has_no_trace_and_refuses_late_differences(tmp_path, memory):
    data = encode_difference(np.random.default_rng(0).normal(size=SIZE).astype(np.float32), np.zeros(SIZE, np.float32))
    memory.receive(describe("a", data), 0, data, "1")
    memory.take_step("1")
    assert any(data[-40:] in file.read_bytes() for file in tmp_path.iterdir())
    memory.clear()
    assert not any(data[-40:] in file.read_bytes() for file in tmp_path.iterdir())
    with pytest.raises(DeviceRefusal, match="does not continue"):
        leave(memory, "a", 1)
    assert step(memory) == 0


def test_revoked_and_long_silent_devices_are_forgotten(memory, monkeypatch):
    monkeypatch.setattr(memory_module, "MAX_AGE", 2)
    for device, change in {"revoked": 1, "silent": 2, "active": 3}.items():
        leave(memory, device, change)
    assert step(memory) == 2
    memory.forget(revoked={"revoked"})
    leave(memory, "active", 4)
    assert step(memory) == expected_step(memory=2.5, news=1, fresh=4)
    assert step(memory) == 3
    assert step(memory) == 4


def test_a_moved_device_never_counts_at_both_gateways(tmp_path, memory):
    (tmp_path / "new").mkdir()
    with closing(open_memory(tmp_path / "new")) as new:
        leave(memory, "a", 1)
        leave(new, "a", 1, round_="7", sequence=1)
        assert (step(memory, "7"), step(new, "7")) == (1, 0)
        for gateway, other in ((memory, new), (new, memory)):
            gateway.forget(moved=other.list_moved_devices())
        assert (step(memory, "8"), step(new, "8")) == (0, 1)


def test_a_full_memory_forgets_the_oldest_device_but_no_waiting_difference(tmp_path):
    with closing(open_memory(tmp_path, places=3)) as memory:
        for device in (1, 2, 3):
            leave(memory, str(device), device)
        with pytest.raises(DeviceRefusal, match="full"):
            leave(memory, "4", 4)
        assert step(memory) == 2
        leave(memory, "4", 4)
        memory.take_step("2")
        assert step(memory) == 3
    with pytest.raises(ConfigError, match="max_bytes"):
        open_memory(tmp_path, places=2)


@pytest.mark.integration
@pytest.mark.parametrize(("known", "needed"), [(0, 3), (4, 3), (12, 6), (50, 10), (768, 12)])
def test_a_step_waits_for_enough_devices(known, needed):
    memory = open_memory(places=1000)
    for device in range(known):
        leave(memory, str(device), 1)
    start_round(memory)
    for device in range(needed):
        assert not memory.has_enough_news()
        leave(memory, str(device), 2)
    assert memory.has_enough_news()


def test_only_a_lone_device_or_a_long_wait_starts_a_step_early(memory, monkeypatch):
    for change in (1, 2, 3):
        assert not memory.has_enough_news()
        leave(memory, "a", change)
    assert memory.has_enough_news()
    for device in "bc":
        leave(memory, device, 1)
    memory.take_step("1")
    for change in (4, 5, 6):
        leave(memory, "a", change)
    assert not memory.has_enough_news()
    monkeypatch.setattr(memory_module, "MAX_WAIT_SECONDS", -1)
    assert memory.has_enough_news()


def test_a_device_that_keeps_uploading_does_not_postpone_the_step(memory, monkeypatch):
    for device in "abc":
        leave(memory, device, 1)
    start_round(memory)
    for minute, is_due in [(0, False), (40, False), (80, True)]:
        monkeypatch.setattr(memory_module, "time", SimpleNamespace(time=lambda minute=minute: 60.0 * minute))
        leave(memory, "a", 2 + minute)
        assert memory.has_enough_news() == is_due


def test_a_moved_device_that_uploads_in_every_round_counts_from_the_second(memory):
    leave(memory, "a", 1, round_="7", sequence=1)
    assert step(memory, "7") == 0
    leave(memory, "a", 2, round_="8", sequence=1)
    assert step(memory, "8") == 2


@pytest.mark.integration
@pytest.mark.parametrize(("asleep", "pauses"), [(10, False), (11, True)])
def test_rounds_pause_while_more_than_a_third_of_the_fleet_is_silent(asleep, pauses):
    memory = open_memory()
    for device in range(30):
        leave(memory, str(device), 1)
    for round_ in range(33):
        assert memory.has_enough_news()
        assert start_round(memory).damping == 1
        for device in range(asleep, 30):
            leave(memory, str(device), 2 + round_)
    assert memory.has_enough_news() != pauses
    assert start_round(memory).damping == (0.25 if pauses else 1)
    assert start_round(memory).damping == 1  # Without news, only another gateway starts a round.
    for device in range(1, 11):
        leave(memory, str(device), 0.5)
        leave(memory, str(device + 10), 0.5)
    assert memory.has_enough_news()


@pytest.mark.parametrize(("fresh", "is_due", "damping"), [(13, False, 1 / 5), (14, True, 1)])
def test_a_step_waits_or_is_damped_while_more_than_a_third_of_its_differences_are_late(fresh, is_due, damping):
    memory = open_memory()
    memory.add_start("old")
    for _ in range(2):
        start_round(memory)
    for device in range(7):
        leave(memory, f"late {device}", 1, start="old")
    for device in range(fresh):
        leave(memory, str(device), 1)
    assert memory.has_enough_news() == is_due
    assert memory.take_step("3").damping == damping


@pytest.mark.parametrize(("weights", "statistics"), [(100, 1e4), (1, 1e6)], ids=["weights", "statistics"])
def test_large_running_statistics_hide_no_broken_device(weights, statistics):
    memory = open_memory(statistics=np.arange(256, SIZE))
    for device, change in {"a": (1, 1e4), "b": (1, 2e4), "c": (2, 1e4), "broken": (weights, statistics)}.items():
        leave(memory, device, np.repeat(change, [256, SIZE - 256]))
    assert memory.take_step("1").clipped == {"broken"}


def test_running_statistics_follow_only_the_new_differences():
    memory = open_memory(statistics=np.arange(1))
    leave(memory, "a", -1)
    start_round(memory)
    leave(memory, "b", 1, rows=30)
    leave(memory, "c", 2, rows=10)
    assert memory.take_step("2").change[:2] == pytest.approx(
        [1.25, expected_step(memory=-1, news=1.25 + 1, fresh=1.25)]
    )


def test_the_running_counts_equal_those_after_a_restart(tmp_path):
    rng = np.random.default_rng(0)
    with closing(open_memory(tmp_path, places=6)) as memory:
        for number in range(120):
            device, data = str(rng.integers(9)), encode(1 + number)
            action = rng.choice(["upload", "piece", "revoke", "step"], p=[0.6, 0.2, 0.1, 0.1])
            if action == "revoke":
                memory.forget({device})
            elif action == "step":
                start_round(memory)
            else:
                with suppress(DeviceRefusal):
                    memory.receive(describe(device, data, 10 + number), 0, data[:9] if action == "piece" else data, "1")
            with closing(GatewayMemory(tmp_path / "memory", SIZE, 6 * BYTES)) as restarted:
                assert memory._take_census(memory._db) == restarted._take_census(restarted._db)


def test_an_upload_and_a_poll_cost_the_same_in_a_larger_full_memory():
    def count_sqlite_instructions(devices):
        memory = open_memory(places=devices)
        for device in range(devices):
            leave(memory, str(device), 1)
        start_round(memory)
        memory.has_enough_news()
        instructions = []
        memory._db.set_progress_handler(lambda: instructions.append(1), 1)
        for device in ("new", "newer", "7"):
            leave(memory, device, 2)
            memory.has_enough_news()
            memory.count_rows()
        return len(instructions)

    assert count_sqlite_instructions(500) < 1.1 * count_sqlite_instructions(20)
