"""What members report of their links, and the advice that a sparse swarm gets for its first merge."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from swarmp2p.core.capacity import Capacity, CapacityAnnouncement
from swarmp2p.core.config import PeerSettings
from swarmp2p.peer.notices.capacity_exchange import CapacityMeter, Coordinator
from tests.core import builders

SIZE = 12
EVERYONE = 2**SIZE - 1
FOUNDER = builders.address(0)


def context(index, view, *, has_remote_client=False):
    """The context of a member that has connected only to the founder so far."""
    dialer = SimpleNamespace(path_to={FOUNDER: "direct"}.get, relay_to=lambda address: None)
    return SimpleNamespace(
        view=replace(view, merged_rounds=0),
        store=builders.a_store(index),
        config=builders.CONFIG,
        settings=PeerSettings(),
        manifest=SimpleNamespace(initial_members=SIZE),
        tls=SimpleNamespace(dialer=dialer, server=SimpleNamespace(has_remote_client=has_remote_client)),
        is_sparse_swarm=True,
        site=SimpleNamespace(trains=True, max_storage_mb=None),
        reachable_members=lambda: {FOUNDER},
        plan=SimpleNamespace(expected_roster=lambda: EVERYONE),
        monotonic_time=lambda: 0.0,
        notify_change=lambda: None,
    )


@pytest.mark.parametrize("is_across_hosts", [True, False])
def test_first_reports_make_the_founder_the_hub_except_on_one_machine(is_across_hosts):
    founder = Coordinator(context(0, builders.collecting(SIZE), has_remote_client=is_across_hosts))
    for index in range(1, SIZE):
        newcomer = CapacityMeter(context(index, builders.collecting(index + 1)))
        capacity = newcomer._with_relayed_paths(Capacity())
        founder._ctx.store.reports[builders.address(index)] = CapacityAnnouncement(
            founder._ctx.view.round, capacity, capacity
        )
    advice = founder._choose_advice()
    assert advice.hub == 0 if is_across_hosts else advice is None


@pytest.mark.parametrize(
    ("usual", "measured", "announced"),
    [(19, [23, 22, 23, 22, 22], [23, 23, 23, 23, 22]), (19, [23, 21], [23, 21]), (23, [23, 22], [23, 22])],
)
def test_only_a_single_dip_of_a_much_faster_member_is_ignored(monkeypatch, usual, measured, announced):
    monkeypatch.setattr("swarmp2p.timeouts.load_factor", lambda: 1.0)
    ctx = context(0, builders.collecting(SIZE))
    rates = (2**exponent for exponent in measured)
    ctx.tls.server.upload_meter = SimpleNamespace(take_rate=lambda has_slow_receivers: next(rates))
    ctx.store.capacities[builders.address(1)] = CapacityAnnouncement(1, Capacity(usual), Capacity(usual))
    exchange = CapacityMeter(ctx)
    for rate_class in announced:
        exchange._latest = replace(exchange._latest, next=exchange._measure())
        assert exchange._latest.next.rate_class == rate_class
