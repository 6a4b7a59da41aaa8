"""The roster's facts, their union, and the standing that follows from them."""

import json
import random
from dataclasses import replace
from functools import reduce
from itertools import pairwise
from pathlib import Path

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.roster import Roster, Standing
from swarmp2p.control.terms.roster_facts import (
    STOP,
    Admission,
    AutomaticRenewal,
    Completion,
    Entry,
    Origin,
    Renewal,
    Revocation,
    VoteOrder,
    Withdrawal,
)
from swarmp2p.control.terms.signed_json import canonical_json, sign_json
from swarmp2p.core.errors import ConfigError, MessageRefused
from swarmp2p.core.types import Status
from swarmp2p.peer.files import roster_file
from swarmp2p.peer.files.roster_file import ROSTER_FILE, RosterFile
from tests.core.builders import member

FOUNDER = Key.from_seed("founder")
PRESS, LATHE, THIEF, CONTRACT = (bytes([number]) * 20 for number in range(1, 5))
ARCHIVE = Path(__file__).parents[3] / "interop/released/rosters/1"


def admission(name, key, time=10):
    return Admission(name, key, f"ticket of {name}", False, 100, 90, True, time, time + 90)


FACTS = [
    admission("press", PRESS),
    admission("lathe", LATHE),
    admission("press", THIEF, time=20),
    Renewal(PRESS, 200),
    Renewal(PRESS, 300),
    Revocation("lathe", b"", "ticket of lathe"),
    Withdrawal("ticket of press"),
    AutomaticRenewal(CONTRACT),
    VoteOrder(1, CONTRACT, STOP, 0, 0, 0),
    Completion("1", took_effect=True),
    VoteOrder(2, CONTRACT, STOP, 0, 0, 1),
    VoteOrder(2, CONTRACT, STOP, 0, 0, 2),
]


def roster_of(facts):
    return Roster(Entry.sign(fact, FOUNDER) for fact in facts)


def assert_says_everything(roster):
    assert roster.revoked == {LATHE, THIEF}
    assert roster.expiries[PRESS] == 300
    assert roster.open_order(CONTRACT) == FACTS[-1]
    assert (roster.withdrawn_tickets, roster.renewing_contracts) == ({"ticket of press"}, {CONTRACT})


@pytest.mark.parametrize("seed", range(10))
def test_copies_merge_to_one_roster_in_any_order_and_no_revocation_is_lost_on_the_way(seed):
    rng = random.Random(seed)
    copies = [roster_of([fact, *rng.sample(FACTS, 2)]) for fact in rng.sample(FACTS, len(FACTS))]
    steps = [reduce(Roster.union, copies[: count + 1]) for count in range(len(copies))]
    assert all(earlier.revoked <= later.revoked for earlier, later in pairwise(steps))
    assert steps[-1].digest == roster_of(FACTS).digest
    assert len(steps[-1].entries) == len(FACTS) - 2
    assert_says_everything(steps[-1])


def test_the_standing_of_a_key():
    def standing(key, now, **entry):
        on_chain = replace(member(0), **{"address": key, "owner": key, "expires": 100, "term": 1} | entry)
        return roster_of(FACTS).standing(key, on_chain if entry else None, now)

    assert standing(PRESS, 100, status=Status.ACTIVE) is Standing.MEMBER
    assert standing(PRESS, 101, status=Status.ACTIVE) is standing(PRESS, 300) is Standing.ADMITTED
    assert standing(PRESS, 301, status=Status.IDLE) is standing(PRESS, 301) is Standing.EXPIRED
    assert standing(PRESS, 50, status=Status.NONE) is standing(CONTRACT, 50) is Standing.STRANGER
    assert standing(PRESS, 50, status=Status.BARRED, term=0) is Standing.STRANGER
    assert standing(LATHE, 50, status=Status.ACTIVE) is standing(CONTRACT, 50, owner=LATHE) is Standing.REVOKED


def test_only_the_founders_unchanged_entries_are_accepted():
    valid = Entry.sign(FACTS[0], FOUNDER).to_json()
    assert Entry.parse(valid, FOUNDER.address).fact == FACTS[0]
    for forged in (
        Entry.sign(FACTS[0], Key.from_seed("press")).to_json(),
        valid | {"fact": valid["fact"] | {"expires": 10**9}},
        valid | {"signature": valid["signature"] + "00"},
        valid | {"signature": None},
        {"fact": [], "signature": valid["signature"]},
        {"fact": {"kind": float("nan")}, "signature": valid["signature"]},
        [],
        None,
    ):
        with pytest.raises(MessageRefused):
            Entry.parse(forged, FOUNDER.address)


def test_a_later_releases_fact_is_kept():
    fact = {"kind": "new", "value": [1]}
    entry = {"fact": fact, "signature": sign_json(canonical_json(fact), FOUNDER, b"swarmp2p roster 1\0")}
    assert [item.to_json() for item in Roster([Entry.parse(entry, FOUNDER.address)]).entries.values()] == [entry]


def test_a_running_peer_and_a_command_lose_none_of_each_others_facts(tmp_path):
    peer, command = RosterFile(tmp_path, FOUNDER.address), RosterFile(tmp_path, FOUNDER.address)
    peer.sign(FACTS[:6], FOUNDER)
    backup = (tmp_path / ROSTER_FILE).read_bytes()
    command.sign(FACTS[6:], FOUNDER)
    assert_says_everything(peer.refresh())
    (tmp_path / ROSTER_FILE).unlink()
    (tmp_path / ROSTER_FILE).write_bytes(backup)
    peer.refresh()
    assert_says_everything(RosterFile(tmp_path, FOUNDER.address).current)
    assert not RosterFile(tmp_path, PRESS).current.entries


def test_a_revocation_holds_on_a_full_disk_and_is_stored_later(tmp_path, monkeypatch):
    def fail(*_):
        raise OSError("No space left on device")

    file = RosterFile(tmp_path, FOUNDER.address)
    with monkeypatch.context() as patch:
        patch.setattr(roster_file, "update_command_state", fail)
        with pytest.raises(OSError, match="space"):
            file.add(roster_of(FACTS))
    assert LATHE in file.current.revoked
    file.refresh()
    assert_says_everything(RosterFile(tmp_path, FOUNDER.address).current)


def test_a_damaged_file_is_not_taken_for_an_empty_one(tmp_path):
    (tmp_path / ROSTER_FILE).write_text((ARCHIVE / ROSTER_FILE).read_text().replace('"expires"', '"x"'))
    with pytest.raises(ConfigError, match=ROSTER_FILE):
        RosterFile(tmp_path, FOUNDER.address)


def test_the_archived_roster_opens_and_its_signatures_hold():
    roster = RosterFile(ARCHIVE, FOUNDER.address).current
    assert_says_everything(Roster(Entry.parse(entry.to_json(), FOUNDER.address) for entry in roster.entries.values()))
    assert roster.reported == {CONTRACT}


def test_an_experiments_first_part_decides_whether_its_founder_helps():
    archived = Entry.parse(json.loads((ARCHIVE / "helping_founder.json").read_text()), FOUNDER.address)
    other = bytes(20)

    def helps(contract, *facts):
        return roster_of([archived.fact, *facts]).has_helping_founder(contract)

    assert helps(CONTRACT)
    assert not helps(other)
    assert helps(other, Origin(other, CONTRACT, 3))
    assert not helps(CONTRACT, Origin(CONTRACT, other, 3))
    assert helps(CONTRACT, Origin(CONTRACT, other, 3, start_from="default"))


def test_the_archived_facts_of_a_handover_open():
    entries = json.loads((ARCHIVE / "handover.json").read_text())
    roster = Roster(Entry.parse(entry, FOUNDER.address) for entry in entries)
    successor = bytes([5]) * 20
    earlier = roster.earlier_training(successor)
    assert (earlier.merges, earlier.initial.number, earlier.best.number, earlier.needs_vote) == (6, 6, 2, True)
    assert earlier.initial.tally.members[PRESS.hex()].merges == 6
    assert roster.pauses == {CONTRACT: 1_800_000_600}
    assert json.loads(roster.stated_settings(successor).by_user) == {"members.colluders": 2}


def test_a_handover_of_release_0_5_0_has_only_its_number_of_merges():
    second, third = bytes([5]) * 20, bytes([6]) * 20
    roster = roster_of([Origin(second, CONTRACT, 3, start_from="default:latest"), Origin(third, second, 4)])
    earlier = roster.earlier_training(third)
    assert (earlier.merges, earlier.initial.tally.uncounted_merges, earlier.best) == (7, 7, None)
