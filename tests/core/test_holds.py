"""The reasons that hold back a submission, each on both sides of its boundary."""

from dataclasses import replace

import pytest

from swarmp2p.core.actions import Hold, SendReport, SendUpdate
from swarmp2p.core.best_model import ScoreComparison
from swarmp2p.core.local_state import ModelValidationReport, WeightsAwaitingMasking
from swarmp2p.core.pacing import record_progress
from swarmp2p.core.peer_action_outcomes import record_submission
from swarmp2p.core.presence import has_left, is_online, record_presence
from swarmp2p.core.progress import Progress, WaitRecord, WorkPhase
from swarmp2p.core.types import Status, ValidationReportFlag
from swarmp2p.core.wait_reasons import AwaitedMember, MemberState, Wait, WaitReason
from tests.core.builders import CONFIG, HEAD, T0, a_store, address, collecting, member, of, own_update, stopped, wanted

REPORT = ModelValidationReport(HEAD, 5, ValidationReportFlag.HAS_REPORT)
MASKED = replace(CONFIG, mask_group=1, min_updates=3)


def hold(view, store, now=T0, config=CONFIG):
    """Decide as a peer does, and return the wait that holds the submission, or None if it is sent."""
    actions = wanted(view, store, now, config)
    record_submission(actions, view, store, now)
    holds = of(Hold, actions)
    assert len(holds) + len(of(SendUpdate, actions)) + len(of(SendReport, actions)) == 1
    return holds[0].wait if holds else None


def addresses(*indexes):
    return frozenset(map(address, indexes))


def ready(**changes):
    return a_store(**{"update": own_update()} | changes)


def patient(**changes):
    return ready(max_submission_delay=1000, wait=WaitRecord(1000, WorkPhase.READY, checked_at=T0), **changes)


def test_a_working_member_holds_the_update_until_the_limit():
    view = collecting(submitted=0b0010)
    store = patient(offline=addresses(3))
    record_progress(store, address(2), Progress(3, WorkPhase.TRAINING, 10_000), T0)
    assert hold(view, store) == Wait(WaitReason.WORK, (AwaitedMember(address(2), MemberState.TRAINING),), T0 + 1000)
    assert store.ready_rounds[store.me] == view.round
    assert hold(view, store, T0 + 999).until == T0 + 1000
    assert hold(view, store, T0 + 1000) is None


def test_a_revoked_member_is_not_awaited():
    assert hold(collecting(submitted=0b0110), patient()).reason is WaitReason.WORK
    assert hold(collecting(submitted=0b0110), patient(revoked=addresses(3))) is None


def test_a_released_update_is_not_held_again():
    view = collecting(submitted=0b0110)
    store = patient(offline=addresses(3))
    assert hold(view, store) is None
    store.offline = frozenset()
    assert hold(view, store, T0 + 1) is None
    assert hold(replace(view, round=4), store, T0 + 2).reason is WaitReason.WORK


def test_the_final_report_waits_for_a_member_that_validates():
    store = patient(report=REPORT)
    record_progress(store, address(3), Progress(3, WorkPhase.VALIDATING, 50), T0)
    store.offline = addresses(1, 2)
    assert hold(stopped(), store).members == (AwaitedMember(address(3), MemberState.VALIDATING),)
    assert hold(stopped(), store, T0 + 50) is None


def finished(**changes):
    return a_store(update=replace(own_update(), trained=False), wait=WaitRecord(interval=30), **changes)


def test_unchanged_weights_wait_for_half_of_the_members_that_still_train():
    wait = hold(collecting(submitted=0b0010), finished())
    assert [each.address for each in wait.members] == [address(2), address(3)]
    assert wait.until == T0 + CONFIG.collect_timeout
    assert hold(collecting(submitted=0b0110), finished()) is None
    assert hold(collecting(submitted=0b0010), finished(), wait.until) is None


def test_unchanged_weights_wait_one_interval_for_offline_members():
    view = collecting(submitted=0b0010)
    assert hold(view, finished(offline=addresses(2, 3)), T0 + 29).until == T0 + 30
    assert hold(view, finished(offline=addresses(2, 3)), T0 + 30) is None


def test_finished_members_give_the_vote_to_stop_ten_seconds():
    everyone = {address(index): 3 for index in range(4)}
    store = finished(finished_rounds=everyone)
    assert hold(collecting(), store) == Wait(WaitReason.STOP_VOTE, until=T0 + 10)
    assert hold(collecting(), store, T0 + 9).until == T0 + 10
    assert hold(collecting(), store, T0 + 10) is None


@pytest.mark.parametrize(("separate_owners", "waits"), [(1, True), (2, False)])
def test_no_vote_is_awaited_that_needs_people(separate_owners, waits):
    members = [member(index, last_round=2, seq=2) for index in range(4)]
    for index in range(4 - separate_owners, 4):
        members[index] = replace(members[index], owner=bytes([index]) * 20)
    store = finished(finished_rounds={address(index): 3 for index in range(4)})
    assert (hold(collecting(members=tuple(members)), store) is not None) is waits


def with_partners(**changes):
    return a_store(draft=WeightsAwaitingMasking(HEAD, b"k" * 32, 5), masking_partners=addresses(1, 2, 3), **changes)


@pytest.mark.parametrize("absence", ["offline", "unseen"])
def test_a_masked_round_is_not_joined_without_a_partner(absence):
    wait = hold(collecting(), with_partners(**{absence: addresses(3)}), config=MASKED)
    assert (wait.reason, wait.until) == (WaitReason.MASKING_PARTNERS, None)
    assert [each.address for each in wait.members] == [address(3)]


def test_a_masked_round_is_not_joined_while_a_partner_has_no_data():
    store = with_partners()
    record_progress(store, address(3), Progress(3, WorkPhase.UNAVAILABLE, 50), T0)
    assert hold(collecting(), store, config=MASKED).members == (AwaitedMember(address(3), MemberState.UNAVAILABLE),)


@pytest.mark.parametrize(
    ("view", "config"),
    [
        pytest.param(collecting(submitted=0b1000), MASKED, id="the partner has joined"),
        pytest.param(collecting(wait_for=0b1110), MASKED, id="this member is not awaited"),
        pytest.param(collecting(), replace(MASKED, min_updates=4), id="the contract needs everyone"),
    ],
)
def test_an_offline_partner_holds_nothing_if_the_round_cannot_close_without_it(view, config):
    assert hold(view, with_partners(offline=addresses(3)), config=config) is None


def test_a_round_is_not_sealed_while_too_few_members_could_merge_it():
    view = collecting(submitted=0b0010)
    store = ready(offline=addresses(1, 2, 3))
    gone = (AwaitedMember(address(1), MemberState.OFFLINE),)
    assert hold(view, store) == Wait(WaitReason.SIGNERS, gone, T0 + CONFIG.merge_timeout, count=1)
    assert hold(view, store, T0 + CONFIG.merge_timeout - 1) is not None
    assert hold(view, store, T0 + CONFIG.merge_timeout) is None
    assert hold(view, ready(offline=addresses(1, 2))) is None, "Member 3 is a reserve."
    assert hold(collecting(), ready(offline=addresses(1, 2, 3))) is None, "The first update seals nothing."


def test_an_observer_is_no_reserve():
    view = collecting(3, submitted=0b010)
    view = replace(view, members=(*view.members[:2], replace(view.members[2], max_weight=0)))
    assert hold(view, ready(offline=addresses(1))).reason is WaitReason.SIGNERS


def scoring(**changes):
    comparisons = {address(0): ScoreComparison(2, 2, 1.0, 1), address(1): ScoreComparison(1, 1, 1.0, 1)}
    return ready(report=REPORT, comparisons=comparisons, **changes)


def test_a_vote_waits_five_seconds_for_a_score():
    store = scoring()
    assert hold(collecting(), store) == Wait(WaitReason.SCORES, (AwaitedMember(address(1)),), T0 + 5)
    assert hold(collecting(), store, T0 + 4.9) is not None
    assert hold(collecting(), store, T0 + 5) is None
    assert hold(collecting(), scoring(needs_scores=False)) is None


def test_a_member_is_unseen_then_online_and_only_after_a_while_offline():
    view = collecting(2)
    store = a_store()

    def state_at(now, is_reachable):
        record_presence(view, store, addresses(1) if is_reachable else frozenset(), now, patience=2)
        return "online" if is_online(store, view.members[1]) else "offline" if store.offline else "unseen"

    steps = [(0, False), (1.9, False), (2, False), (3, True), (4, False), (5.9, False), (6, False), (7, True)]
    expected = ["unseen", "unseen", "offline", "online", "online", "online", "offline", "online"]
    assert [state_at(*step) for step in steps] == expected


@pytest.mark.parametrize(
    ("changes", "revoked", "expected"),
    [
        ({}, (), False),
        ({"expires": int(T0)}, (), False),
        ({"expires": int(T0) - 1}, (), True),
        ({"status": Status.BARRED}, (), True),
        ({}, (1,), True),
        ({"owner": address(7)}, (7,), True),
    ],
)
def test_who_has_left(changes, revoked, expected):
    assert has_left(a_store(revoked=addresses(*revoked)), member(1, **changes), T0) is expected
