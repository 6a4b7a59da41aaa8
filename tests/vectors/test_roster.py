"""swarmp2p signs, verifies and merges the entries of roster.json."""

from typing import Any

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.terms.roster import Roster
from swarmp2p.control.terms.roster_facts import _FACT_TYPES, Entry
from swarmp2p.core.errors import MessageRefused
from tests.vectors import each_case, read_vectors

VECTORS = read_vectors("roster")
FOUNDER = Key(bytes.fromhex(VECTORS["founder_secret"]))
ENTRIES = {case["id"]: case["entry"] for case in VECTORS["entries"]}


@each_case(VECTORS["entries"])
def test_entry_is_verified_and_signed(case: dict[str, Any]) -> None:
    entry = Entry.parse(case["entry"], FOUNDER.address)
    assert entry.id == case["id"]
    assert entry.to_json() == case["entry"]
    if case["name"] != "unknown kind":
        assert Entry.sign(entry.fact, FOUNDER) == entry


@each_case(VECTORS["cofounder_entries"])
def test_cofounders_entry_is_verified_and_signed(case: dict[str, Any]) -> None:
    entry = Entry.parse(case["entry"], FOUNDER.address)
    assert (entry.id, entry.to_json()) == (case["id"], case["entry"])
    assert Entry.sign(entry.fact, Key(bytes.fromhex(VECTORS["cofounder_secret"])), FOUNDER.address) == entry


def test_every_kind_has_an_entry() -> None:
    cases = *VECTORS["entries"], *VECTORS["cofounder_entries"]
    assert {case["entry"]["fact"]["kind"] for case in cases} >= set(_FACT_TYPES)


@each_case(VECTORS["unions"])
def test_union(case: dict[str, Any]) -> None:
    roster = Roster()
    for entry_id in case["received"]:
        roster = roster.union(Roster([Entry.parse(ENTRIES[entry_id])]))
    assert list(roster.entries) == case["ids"]
    assert roster.digest == case["digest"]
    assert sorted(key.hex() for key in roster.revoked) == case["revoked"]


@pytest.mark.parametrize("name", VECTORS["refused"])
def test_invalid_entry_is_refused(name: str) -> None:
    with pytest.raises(MessageRefused, match="roster"):
        Entry.parse(VECTORS["refused"][name], FOUNDER.address)
