"""Earnings statements as text, JSON and CSV."""

import json
from dataclasses import replace

import pytest

from swarmp2p.core.contract_events import Enrolled, Expelled, KeyNamed, SwarmContractEvent
from swarmp2p.core.treasury_types import (
    Claimed,
    Earned,
    Funded,
    Settled,
    Slashed,
    Staked,
    Totals,
    TreasuryAccountBalances,
    TreasuryEvent,
    TreasuryParameters,
)
from swarmp2p.money.earnings import (
    PayStatement,
    TokenUnit,
    TreasurySnapshot,
    build_earnings_statement,
    earnings_statement_to_csv,
    earnings_statement_to_json,
    format_earnings_statement,
)
from swarmp2p.money.reward_policy import EqualShares
from swarmp2p.money.settlement import UnpaidReason
from tests.money.strategies import Result, entry, merged, update

ANN, BOB, CAT = (entry(index, 1).account for index in range(3))
FUNDER = b"f" * 20
RECORDS: tuple[SwarmContractEvent, ...] = (
    *(Enrolled(account, index, 9, 9) for index, account in enumerate((ANN, BOB, CAT))),
    update(1, 0), update(1, 1), update(1, 2), merged(1, 0b011),
    update(2, 0), update(2, 1), merged(2, 0b011),
    Expelled(3, BOB, True, False),
    update(3, 0), update(3, 1), merged(3, 0b011),
    update(5, 0), merged(5, 0b001),
)  # fmt: skip
MONEY: tuple[TreasuryEvent, ...] = (
    Funded(FUNDER, 260), Staked(BOB, 7), Staked(CAT, 7),
    Earned(1, ANN, 45, 10), Earned(1, BOB, 45, 0), Settled(1, 100, 100),
    Earned(2, ANN, 50, 0), Earned(2, BOB, 50, 0), Settled(2, 100, 100),
    Claimed(ANN, 105), Slashed(CAT, 7, True),
)  # fmt: skip
RESULTS = {1: Result(0b011, 0b101), 2: Result(0b011, 0), 3: Result(0b011, 0b001), 5: Result(1, 1)}


def snapshot(policy: EqualShares | None) -> TreasurySnapshot:
    accounts = {
        ANN: TreasuryAccountBalances(0, 0, 0, 0, False),
        BOB: TreasuryAccountBalances(95, 7, 0, 1234, False),
        CAT: TreasuryAccountBalances(0, 0, 0, 0, True),
        FUNDER: TreasuryAccountBalances(0, 0, 60, 0, False),
        b"n" * 20: TreasuryAccountBalances(0, 0, 0, 0, False),
    }
    terms, totals = TreasuryParameters(bytes(20), bytes(20), 100, 1000, 0), Totals(67, 95, 7, 2)
    return TreasurySnapshot(
        RECORDS, MONEY, RESULTS, accounts, terms, totals, policy, TokenUnit("SWM", 1), contract_version=1
    )


@pytest.fixture
def statement() -> PayStatement:
    return build_earnings_statement(snapshot(EqualShares()))


def test_statement_includes_settled_and_predicted_payouts(statement: PayStatement) -> None:
    assert [(each.pay.round, each.settled, each.pay.pot, each.pay.paid) for each in statement.rounds] == [
        (1, True, 100, 100), (2, True, 100, 100), (3, False, 67, 67), (5, False, 0, 0),
    ]  # fmt: skip
    reasons = [[pay.why for pay in each.pay.pays] for each in statement.rounds]
    assert reasons == [
        [None, None, UnpaidReason.EXCLUDED],
        [None, None],
        [None, UnpaidReason.EXPELLED],
        [UnpaidReason.POOL_EMPTY],
    ]
    ann = statement.account(ANN)
    assert ann is not None
    assert (ann.earned, ann.claimed, ann.unsettled) == (105, 105, 67)
    assert [each.account for each in statement.accounts] == sorted([ANN, BOB, CAT, FUNDER])
    funder = statement.account(FUNDER)
    assert funder is not None
    assert funder.held.refundable == 0, "round 3 will take all of it"
    assert statement.account(b"n" * 20) is None


def test_text_statement_explains_each_payout(statement: PayStatement) -> None:
    text = list(format_earnings_statement(statement))
    assert (
        text[0] == "Each completed round pays 100 (10 SWM), of which 10 % goes to the members that signed its result."
    )
    assert (
        text[1]
        == "Reward pool:       67 (6.7 SWM), of which 67 (6.7 SWM) is for rounds whose rewards have not been credited yet"
    )
    assert f"  0x{ANN.hex()} weight 1: 55 (5.5 SWM), including 10 (1 SWM) for signing the round's result" in text
    assert f"  0x{CAT.hex()} weight 1: no reward (excluded from the aggregation)" in text
    assert f"  0x{BOB.hex()} weight 1: no reward (expelled in round 3)" in text
    assert f"  0x{ANN.hex()} weight 1: no reward (the reward pool was empty)" in text
    assert (
        "Round 3: reward 67 (6.7 SWM), paid 67 (6.7 SWM), not credited yet; the reward pool has insufficient funds"
        in text
    )
    assert "  This account signed contradictory messages, so any stake that it deposits is forfeited." in text
    assert "  This account can withdraw its stake from Unix time 1234." in text


def test_statement_exports_to_json_and_csv(statement: PayStatement) -> None:
    body = json.loads(json.dumps(earnings_statement_to_json(statement)))
    assert body["rounds"][2]["updates"][1] == {
        "address": "0x" + BOB.hex(), "weight": 1, "share": "0", "bonus": "0", "attested": False,
        "nothing_because": "expelled", "expelled_in": 3,
    }  # fmt: skip
    assert body["accounts"][0]["address"] == "0x" + ANN.hex()
    assert {each["node_key"] for each in body["accounts"]} == {None}
    assert (body["accounts"][0]["earned"], body["pool"]) == ("105", "67")
    rows = earnings_statement_to_csv(statement).splitlines()
    assert len(rows) == 1 + 8
    assert rows[1] == f"1,1,100,0x{ANN.hex()},1,45,10,1,"
    assert rows[3] == f"1,1,100,0x{CAT.hex()},1,0,0,1,excluded"


def test_custom_policy_payouts_are_not_predicted() -> None:
    statement = build_earnings_statement(snapshot(None))
    assert [each.pay.round for each in statement.rounds] == [1, 2]
    assert statement.waiting == (3, 5)
    assert "Rounds whose rewards have not been credited yet: 3, 5" in list(format_earnings_statement(statement))


def test_amounts_are_shown_in_base_units_and_tokens() -> None:
    assert TokenUnit("SWM", 18).show(1_500_000_000_000_000_000) == "1500000000000000000 (1.5 SWM)"
    assert TokenUnit("SWM", 2).show(0) == "0 (0 SWM)"
    assert TokenUnit("units", 0).show(12) == "12 units"


def test_owner_is_shown_with_its_latest_node_key() -> None:
    first, second = b"1" * 20, b"2" * 20
    named = (KeyNamed(ANN, first, ANN), KeyNamed(ANN, second, first))
    statement = build_earnings_statement(replace(snapshot(EqualShares()), records=(*named, *RECORDS)))
    assert f"0x{ANN.hex()}, node key 0x{second.hex()}" in list(format_earnings_statement(statement))
    shown = {each["address"]: each["node_key"] for each in earnings_statement_to_json(statement)["accounts"]}
    assert (shown["0x" + ANN.hex()], shown["0x" + BOB.hex()]) == ("0x" + second.hex(), None)
