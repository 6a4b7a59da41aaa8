"""Payout prediction, and the splitting of settlements into transactions."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.contract_events import Enrolled, Expelled, Opened, SwarmContractEvent
from swarmp2p.core.treasury_types import Entry, RoundAwaitingRewardPayout, TreasuryParameters
from swarmp2p.core.types import Bitmap
from swarmp2p.money.reward_policy import EqualShares, WeightShares
from swarmp2p.money.settlement import (
    MAX_MODEL_UPDATES_PER_TRANSACTION,
    MAX_ROUND_RANGE_PER_TRANSACTION,
    MAX_ROUNDS_PER_TRANSACTION,
    ModelUpdatePayout,
    UnpaidReason,
    expulsion_events_by_owner,
    find_rounds_with_merged_model,
    payout_rules_for_contract_version,
    pending_settlements,
    predict_payouts,
    split_settlements_into_batches,
)
from tests.money.strategies import Result, amounts, entries, entry, merged, update

NOBODY = bytes(20)


def terms(per_round: int, bps: int = 0) -> TreasuryParameters:
    return TreasuryParameters(NOBODY, NOBODY, per_round, bps, 0)


@pytest.mark.integration
@given(
    group=entries,
    pools=st.tuples(amounts, amounts),
    bps=st.integers(0, 10_000),
    included=st.integers(0, 2**12 - 1),
    attesters=st.integers(0, 2**12 - 1),
    out=st.sets(st.integers(0, 11)),
)
def test_payouts_never_exceed_the_pool_or_round_reward(
    group: tuple[Entry, ...],
    pools: tuple[int, int],
    bps: int,
    included: Bitmap,
    attesters: Bitmap,
    out: set[int],
) -> None:
    per_round, pool = pools
    expelled = {entry(i, 1).account: Expelled(2, entry(i, 1).account, False, False) for i in out}
    settlements = [RoundAwaitingRewardPayout(round_, group) for round_ in (1, 2, 3)]
    results = {round_: Result(included, attesters) for round_ in (1, 2, 3)}
    for policy in (EqualShares(), WeightShares()):
        left = pool
        rounds = predict_payouts(settlements, results, expelled, terms(per_round, bps), policy, pool)
        assert [each.round for each in rounds] == [1, 2, 3]
        for each in rounds:
            assert each.pot == min(per_round, left)
            assert 0 <= each.paid <= each.pot
            left -= each.paid
            assert [pay.account for pay in each.pays] == [update.account for update in group]
            for pay, update_ in zip(each.pays, group, strict=True):
                assert (pay.why is None) == (pay.total > 0)
                if not included >> update_.index & 1:
                    assert pay.why is UnpaidReason.EXCLUDED
                elif update_.index in out and each.round >= 2:
                    assert (pay.why, pay.since) == (UnpaidReason.EXPELLED, 2)
                assert pay.attested == bool(attesters >> update_.index & 1)
                assert pay.attested or pay.bonus == 0


def test_unpayable_attester_bonus_is_shared_by_all() -> None:
    group = (entry(0, 1), entry(1, 3))

    def shares(attesters: Bitmap, bps: int, pot: int = 100) -> list[tuple[int, int]]:
        (pay,) = predict_payouts(
            [RoundAwaitingRewardPayout(1, group)], {1: Result(3, attesters)}, {}, terms(pot, bps), WeightShares(), 10**6
        )
        return [(each.share, each.bonus) for each in pay.pays]

    assert shares(0b01, 2000) == [(20, 20), (60, 0)]
    assert shares(0b11, 2000) == [(20, 10), (60, 10)]
    assert shares(0b100, 2000) == [(25, 0), (75, 0)]
    # A bonus of less than a unit is none.
    assert shares(0b11, 100) == [(25, 0), (75, 0)]
    assert shares(0b11, 10_000) == [(0, 50), (0, 50)]


def test_duplicate_updates_split_one_reward() -> None:
    group = (entry(0, 1), replace(entry(1, 1), digest=entry(0, 1).digest), entry(2, 1))

    def paid(contracts: int) -> list[tuple[int, int]]:
        settlements, results = [RoundAwaitingRewardPayout(1, group)], {1: Result(7, 0b11)}
        rules = payout_rules_for_contract_version([], contracts)
        (pay,) = predict_payouts(settlements, results, {}, terms(1000, 1000), EqualShares(), 10**6, rules)
        return [(each.share, each.bonus) for each in pay.pays]

    assert paid(1) == [(300, 50), (300, 50), (300, 0)]
    assert paid(2) == [(150, 25), (150, 25), (300, 0)]


def test_unpaid_updates_have_a_reason() -> None:
    first, second, third = (entry(index, 1) for index in range(3))
    records: list[SwarmContractEvent] = [
        Enrolled(first.account, 0, 1, 1),
        update(4, 0), update(4, 1), update(4, 2),
        Expelled(4, second.account, False, True),
        Expelled(4, second.account, True, False),
        merged(4, 1),
    ]  # fmt: skip
    votes = expulsion_events_by_owner(records)
    assert votes == {second.account: Expelled(4, second.account, True, True)}
    settlements = find_rounds_with_merged_model(records)
    assert settlements == (RoundAwaitingRewardPayout(4, (first, second, third)),)
    (pay,) = predict_payouts(settlements, {4: Result(1, 7)}, votes, terms(9), EqualShares(), 5)
    assert pay.pays == (
        ModelUpdatePayout(first.account, 1, 5, 0, True),
        ModelUpdatePayout(second.account, 1, 0, 0, True, UnpaidReason.BANNED),
        ModelUpdatePayout(third.account, 1, 0, 0, True, UnpaidReason.EXCLUDED),
    )
    (pay,) = predict_payouts(settlements, {4: Result(1, 0)}, votes, terms(9), EqualShares(), 0)
    assert (pay.pot, pay.pays[0].why) == (0, UnpaidReason.POOL_EMPTY)
    (pay,) = predict_payouts(settlements, {4: Result(7, 0)}, {}, terms(2), EqualShares(), 100)
    assert [each.why for each in pay.pays] == [UnpaidReason.NO_SHARE] * 3


def test_pending_settlements_skip_unmerged_rounds_in_bounded_steps() -> None:
    records: list[SwarmContractEvent] = []
    for round_ in range(1, 6):
        records += [Opened(round_, b"h" * 32, 3, 2), update(round_, 0), update(round_, 1)]
        if round_ in (2, 3, 5):
            records.append(merged(round_, 3))
    assert [each.round for each in pending_settlements(records, 0)] == [2, 3, 5]
    assert [each.round for each in pending_settlements(records, 2)] == [3, 5]
    assert pending_settlements(records, 5) == ()
    assert [
        each.round for each in pending_settlements(records, 2, last_ended_round=5 + MAX_ROUND_RANGE_PER_TRANSACTION)
    ] == [3, 5]
    steps = pending_settlements(records, 5, last_ended_round=7 + 2 * MAX_ROUND_RANGE_PER_TRANSACTION)
    assert steps == (
        RoundAwaitingRewardPayout(5 + MAX_ROUND_RANGE_PER_TRANSACTION, ()),
        RoundAwaitingRewardPayout(5 + 2 * MAX_ROUND_RANGE_PER_TRANSACTION, ()),
    )
    far: list[SwarmContractEvent] = [
        update(3 * MAX_ROUND_RANGE_PER_TRANSACTION, 0),
        merged(3 * MAX_ROUND_RANGE_PER_TRANSACTION, 1),
    ]
    assert [each.round for each in pending_settlements([*records, *far], 3)] == [
        5,
        5 + MAX_ROUND_RANGE_PER_TRANSACTION,
        5 + 2 * MAX_ROUND_RANGE_PER_TRANSACTION,
        3 * MAX_ROUND_RANGE_PER_TRANSACTION,
    ]


@pytest.mark.integration
@given(
    st.lists(st.tuples(st.integers(1, 2 * MAX_ROUND_RANGE_PER_TRANSACTION), st.integers(1, 256)), max_size=60),
    st.integers(0, 3 * MAX_ROUND_RANGE_PER_TRANSACTION),
)
def test_each_batch_fits_in_a_transaction(rounds: list[tuple[int, int]], tail: int) -> None:
    records: list[SwarmContractEvent] = []
    at = 0
    for gap, members in rounds:
        at += gap
        records += [update(at, index) if index < 255 else update(at, 0) for index in range(members)]
        records.append(merged(at, 1))
    wanted = pending_settlements(records, 0, last_ended_round=at + tail)
    portions = list(split_settlements_into_batches(wanted, 0))
    assert [each for portion in portions for each in portion] == list(wanted)
    start = 0
    for portion in portions:
        assert 1 <= len(portion) <= MAX_ROUNDS_PER_TRANSACTION
        assert len(portion) == 1 or sum(len(each.entries) for each in portion) <= MAX_MODEL_UPDATES_PER_TRANSACTION
        # The treasury refuses a step without entries onto a round that merged, and to leave one out.
        assert portion[-1].round - start <= MAX_ROUND_RANGE_PER_TRANSACTION
        start = portion[-1].round
    assert at + tail - start <= MAX_ROUND_RANGE_PER_TRANSACTION
