"""Host faults. Each is a generator that injects the fault before its `yield` and undoes it afterward."""

import shutil
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from random import Random

from interop.acceptance.chaos.hosts import FAST
from interop.acceptance.chaos.preloaded import TICK
from interop.acceptance.chaos.swarm import ROUNDS, ChaosSwarm

Members = Sequence[int]
Mishap = Callable[[ChaosSwarm, Members, Random], Iterator[None]]

SLOW = 1.0
"""Mbit/s."""
OFF = 3600
"""Seconds by which a clock jumps, at most."""
ROUND_OVER = 60.0
"""Seconds to wait for the end of the round that a lost peer was in."""


def killed(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Kill the members, then restart them."""
    for member in members:
        swarm.kill(member)
    yield
    for member in members:
        swarm.start(member)


def chain_killed(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Kill the chain and one member, then restart both."""
    swarm.kill_chain()
    swarm.kill(members[0])
    yield
    swarm.start(members[0])
    swarm.start_chain()


def asleep(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Suspend the members, then resume them."""
    for member in members:
        swarm.send(member, signal.SIGSTOP)
    yield
    for member in members:
        swarm.send(member, signal.SIGCONT)


def cut(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Disconnect the hosts, then reconnect them."""
    for member in members:
        swarm.hosts.plug(member, plugged=False)
    yield
    for member in members:
        swarm.hosts.plug(member, plugged=True)


def slow_link(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Throttle the hosts' links, then restore them."""
    for member in members:
        swarm.hosts.rate(member, SLOW)
    yield
    for member in members:
        swarm.hosts.rate(member, FAST)


def clock_jumps(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Shift the wall clocks, then correct them."""
    for member in members:
        swarm.clocks[member].set(chance.uniform(-OFF, OFF))
    yield
    for member in members:
        swarm.clocks[member].set(0)


def moved(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Restart the members with different home directories and IP addresses."""
    for member in members:
        swarm.kill(member)
        home = swarm.homes[member]
        swarm.homes[member] = home.rename(home.with_name(home.name + "-moved"))
        swarm.hosts.move(member)
    yield
    for member in members:
        swarm.start(member)


def restored(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Delete a member's home except for its key, and restore it as docs/guides/operations/move-and-recover.md says."""
    member = members[0]
    swarm.kill(member)
    had_final_model = any(event["number"] == ROUNDS for event in swarm.said(member, "round"))
    home = swarm.homes[member]
    lost = home.rename(home.with_name("lost"))
    home.mkdir(mode=0o700)
    (lost / "key").rename(home / "key")
    shutil.rmtree(lost)
    yield
    swarm.command("status", "swarm.toml", "--wait-merged", "+1", seconds=ROUND_OVER)
    swarm.start(member)
    # Nobody waits for a member that has had the final model, so its warning asks for another member to be started again.
    deadline = time.monotonic() + ROUND_OVER
    while had_final_model and (codes := swarm.codes())[member] is None and time.monotonic() < deadline:
        if codes.count(0) == len(codes) - 1:
            swarm.start(codes.index(0))
            return
        time.sleep(TICK)


def disk_full(swarm: ChaosSwarm, members: Members, chance: Random) -> Iterator[None]:
    """Fill the disks, then free them and restart any member that failed during start-up."""
    for member in members:
        swarm.disks[member].fill()
    yield
    for member in members:
        swarm.disks[member].free()
        if swarm.codes()[member]:
            swarm.start(member)


MISHAPS: tuple[Mishap, ...] = (
    killed, asleep, cut, slow_link, clock_jumps, moved, restored, disk_full, chain_killed,
)  # fmt: skip
