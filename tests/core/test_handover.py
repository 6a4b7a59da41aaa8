"""A successor contract continues its training's best model, round numbers and contributions."""

from dataclasses import replace

import pytest

from swarmp2p.common.identity import keccak256
from swarmp2p.control.terms.handover_format import decode_handover, encode_handover
from swarmp2p.core import actions as act
from swarmp2p.core import contract_events as events
from swarmp2p.core.contributions import list_contributions
from swarmp2p.core.decisions.waits import find_wait
from swarmp2p.core.handover import EarlierModel, EarlierTraining, with_earlier_best
from swarmp2p.core.merge_tally import MemberTally, MergeTally, tally_events
from swarmp2p.core.training_summary import TrainingSummary, describe_uncounted_merges
from swarmp2p.core.types import ValidationReportFlag
from swarmp2p.core.wait_reasons import WaitReason
from tests.core.builders import CONFIG, PEER_SETTINGS, T0, a_store, collecting, wanted
from tests.core.test_contributions import History

BEST = EarlierModel(b"b" * 32, 2)
INITIAL = EarlierModel(b"i" * 32, 4)
EARLIER = EarlierTraining(4, INITIAL, BEST)
NAMES = {name.encode(): name for name in "abc"}


@pytest.mark.parametrize(
    ("judged_round", "best_round", "is_inherited"), [(0, 0, True), (0, 2, True), (2, 0, True), (1, 1, False)]
)
def test_the_earlier_best_model_stays_until_the_contract_has_judged_a_better_one(
    judged_round, best_round, is_inherited
):
    view = collecting(head_round=2, merged_rounds=2, judged_round=judged_round, best_round=best_round, best=b"o" * 32)
    summary = TrainingSummary(view, CONFIG, EARLIER, None)
    assert (summary.best.digest == BEST.digest) == is_inherited
    assert with_earlier_best(view, EARLIER).best == (BEST.digest if is_inherited else view.best)
    assert summary.is_best_judged
    assert (summary.rounds, summary.latest.round) == (6, 6)
    assert not is_inherited or summary.best.round == 2


@pytest.mark.parametrize(("votes", "winner"), [("++-", INITIAL), ("+--", BEST), ("+  ", BEST), ("   ", BEST)])
def test_the_first_round_votes_on_an_initial_model_that_was_never_judged(votes, winner):
    history = History("a", "b", "c")
    flags = {"+": ValidationReportFlag.HAS_REPORT | ValidationReportFlag.IMPROVED, "-": ValidationReportFlag.HAS_REPORT}
    for index, (name, vote) in enumerate(zip("abc", votes, strict=True)):
        history.events.append(
            events.Updated(1, name.encode(), index, b"x", 1, flags.get(vote, ValidationReportFlag(0)))
        )
    pending = replace(EARLIER, needs_vote=True)
    assert pending.after_votes(tally_events(history.events, 0), CONFIG) is pending
    history.merge()
    history.merge(a=1, b=1, c=1, validating="abc")  # These reports are on the first merge.
    settled = pending.after_votes(tally_events(history.events, history.head), CONFIG)
    assert (settled.best, settled.needs_vote) == (winner, False)


def test_a_model_that_nobody_has_validated_does_not_replace_the_earlier_best_one():
    history = History("a", "b")
    history.merge(2, a=1, b=1)
    history.merge(a=1, b=1, validating="ab")  # They find the second merge no better, so the contract names the first.
    view = collecting(round=4, head_round=3, merged_rounds=3, judged_round=2, best_round=1, best=b"o" * 32)
    tally = tally_events(history.events, history.head)
    assert EARLIER.depends_on_events(view)
    assert not EARLIER.after_votes(tally, CONFIG).depends_on_events(view)
    assert TrainingSummary(view, CONFIG, EARLIER, tally).best.digest == BEST.digest
    assert TrainingSummary(replace(view, best_round=2), CONFIG, EARLIER, tally).best.round == 6


def test_a_paused_member_neither_trains_nor_submits_until_the_pause_ends():
    view = collecting()
    store = a_store(paused_until=T0 + 60)
    assert {type(action) for action in wanted(view, store, T0)} == {act.Keep, act.Wake}
    assert find_wait(view, store, CONFIG, PEER_SETTINGS, T0, keccak256).reason is WaitReason.HANDOVER
    store.paused_until = T0
    assert act.Train(view.head) in wanted(view, store, T0)


def test_rounds_count_only_merges():
    history = History("a")
    for failures in (1, 1, 0, 3):
        for _ in range(failures):
            history.open(history.head)
        history.merge(a=1)
    tally = tally_events(history.events, history.head)
    view = collecting(round=10, head_round=9, merged_rounds=4, judged_round=5, best_round=5)
    summary = TrainingSummary(view, CONFIG, EARLIER, tally)
    assert [summary.round_of_model(each) for each in (0, 2, 4, 5, 9)] == [4, 5, 6, 7, 8]
    assert summary.current_round == 9
    without_history = TrainingSummary(view, CONFIG, EARLIER, None)
    assert [without_history.round_of_model(each) for each in (5, 9)] == [None, 8]


def contributions_of(tally):
    rows = list_contributions(tally, {}, NAMES, rule="weighted_mean/1", is_paced=False)
    return [
        (each.name, each.merges, each.possible_merges, round(each.merge_share, 12), each.data_share) for each in rows
    ]


def test_contributions_equal_those_of_one_contract_even_if_a_member_never_follows():
    whole, first, second = History("a", "b", "c"), History("a", "b", "c"), History("a", "b")
    for history in (whole, first):
        history.merge(3, a=10, b=30, c=60)
        history.merge(a=10, c=60)
    for history in (whole, second):
        history.merge(2, a=10, b=30)
    initial = replace(INITIAL, tally=tally_events(first.events, first.head))
    total = EARLIER.continue_tally(initial, tally_events(second.events, second.head))
    assert contributions_of(total) == contributions_of(tally_events(whole.events, whole.head))
    assert not describe_uncounted_merges(total)
    without_c = replace(EARLIER, revoked={b"c"}).continue_tally(initial, tally_events(second.events, second.head))
    assert contributions_of(without_c)[2][:3] == ("c", 4, 4)


def test_merges_without_a_history_are_named():
    initial = replace(INITIAL, tally=MergeTally(merges=1, uncounted_merges=3))
    assert "3 of this model's 6 rounds" in describe_uncounted_merges(
        EARLIER.continue_tally(initial, MergeTally(merges=2))
    )


def test_a_handover_survives_the_roster_and_a_malformed_one_is_ignored():
    key = "01" * 20
    member = MemberTally(key, weight=5, merges=3, possible_merges=4, weighted_shares=0.1 + 0.2, equal_shares=0.1 + 0.2)
    earlier = replace(EARLIER, initial=replace(INITIAL, tally=MergeTally(members={key: member}, merges=4), round=8))
    fact = encode_handover(bytes(20), earlier, "weighted_mean/1")
    assert decode_handover(fact) == earlier
    for old, new in (('"merges":4', '"merges":-4'), ("trains", "rules"), (key, "01"), ("0.30000000000000004", '"x"')):
        assert decode_handover(replace(fact, initial=fact.initial.replace(old, new))) is None
    assert decode_handover(replace(fact, initial="[]")) is None
