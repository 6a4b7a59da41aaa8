"""The pause that requests to one server share."""

import trio

from swarmp2p.common.retries import RetryPolicy


async def test_later_failures_only_lengthen_a_requested_pause(mock_clock):
    policy = RetryPolicy()
    policy.pause(20)
    policy.pause()
    policy.pause(5)
    for _ in range(5):
        policy.record_timeout(1)
    assert policy.ready_at == trio.current_time() + 20
    policy.pause(30)
    assert policy.ready_at == trio.current_time() + 30
