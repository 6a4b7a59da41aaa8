"""The event-based ledger. tests/control/chain/test_treasury.py compares it with the contract."""

from hypothesis import given
from hypothesis import strategies as st

from swarmp2p.core.treasury_types import (
    Claimed,
    Earned,
    Funded,
    Refunded,
    Settled,
    Slashed,
    Staked,
    TreasuryAccountBalances,
    TreasuryEvent,
    Unstaked,
    UnstakeRequested,
)
from swarmp2p.money.reward_policy import RewardPoolDepletionIndex, remaining_deposit
from tests.money.ledger import Ledger
from tests.money.strategies import amounts

ANN, BOB = b"a" * 20, b"b" * 20
moves = st.lists(st.tuples(st.sampled_from(["ann", "bob", "pay"]), st.integers(0, 2**100)), max_size=20)


@given(moves)
def test_refundable_total_never_exceeds_the_pool(done: list[tuple[str, int]]) -> None:
    ledger = Ledger()
    for who, amount in done:
        if who == "pay":
            ledger.enter(Settled(1, amount, min(amount, ledger.pool)))
        else:
            ledger.enter(Funded(ANN if who == "ann" else BOB, amount))
        left = ledger.account(ANN).refundable + ledger.account(BOB).refundable
        assert 0 <= left <= ledger.pool
    while ledger.pool:
        ledger.enter(Settled(2, ledger.pool, ledger.pool))
    assert ledger.account(ANN).refundable == ledger.account(BOB).refundable == 0


@given(amounts, st.integers(1, 2**128 - 1), amounts)
def test_payout_reduces_deposits_proportionally(amount: int, pool: int, paid: int) -> None:
    amount, paid = min(amount, pool), min(paid, pool)
    level = RewardPoolDepletionIndex().spend(pool, paid)
    exact = amount * (pool - paid) // pool
    left = remaining_deposit(amount, RewardPoolDepletionIndex(), level)
    assert left <= exact
    # A remainder below 2^-48 of the pool is lost. Above that, the index keeps at least 48 bits.
    if (pool - paid) * 2**48 > pool:
        assert exact - left <= 1 + exact // 2**47


def test_later_deposit_is_not_charged_for_earlier_payouts() -> None:
    ledger = Ledger([Funded(ANN, 100), Settled(1, 90, 90), Funded(BOB, 100), Settled(2, 55, 55)])
    assert ledger.account(ANN).refundable == 4
    assert ledger.account(BOB).refundable == 49
    assert ledger.pool == 55


def test_ledger_tracks_stakes_earnings_and_slashing() -> None:
    records: list[TreasuryEvent] = [
        Staked(ANN, 50),
        Staked(BOB, 50),
        UnstakeRequested(ANN, 77),
        Earned(1, ANN, 5, 1),
        Settled(1, 10, 6),
    ]
    ledger = Ledger([Funded(BOB, 10), *records])
    assert ledger.account(ANN) == TreasuryAccountBalances(6, 50, 0, 77, False)
    assert (ledger.pool, ledger.owed, ledger.staked) == (4, 6, 100)
    ledger.enter(Claimed(ANN, 6))
    ledger.enter(Staked(ANN, 1))
    assert ledger.account(ANN) == TreasuryAccountBalances(0, 51, 0, 0, False)
    ledger.enter(Slashed(BOB, 50, True))
    assert ledger.account(BOB) == TreasuryAccountBalances(0, 0, 4 - 1, 0, True)  # rounded down, by the level too
    ledger.enter(Unstaked(ANN, 51))
    ledger.enter(Refunded(BOB, 3))
    assert (ledger.pool, ledger.owed, ledger.staked, ledger.taken) == (1, 0, 0, 50)
    assert ledger.accounts == (ANN, BOB)
    assert ledger.account(b"c" * 20) == TreasuryAccountBalances(0, 0, 0, 0, False)
