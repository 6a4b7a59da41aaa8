"""A founder with a wrong clock says so, and its chain's deadlines still pass."""

import time

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.chain.endpoint import SkewCorrectedClock
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.control.devchain.embedded.clock import ChainClock
from swarmp2p.peer.hosting.member_notices import describe_outvoted_clock
from tests.control.devchain.test_chain_server import chain

NOW = 1_800_000_000
DAY = 86_400


def test_block_time_runs_on_until_the_system_clock_is_set():
    times = {"wall": 5, "steady": 5}
    clock = ChainClock(lambda: times["wall"], lambda: times["steady"])
    clock.block_time = NOW
    assert clock() == NOW
    times.update(wall=305, steady=305)
    assert clock() == NOW + 300
    times.update(wall=NOW + 9000)
    assert clock() == NOW + 9000


def test_a_passing_jump_ahead_is_ignored_and_a_lasting_one_followed(caplog):
    times = {"lead": 0, "steady": 0}
    clock = ChainClock(lambda: NOW + times["steady"] + times["lead"], lambda: times["steady"])

    def read_lead(lead, after):
        times.update(lead=lead, steady=times["steady"] + after)
        clock.block_time = clock()
        return clock.block_time - NOW - times["steady"]

    assert read_lead(0, after=0) == 0
    assert [read_lead(800 * DAY, after=seconds) for seconds in (5, DAY - 1)] == [0, 0]
    assert caplog.text.count("The system clock has jumped") == 1
    assert read_lead(0, after=5) == 0
    assert read_lead(60, after=5) == 60
    assert [read_lead(60 + 3600, after=seconds) for seconds in (5, 3599, 1)] == [60, 60, 3660]
    assert [read_lead(9 * DAY, after=seconds) for seconds in (5, DAY - 1, 1)] == [3660, 3660, 9 * DAY]


@pytest.mark.integration
async def test_a_block_during_a_jump_of_the_system_clock_has_the_right_time(tmp_path, monkeypatch):
    lead = [0]
    monkeypatch.setattr(time, "time", lambda real=time.time: real() + lead[0])
    async with chain(tmp_path, clock=time.time) as endpoint, RpcClient([endpoint.url]) as rpc:
        lead[0] = 800 * DAY
        await rpc.call("swarm_faucet", "0x" + Key.generate().address.hex())
        lead[0] = 0
        block = await rpc.call("eth_getBlockByNumber", "latest", False)
        assert int(block["number"], 16) > 0
        assert int(block["timestamp"], 16) == pytest.approx(time.time(), abs=600)


@pytest.mark.integration
async def test_a_chain_that_restarts_in_1970_reports_the_time_of_its_blocks(tmp_path):
    async with chain(tmp_path, clock=lambda: NOW):
        pass
    async with chain(tmp_path, clock=lambda: 5) as endpoint, RpcClient([endpoint.url]) as rpc:
        await rpc.call("swarm_faucet", "0x" + Key.generate().address.hex())
        assert rpc.now() == pytest.approx(NOW, abs=600)


@pytest.mark.parametrize(("local", "node_year", "culprit"), [(5, 2027, "This machine's"), (NOW, 1970, "The node's")])
def test_a_clock_that_is_not_set_is_named(monkeypatch, caplog, local, node_year, culprit):
    monkeypatch.setattr(time, "time", lambda: local)
    SkewCorrectedClock().observe_date(f"15 Jan {node_year} 08:00:00 GMT")
    assert f"{culprit} clock is not set" in caplog.text


@pytest.mark.parametrize(
    ("leads", "direction"),
    [
        ([7200, 7201], "ahead of"),
        ([-7200, -7201, 0], "behind"),
        ([0, 1, NOW], None),
        ([7200], None),
        ([900, 7200], None),
    ],
)
def test_the_founder_is_warned_only_if_most_of_three_members_agree_on_another_time(leads, direction):
    warning = describe_outvoted_clock(dict(zip("abc", leads, strict=False)), others=3)
    assert direction in warning if direction else warning is None
