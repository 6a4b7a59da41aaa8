"""What liveness must not cost: traffic while idle, or false losses under load."""

import signal
import time
from contextlib import ExitStack

import pytest

from interop.support.roaming_swarm import RoamingSwarm

NATS = {"founder": "ordinary", "north": "ordinary", "south": "random ports"}
FIVE_NATS = NATS | {"east": "ordinary", "west": "ordinary"}
SPARSE_NATS = FIVE_NATS | {f"site{number}": "random ports" for number in range(3)}
IDLE_SECONDS = 330
"""A whole number of ping intervals and of long polls."""
MAX_IDLE_MB_PER_HOUR = 0.3


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.mark.parametrize("nats", [FIVE_NATS, SPARSE_NATS], ids=["small", "sparse"])
def test_idle_traffic(stack, tmp_path, nats):
    swarm = RoamingSwarm(stack, tmp_path, nats, relays=2)
    swarm.start(every=3600, min_updates=len(nats))
    swarm.wait(lambda: all(swarm.events(name, "merged") for name in swarm.members))
    time.sleep(60)
    before = {name: swarm.traffic(name) for name in swarm.members if name != swarm.founder}
    time.sleep(IDLE_SECONDS)
    rates = {name: (swarm.traffic(name) - count) / 1e6 * 3600 / IDLE_SECONDS for name, count in before.items()}
    print("Idle MB per hour:", {name: round(rate, 3) for name, rate in rates.items()})
    assert max(rates.values()) < MAX_IDLE_MB_PER_HOUR


def test_no_false_loss_on_a_full_link_or_at_a_starved_member(stack, tmp_path):
    swarm = RoamingSwarm(stack, tmp_path, NATS)
    swarm.start(100_000, every=3, grace=300)
    swarm.wait_for_full_merge()
    swarm.next_merge()
    started_at = time.time()
    for name in ("north", "south"):
        swarm.limit_uplink(name, "256kbit", queue="4s")
    time.sleep(90)
    for name in ("north", "south"):
        swarm.limit_uplink(name, "100mbit")
    for name in ("north", "south"):
        process = swarm.members[name].service.process
        for frozen_seconds in [*[1] * 20, *[4] * 4, 30]:
            process.send_signal(signal.SIGSTOP)
            time.sleep(frozen_seconds)
            process.send_signal(signal.SIGCONT)
            time.sleep(0.05)
        swarm.wait_for_full_merge()
    ended = [event for name in NATS for event in swarm.events(name, "disconnected", since=started_at)]
    assert not [event for event in ended if event["is_lost"]]
