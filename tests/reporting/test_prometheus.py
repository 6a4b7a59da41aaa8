"""The Prometheus metrics, including the escaping of user-supplied labels."""

import re
from dataclasses import replace

from swarmp2p.control.terms.manifest import Metric
from swarmp2p.reporting.prometheus import render_metrics
from tests.reporting.told_swarm import ToldSwarm

LABELS = re.compile(r'(\w+)="((?:[^"\\\n]|\\["\\n])*)"(?:,|$)')


def test_label_values_are_escaped() -> None:
    swarm = ToldSwarm(3, 4)
    board = swarm.board()
    evil = 'a"} 1\\'
    board.names = {swarm.address(0): evil}
    board.manifest = replace(board.manifest, metric=Metric("line\nfeed", True, None, 0.0))
    lines = [line for line in render_metrics(board).splitlines() if line.startswith("swarmp2p_member_metric{")]
    assert len(lines) == 3
    names = set()
    for line in lines:
        inside, _, value = line.removeprefix("swarmp2p_member_metric{").rpartition("} ")
        labels = dict(LABELS.findall(inside))
        assert LABELS.sub("", inside) == ""
        assert labels["metric"] == r"line\nfeed"
        assert 0 < float(value) < 1
        names.add(labels["name"].replace(r"\"", '"').replace(r"\\", "\\"))
    assert names == {evil, ""}


def test_metrics_reflect_the_swarm_and_peer_state() -> None:
    swarm = ToldSwarm(4, 6, expels=3)
    board = replace(swarm.board(), own=swarm.own(0), balance=7)
    found = dict(line.rsplit(" ", 1) for line in render_metrics(board).splitlines() if not line.startswith("#"))
    expected = {
        "round": 7, "merged_rounds": 6, 'phase{phase="collecting"}': 1, 'phase{phase="stopped"}': 0, "submissions": 2,
        "waits_for": 1, 'members{status="active"}': 3, 'members{status="expelled"}': 1, "timed_rounds_total": 6,
        "merging_seconds_total": 30, "peer_running": 1, "peer_privacy_epsilon": 3.25, "peer_privacy_budget": 8.0,
        "peer_received_bytes": 1_500_000, "account_balance_wei": 7,
    }  # fmt: skip
    assert {name: float(found[f"swarmp2p_{name}"]) for name in expected} == expected
    assert "swarmp2p_peer_running 0.0\n" in render_metrics(replace(board, own=swarm.own(0) | {"running": False}))
