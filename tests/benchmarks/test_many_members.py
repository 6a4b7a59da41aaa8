"""The bounds of the benchmark with many members."""

from dataclasses import replace

from benchmarks.speed.many_members import Measurement, bounds

TWELVE = Measurement(12, False, 10, 1.0, 12, 0, 0.1, 0.2, 40, 80, 100, 0)


def exceeded_bounds(*swarms: Measurement) -> list[str]:
    found = {(swarm.members, swarm.busy): swarm for swarm in (TWELVE, *swarms)}
    return [what for what, value, most in bounds(found) if value > most]


def test_measurements_that_exceed_their_bounds_are_reported() -> None:
    large = replace(TWELVE, members=24, updates=24, seconds=4.0)
    assert exceeded_bounds(large, replace(large, busy=True, seconds=12.0)) == []
    assert exceeded_bounds(replace(large, seconds=4.1)) == ["24 members, round time relative to 12 members"]
    assert exceeded_bounds(replace(large, aborted=1)) == ["24 members, aborted rounds"]
    assert exceeded_bounds(replace(large, members=48, updates=48, seconds=100.0)) == []
    assert exceeded_bounds(replace(large, members=48, updates=47.8)) == ["48 members, updates left out of a merge"]
    assert exceeded_bounds(replace(TWELVE, busy=True, cpu=0.16)) == [
        "12 members on busy cores, CPU time relative to free ones"
    ]
    calm, busy = replace(large, seconds=1.0), replace(large, busy=True, seconds=3.1)
    assert exceeded_bounds(calm, busy) == ["24 members on busy cores, round time relative to free ones"]
