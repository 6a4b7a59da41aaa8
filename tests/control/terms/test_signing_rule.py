"""Which signatures a fact needs, and which pending decisions a co-founder's peer may sign by itself."""

import json
from dataclasses import replace
from itertools import permutations
from pathlib import Path
from types import SimpleNamespace

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.pending_decisions import find_decision, follows_from_orders, is_on_chain, list_decisions
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import (
    CONTINUE,
    ROLLBACK,
    STOP,
    UNBOUND,
    Admission,
    Completion,
    Entry,
    InvitationSignature,
    Renewal,
    Revocation,
    RoundLimit,
    SeatOffer,
    VoteOrder,
)
from swarmp2p.control.terms.signing_rule import SigningRule
from swarmp2p.core.config import UNLIMITED_ROUNDS
from swarmp2p.core.errors import ConfigError, InvitationRefused, MessageRefused
from swarmp2p.core.types import Phase, Status, StopReason
from swarmp2p.peer.files.roster_file import ROSTER_FILE, RosterFile

HOST, SOUTH, WEST, STRANGER = map(Key.from_seed, ("founder", "south", "west", "stranger"))
PRESS, CONTRACT = bytes([1]) * 20, bytes([4]) * 20
TERMS = SimpleNamespace(
    founders=(HOST.address, SOUTH.address, WEST.address), k_invite=2, contract=CONTRACT, max_rounds=5
)
RULE = SigningRule.of(TERMS)
ARCHIVE = Path(__file__).parents[3] / "interop/released/rosters/1/cofounders"
DAY = 86_400

ADMISSION = Admission("press", PRESS, "ticket", False, 100, 10 * DAY, True, 0, 10 * DAY)
DECISIONS = [
    ADMISSION,
    Renewal(PRESS, 20 * DAY),
    Revocation("press", PRESS, "ticket"),
    VoteOrder(1, CONTRACT, STOP, 0, 0, UNBOUND),
    RoundLimit(1, CONTRACT, 9, 0),
    SeatOffer(PRESS, is_taken=False),
]


def sign(fact, *keys):
    return [Entry.sign(fact, key, HOST.address) for key in keys]


def roster_of(*entries):
    return Roster([entry for each in entries for entry in each], rule=RULE)


def decided(*facts):
    return roster_of(*(sign(fact, HOST, SOUTH) for fact in facts))


@pytest.mark.parametrize("fact", DECISIONS, ids=lambda fact: fact.KIND)
def test_a_decision_counts_with_any_two_founders_and_with_nothing_less(fact):
    for keys in ([HOST], [SOUTH], [HOST, HOST], [HOST, STRANGER]):
        assert roster_of(sign(fact, *keys)).facts(type(fact)) == []
    for first, second in permutations([HOST, SOUTH, WEST], 2):
        assert roster_of(sign(fact, first)).union(roster_of(sign(fact, second))).facts(type(fact)) == [fact]


def test_the_host_does_not_count_twice_by_posing_as_a_cofounder():
    file = RosterFile(None, HOST.address)
    file.adopt_rule(TERMS)
    (own,) = sign(ADMISSION, HOST)
    for cofounder in (HOST, SOUTH):
        with pytest.raises(MessageRefused):
            file.verify([own.to_json(), own.to_json() | {"cofounder": cofounder.address.hex()}])
    with pytest.raises(MessageRefused):
        file.verify([Entry.sign(ADMISSION, SOUTH, STRANGER.address).to_json()])  # It is from another host's roster.
    assert not roster_of([own, replace(own, cofounder=HOST.address)]).admissions


def test_only_the_host_keeps_records_and_each_cofounder_speaks_for_itself():
    record = Completion("1", took_effect=True)
    assert roster_of(sign(record, HOST)).outcomes == {"1": True}
    assert not roster_of(sign(record, SOUTH, WEST)).entries
    statement = InvitationSignature(SOUTH.address, CONTRACT, PRESS, 0, 1, 1, "00")
    assert roster_of(sign(statement, SOUTH)).facts(InvitationSignature) == [statement]
    assert not roster_of(sign(statement, HOST, WEST)).entries


def test_a_pending_decision_hides_nothing_and_a_seat_needs_an_offer():
    roster = decided(ADMISSION, Renewal(PRESS, 20 * DAY))
    roster = roster.union(roster_of(sign(Renewal(PRESS, 30 * DAY), HOST), sign(Renewal(PRESS, 15 * DAY), WEST)))
    assert (roster.expiries[PRESS], roster.proposed(Renewal)) == (20 * DAY, [Renewal(PRESS, 30 * DAY)])
    roster = roster.union(roster_of(sign(SeatOffer(PRESS, is_taken=True), HOST)))
    assert not roster.seated
    assert roster.union(decided(SeatOffer(PRESS, is_taken=False))).seated == {PRESS}


def test_a_decision_is_described_by_its_effect_and_only_founders_sign_it():
    disguised = Revocation("nobody", b"", "ticket")
    reused_ticket = replace(ADMISSION, name="friend", key=STRANGER.address, time=-1)
    roster = decided(ADMISSION).union(roster_of(sign(disguised, HOST), sign(reused_ticket, HOST)))
    (decision,) = list_decisions(roster, TERMS)
    assert decision.description == f"revoke press (0x{PRESS.hex()})"
    assert find_decision(roster, TERMS, decision.id, WEST.address) == decision
    with pytest.raises(ConfigError, match="Only the swarm's founders"):
        find_decision(roster, TERMS, decision.id, PRESS)


def test_a_successor_keeps_the_quorum_and_all_founders_that_are_not_revoked():
    def successor(*cofounders, quorum=2):
        return SimpleNamespace(founders=(HOST.address, *(key.address for key in cofounders)), k_invite=quorum)

    RULE.require_kept_by(successor(SOUTH, WEST), ())
    RULE.require_kept_by(successor(SOUTH), {WEST.address})
    for terms in (successor(SOUTH), successor(SOUTH, WEST, quorum=1), successor(SOUTH, WEST, STRANGER)):
        with pytest.raises(InvitationRefused):
            RULE.require_kept_by(terms, ())


def test_a_peer_signs_only_what_executes_a_decision_that_counts():
    view = SimpleNamespace(
        phase=Phase.STOPPED, stop_reason=StopReason.MAX_ROUNDS, max_rounds=5, round=6, ballot=3, best_round=2
    )

    def follows(fact, *facts, terms=TERMS):
        return follows_from_orders(fact, decided(ADMISSION, *facts), terms, view, now=5 * DAY)

    endless = SimpleNamespace(**vars(TERMS) | {"max_rounds": UNLIMITED_ROUNDS})
    assert follows(Renewal(PRESS, 15 * DAY), terms=endless)
    assert not follows(Renewal(PRESS, 17 * DAY), terms=endless)
    assert not follows(Renewal(PRESS, 15 * DAY))
    reopening = VoteOrder(2, CONTRACT, CONTINUE, 9, 6, 3)
    assert follows(reopening, RoundLimit(1, CONTRACT, 9, 6))
    assert not follows(reopening)
    assert not follows(replace(reopening, arg=10), RoundLimit(1, CONTRACT, 9, 6))
    rollback = VoteOrder(1, CONTRACT, ROLLBACK, 2, 4, 3)
    assert follows(rollback, replace(rollback, ballot=2))
    assert not follows(replace(rollback, arg=3), replace(rollback, ballot=2))
    assert not follows(Revocation("press", PRESS, "ticket"))


def test_a_copy_of_a_membership_grants_no_more_than_the_contract_has():
    member = SimpleNamespace(status=Status.ACTIVE, expires=10 * DAY, max_weight=100)
    view = SimpleNamespace(owned_by={PRESS: member}.get)
    copy = replace(ADMISSION, ticket=PRESS.hex(), is_renewable=False)
    assert is_on_chain(copy, decided(), view)
    changes = {
        "key": CONTRACT,
        "expires": 11 * DAY,
        "max_weight": 101,
        "seat": True,
        "is_renewable": True,
        "ticket": "x",
    }
    for name, value in changes.items():
        assert not is_on_chain(replace(copy, **{name: value}), decided(), view)


def test_the_file_keeps_the_rule_also_over_an_older_backup(tmp_path):
    peer = RosterFile(tmp_path, HOST.address)
    peer.sign([Completion("1", took_effect=True)], HOST)
    backup = (tmp_path / ROSTER_FILE).read_bytes()
    peer.adopt_rule(TERMS)
    peer.sign([ADMISSION], HOST)
    (tmp_path / ROSTER_FILE).unlink()
    (tmp_path / ROSTER_FILE).write_bytes(backup)
    assert not peer.refresh().admissions
    command = RosterFile(tmp_path, HOST.address)
    assert not command.current.admissions
    command.endorse(list_decisions(command.current, TERMS)[0].entries, SOUTH)
    assert peer.refresh().admissions == {PRESS: ADMISSION}


def test_the_archived_roster_with_cofounders_opens_and_its_signatures_hold():
    file = RosterFile(ARCHIVE, HOST.address)
    roster = file.verify(json.loads((ARCHIVE / ROSTER_FILE).read_text())[HOST.address.hex()]["entries"])
    assert (roster.rule, roster.admissions, roster.revoked) == (RULE, {PRESS: ADMISSION}, frozenset())
    assert roster.proposed(Revocation) == [DECISIONS[2]]
    assert len(roster.counted) == 2
