"""The bounds of the benchmark with many members."""

from dataclasses import replace

from benchmarks.speed.many_members import Measured, bounds

TWELVE = Measured(12, False, 10, 1.0, 12, 0, 0.1, 0.2, 40, 80, 100, 0)


def exceeded_bounds(*swarms: Measured) -> list[str]:
    found = {(swarm.members, swarm.busy): swarm for swarm in (TWELVE, *swarms)}
    return [what for what, value, most in bounds(found) if value > most]


def test_measurements_that_exceed_their_bounds_are_reported() -> None:
    large = replace(TWELVE, members=48, seconds=16.0, connections=100, messages=200, kilobytes=250)
    assert exceeded_bounds(large, replace(large, busy=True, seconds=48.0)) == []
    assert exceeded_bounds(replace(large, seconds=16.1)) == ["48 members, a round by one of 12"]
    assert exceeded_bounds(replace(large, kilobytes=251)) == ["48 members, kilobytes of each by those of 12"]
    assert exceeded_bounds(replace(large, members=64, aborted=1)) == ["64 members, aborted rounds"]
    calm, busy = replace(large, seconds=1.0), replace(large, busy=True, seconds=3.1)
    assert exceeded_bounds(calm, busy) == ["48 members on taken cores, a round by one on free ones"]
