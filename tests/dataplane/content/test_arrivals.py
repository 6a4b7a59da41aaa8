"""Waiting for the arrival of a specific chunk."""

import threading

from swarmp2p.dataplane.content.exchange import ArrivalTracker

A, B = b"a" * 32, b"b" * 32


def test_watcher_is_woken_only_by_its_own_chunk() -> None:
    arrivals = ArrivalTracker()
    arrivals.mark_arrived(A, range(1, 2))  # arrivals before the watch starts do not set its event
    with arrivals.watch_chunk(A, 1) as first, arrivals.watch_chunk(A, 1) as second, arrivals.watch_chunk(B, 2) as other:
        arrivals.mark_arrived(A, range(2, 4))
        arrivals.mark_arrived(B, range(1, 2))
        assert [each.is_set() for each in (first, second)] == [False, False]
        arrivals.mark_arrived(A, range(1, 2))
        assert [each.is_set() for each in (first, second, other)] == [True, True, False]
    assert arrivals.chunks_received == 5
    assert arrivals._awaited == {}, "nothing is kept for who has gone"


def test_arrival_wakes_a_watcher_in_another_thread() -> None:
    arrivals, waits = ArrivalTracker(), threading.Event()
    woken: list[bool] = []

    def wait() -> None:
        with arrivals.watch_chunk(A, 0) as came:
            waits.set()
            woken.append(came.wait(600))

    thread = threading.Thread(target=wait)
    thread.start()
    assert waits.wait(600)
    arrivals.mark_arrived(A, range(1))
    thread.join(600)
    assert woken == [True]
