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


def test_block_time_runs_on_until_the_system_clock_is_set():
    times = {"wall": 5, "steady": 5}
    clock = ChainClock(lambda: times["wall"], lambda: times["steady"])
    clock.block_time = NOW
    assert clock() == NOW
    times.update(wall=305, steady=305)
    assert clock() == NOW + 300
    times.update(wall=NOW + 9000)
    assert clock() == NOW + 9000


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
