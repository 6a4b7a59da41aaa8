"""Which statuses count, and what follows from them."""

from dataclasses import replace

import pytest

from swarmp2p.core.capacity import Capacity, CapacityAnnouncement, PlanAdvice
from swarmp2p.core.contributions import RoleNotice
from swarmp2p.core.facts import MAX_ADVICE_CHANGES_AFTER_SEAL, MAX_REPORT_CHANGES_PER_ROUND, StatusFrom, step
from swarmp2p.core.finishing import own_status
from swarmp2p.core.member_status import MAX_MESSAGE_DELAY, CapacityReport, MemberStatus
from tests.core.builders import CONFIG, HEAD, T0, a_store, address, collecting, merging

VIEW = collecting()
AUTHOR = address(1)
READY = MemberStatus(VIEW.round, is_ready=True, run=7, serial=50)
RESTARTED = MemberStatus(VIEW.round, run=3, serial=1)


def hear(store, status, at=0.0, view=VIEW, author=AUTHOR):
    return step(view, store, CONFIG, StatusFrom(author, status), T0 + at)


@pytest.fixture
def store():
    return a_store(max_submission_delay=60)


@pytest.mark.parametrize(("serial", "counts"), [(49, False), (50, False), (51, True)])
def test_only_a_later_status_replaces_the_earlier_one(store, serial, counts):
    assert hear(store, READY)
    hear(store, replace(READY, is_ready=False, serial=serial))
    assert store.ready_rounds == ({} if counts else {AUTHOR: VIEW.round})


def test_a_restarted_member_withdraws_what_it_has_said_before(store):
    hear(store, replace(READY, is_finished=True, final_model=HEAD))
    assert hear(store, RESTARTED)
    assert (store.ready_rounds, store.finished_rounds[AUTHOR], store.final_models) == ({}, 0, {})


@pytest.mark.parametrize(("serial", "at"), [(51, MAX_MESSAGE_DELAY - 1), (50, 1e6)], ids=["delayed", "replayed"])
def test_a_status_from_before_the_restart_does_not_return(store, serial, at):
    hear(store, READY)
    hear(store, RESTARTED)
    assert not hear(store, replace(READY, serial=serial), at)
    assert store.statuses[AUTHOR].latest == RESTARTED


def test_the_living_run_wins_even_if_the_dead_one_is_heard_later(store):
    hear(store, RESTARTED)
    hear(store, READY)
    hear(store, replace(RESTARTED, serial=2), MAX_MESSAGE_DELAY)
    assert not store.ready_rounds


def test_a_stranger_has_no_status(store):
    assert not hear(store, READY, author=b"x" * 20)
    assert not store.statuses


@pytest.mark.parametrize(("round_of_update", "is_ready"), [(3, True), (2, False)])
def test_only_an_update_for_the_current_round_is_stated_as_ready(store, round_of_update, is_ready):
    store.ready_rounds[store.me] = round_of_update
    assert own_status(VIEW, store, CONFIG).is_ready == is_ready


def test_a_finished_member_that_states_no_role_gets_one(store):
    hear(store, MemberStatus(3, is_finished=True))
    hear(store, MemberStatus(4, is_finished=True, serial=1), view=collecting(round=4))
    assert store.roles == {AUTHOR: RoleNotice("finished", 3, 4)}


@pytest.mark.parametrize(("coordinator", "kept"), [(0, [MAX_REPORT_CHANGES_PER_ROUND - 1]), (2, [])])
def test_only_its_coordinator_keeps_a_report_and_only_a_few_changes(store, coordinator, kept):
    for serial in range(MAX_REPORT_CHANGES_PER_ROUND + 1):
        announcement = CapacityAnnouncement(3, Capacity(), Capacity(serial))
        hear(store, MemberStatus(3, report=CapacityReport(coordinator, announcement), serial=serial))
    assert [each.next.rate_class for each in store.reports.values()] == kept


@pytest.mark.parametrize(("author", "hub", "counts"), [(0, 0, True), (0, 2, False), (2, None, False)])
def test_only_the_coordinator_advises_and_names_no_hub_but_itself(author, hub, counts):
    store = a_store(1)
    hear(store, MemberStatus(3, advice=PlanAdvice(3, 0, 0, hub)), author=address(author))
    assert (store.advice is not None) == counts


def test_a_hub_is_adopted_after_any_backlog_of_advice_but_cannot_come_and_go():
    store = a_store(1)
    hubs = [None] * (MAX_ADVICE_CHANGES_AFTER_SEAL + 2) + [0, None, 0]
    for serial, hub in enumerate(hubs):
        status = MemberStatus(3, advice=PlanAdvice(3, 0xFFF, serial, hub), serial=serial)
        hear(store, status, view=merging(12), author=address(0))
    assert (store.advice.hub, store.advice.poor) == (0, hubs.index(0))
