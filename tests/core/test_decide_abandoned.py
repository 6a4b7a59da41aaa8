"""The remaining members stop a swarm that no longer merges."""

from swarmp2p.core.actions import SendStop, Wake
from swarmp2p.core.types import Phase
from tests.core.builders import CONFIG, PEER_SETTINGS, T0, a_store, collecting, merging, of, wanted

DUE = T0 + CONFIG.abandon_after


def test_members_stop_an_abandoned_swarm_at_staggered_times() -> None:
    view, starts = collecting(4, 0b1, quiet_since=int(T0)), []
    for me in range(4):
        early = wanted(view, a_store(me), DUE + PEER_SETTINGS.slack - 0.001)
        assert not of(SendStop, early)
        starts.append(min(wake.at for wake in of(Wake, early)))
        assert of(SendStop, wanted(view, a_store(me), starts[-1])) == [SendStop(3, 1)]
    assert sorted(starts) == [DUE + PEER_SETTINGS.slack + position * PEER_SETTINGS.stagger for position in range(4)]


def test_stop_transaction_is_retried() -> None:
    view = collecting(4, 0b1, quiet_since=int(T0))
    attempts = [of(SendStop, wanted(view, a_store(), DUE + later))[0].attempt for later in (10, 100, 1000)]
    assert attempts == sorted(set(attempts))


def test_restarted_member_waits_one_round_before_stopping_the_swarm() -> None:
    back = DUE + 10**6
    view, store = collecting(4, 0b1, quiet_since=int(T0)), a_store(started_at=back)
    round_ = CONFIG.collect_timeout + CONFIG.merge_timeout
    assert not of(SendStop, wanted(view, store, back + round_))
    assert of(SendStop, wanted(view, store, back + round_ + PEER_SETTINGS.slack + 4 * PEER_SETTINGS.stagger))


def test_swarm_is_not_stopped_while_merging() -> None:
    assert merging().phase is Phase.MERGING
    assert not of(SendStop, wanted(merging(quiet_since=int(T0)), a_store(), DUE + 10**6))
