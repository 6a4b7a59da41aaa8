"""A peer's actions after the swarm stops (docs/reference/protocol.md, section 9)."""

from dataclasses import replace
from typing import Any

from swarmp2p.core.actions import Apply, FetchFile, Finish, SendAdvance, SendReport, Train, Wake
from swarmp2p.core.chain_view import View
from swarmp2p.core.decisions.ending import MIN_FINAL_MODEL_DOWNLOAD_RATE
from swarmp2p.core.local_state import ModelValidationReport
from swarmp2p.core.types import Status, ValidationReportFlag
from tests.core.builders import (
    CONFIG,
    HEAD,
    PEER_SETTINGS,
    T0,
    a_store,
    address,
    collecting,
    member,
    of,
    stopped,
    wanted,
)

REPORT = ModelValidationReport(HEAD, 1, ValidationReportFlag.HAS_REPORT)
END = T0 + PEER_SETTINGS.linger


def test_the_last_head_is_fetched_and_applied_before_anything_else() -> None:
    store = a_store(applied=None, held=set(), report=REPORT)
    actions = wanted(stopped(reported=0b1111), store, END + 1000)
    assert of(FetchFile, actions)
    assert not of(Finish, actions)
    store.held.add(HEAD)
    assert of(Apply, wanted(stopped(reported=0b1111), store))


def test_a_report_is_sent_until_the_chain_has_it() -> None:
    store = a_store(report=REPORT)
    assert of(SendReport, wanted(stopped(), store)) == [SendReport(HEAD, 1, REPORT.flags)]
    assert not of(SendReport, wanted(stopped(reported=0b1), store))


def test_no_report_on_another_head_none_without_evaluation_none_on_the_genesis() -> None:
    assert not of(SendReport, wanted(stopped(), a_store(report=replace(REPORT, head=b"x" * 32))))
    assert not of(SendReport, wanted(stopped(), a_store(report=replace(REPORT, flags=ValidationReportFlag(0)))))
    assert not of(SendReport, wanted(stopped(head_round=0), a_store(report=REPORT)))


def test_a_peer_ends_when_all_active_members_have_reported() -> None:
    store = a_store(report=REPORT)
    assert not of(Finish, wanted(stopped(reported=0b0111), store))
    assert of(Finish, wanted(stopped(reported=0b1111), store))


def test_confirming_the_final_model_counts_like_a_report() -> None:
    store = a_store(report=REPORT)
    store.final_models = {address(2): HEAD}
    assert not of(Finish, wanted(stopped(reported=0b0011), store))
    store.final_models[address(3)] = HEAD
    assert of(Finish, wanted(stopped(reported=0b0011), store))
    store = a_store()
    store.final_models = {address(index): HEAD for index in range(4)}
    assert of(Finish, wanted(stopped(reported=0), store))
    store.final_models = dict.fromkeys(store.final_models, bytes(32))
    assert not of(Finish, wanted(stopped(reported=0), store)), "of the head before a vote to reopen"


def test_member_excluded_from_the_last_merge_is_awaited() -> None:
    """Otherwise it would find no peer to download the final model from."""
    store = a_store(report=REPORT)
    assert not of(Finish, wanted(stopped(included=0b0111, reported=0b0111), store))


def test_expired_members_are_not_awaited_and_idle_ones_only_briefly() -> None:
    store = a_store(report=REPORT, offline=frozenset([address(3)]))
    view = stopped(reported=0b0111)

    def changed(**change: Any) -> View:
        return replace(view, members=tuple(replace(m, **change) if m.index == 3 else m for m in view.members))

    assert of(Finish, wanted(changed(expires=T0 - 1), store))
    idle, patience = changed(status=Status.IDLE), PEER_SETTINGS.linger / 4
    assert Wake(T0 + patience) in wanted(idle, store, T0)
    assert not of(Finish, wanted(idle, store, T0 + patience - 0.01))
    assert of(Finish, wanted(idle, store, T0 + patience))


def test_connected_idle_members_are_awaited_like_active_ones() -> None:
    """They need another source for the final model if their current one disconnects."""
    view = replace(stopped(reported=0b0111), members=tuple(member(i, status=Status.IDLE) for i in range(4)))
    store = a_store(report=REPORT)
    wanted(view, store, T0)
    assert not of(Finish, wanted(view, store, END - 0.01))
    assert of(Finish, wanted(view, store, END))
    store.offline = frozenset([address(3)])
    assert of(Finish, wanted(view, store, T0 + PEER_SETTINGS.linger / 4)), "the online ones have reported"


def test_peer_lingers_for_members_that_have_not_reported() -> None:
    store = a_store(report=REPORT)
    actions = wanted(stopped(reported=0b0111), store, T0)
    assert not of(Finish, actions)
    assert Wake(END) in actions
    assert not of(Finish, wanted(stopped(reported=0b0111), store, END - 0.01))
    assert of(Finish, wanted(stopped(reported=0b0111), store, END))


def test_peer_lingers_while_serving_downloads() -> None:
    """On a slow link the last model takes longer than `linger`, whether the chain has the own report or not."""
    idle = replace(stopped(reported=0b0111), members=tuple(member(i, status=Status.IDLE) for i in range(4)))
    for view in (stopped(reported=0b0111), idle, stopped(reported=0b0110)):
        store = a_store(report=REPORT)
        wanted(view, store, T0)
        for seconds in range(0, 500, 10):
            store.last_served_at = T0 + seconds
            assert not of(Finish, wanted(view, store, T0 + seconds + 10))
        assert not of(Finish, wanted(view, store, store.last_served_at + PEER_SETTINGS.linger - 1)), (
            "its link may be down for a while"
        )
        assert of(Finish, wanted(view, store, store.last_served_at + PEER_SETTINGS.linger))


def test_endless_download_cannot_keep_a_peer_running() -> None:
    view, store = stopped(reported=0b0111), a_store(report=REPORT)
    wanted(view, store, T0)
    ends = END + CONFIG.size / MIN_FINAL_MODEL_DOWNLOAD_RATE
    store.last_served_at = ends - 1
    assert not of(Finish, wanted(view, store, ends - 1))
    assert of(Finish, wanted(view, store, ends))


def test_peer_started_after_the_stop_serves_briefly() -> None:
    view = stopped(reported=0b1111, quiet_since=int(T0))
    store = a_store(report=REPORT, started_at=T0 + 1000)
    wanted(view, store, T0 + 1000)
    assert not of(Finish, wanted(view, store, T0 + 1000 + PEER_SETTINGS.linger / 4 - 1))
    assert of(Finish, wanted(view, store, T0 + 1000 + PEER_SETTINGS.linger / 4))
    store.last_served_at = T0 + 1010
    assert not of(Finish, wanted(view, store, T0 + 1000 + PEER_SETTINGS.linger / 4))


def test_a_swarm_may_end_within_the_second_in_which_it_began() -> None:
    view, store = stopped(reported=0b1111, quiet_since=int(T0)), a_store(report=REPORT, started_at=int(T0) + 0.9)
    assert of(Finish, wanted(view, store, int(T0) + 0.95))


def test_unconfirmed_report_cannot_keep_a_peer_running() -> None:
    store = a_store(report=REPORT)
    wanted(stopped(), store, T0)
    assert not of(Finish, wanted(stopped(), store, END))
    assert of(Finish, wanted(stopped(), store, END + PEER_SETTINGS.linger))


def test_a_swarm_that_never_merged_lingers() -> None:
    store = a_store()
    view = stopped(head_round=0, included=0)
    assert not of(Finish, wanted(view, store, T0))
    assert of(Finish, wanted(view, store, END))


def test_nobody_trains_or_advances_after_the_end() -> None:
    actions = wanted(stopped(), a_store(), T0 + 10**6)
    assert not of(Train, actions)
    assert not of(SendAdvance, actions)


def test_an_expired_member_cannot_report_but_ends() -> None:
    view = stopped(members=(member(0, expires=1), member(1), member(2), member(3)))
    store = a_store(report=REPORT)
    assert not of(SendReport, wanted(view, store, T0))
    assert of(Finish, wanted(view, store, END))


def test_reopening_clears_the_stop_time() -> None:
    store = a_store()
    wanted(stopped(), store, T0)
    assert store.stop_seen_at == T0
    wanted(collecting(), store, T0 + 1)
    assert store.stop_seen_at is None
