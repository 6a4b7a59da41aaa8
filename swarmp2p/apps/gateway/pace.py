"""When a gateway takes a step, and how large that step may be.

Remembered differences are only right near the model that they were trained from. Rounds therefore follow the share of the
fleet that has reported, and not the clock or the number of uploads. A step is due when all of these hold:

* Enough devices have reported since the last step.
* At most a third of the fleet is *silent*, which means that it has not reported in the last `RECENT_STEPS` steps.
* At most a third of the new differences are *late*, which means that a step has followed the model that they were trained
  from.

For example, 500 of 1,000 devices go to sleep, and the others keep checking in. The rounds pause after at most 32 more,
whether those take a minute or a day, and resume when the sleepers return.

A step can also come before it is due, because a difference has waited for an hour or another gateway has started the round.
It is then damped.
"""

from collections.abc import Sequence
from typing import NamedTuple

ENOUGH_DEVICES = 10
ENOUGH_SHARE = 1 / 64
"""The share of a large fleet that a step needs. A step counts all devices, so this keeps its cost per upload constant."""
MIN_DEVICES = 3
"""The fewest differences among which a median exposes a broken one."""
RECENT_STEPS = 32
MAX_WAIT_SECONDS = 3600.0
"""The longest time for which a difference waits for those of other devices."""
SILENT_FLEET_DAMPING = 0.25


class Census(NamedTuple):
    """The counts of a gateway's memory, or one device's part of them.

    Attributes:
        places: The stored differences, including those that are still arriving.
        devices: The devices with a complete difference.
        rows: The rows of those devices.
        new: The differences that wait for a step.
        uploads: The new differences, and those that they have replaced since the last step.
        late: The new differences that are late.
        silent: The devices that are silent.
    """

    places: int = 0
    devices: int = 0
    rows: int = 0
    new: int = 0
    uploads: int = 0
    late: int = 0
    silent: int = 0

    @property
    def has_many_silent_devices(self) -> bool:
        return 3 * self.silent > self.devices


def is_step_due(census: Census) -> bool:
    if census.has_many_silent_devices or 3 * census.late > census.new:
        return False
    # More devices may be about to check in for the first time, unless these have returned.
    if census.devices < MIN_DEVICES:
        have_all_returned = census.new == census.devices and census.places == 2 * census.devices
        return census.uploads >= MIN_DEVICES or have_all_returned
    if census.devices < 2 * ENOUGH_DEVICES:
        return census.new >= max(MIN_DEVICES, census.devices / 2)
    return census.new >= max(ENOUGH_DEVICES, ENOUGH_SHARE * census.devices)


def choose_damping(census: Census, delays: Sequence[int]) -> float:
    """Return the share of a step to take, given the number of steps by which each of its new differences is late.

    A full step would oscillate if most differences were late.
    """
    if not delays:  # Another gateway has started the round, and this one's devices must keep their pull against it.
        return 1.0
    longest_usual_delay = sorted(delays, reverse=True)[len(delays) // 3]
    return min(1 / (1 + 2 * longest_usual_delay), SILENT_FLEET_DAMPING if census.has_many_silent_devices else 1.0)
