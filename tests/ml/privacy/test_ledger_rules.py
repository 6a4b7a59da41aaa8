"""What the privacy ledger records and counts, and which budgets are valid."""

import math
from dataclasses import replace

import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy import ledger as ledger_module
from swarmp2p.ml.privacy.budget import PrivacyBudget, require_budget_or_none, resolve_privacy_budget
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry

ENTRY = LedgerEntry(noise=1.0, rate=0.5, steps=10, swarm="0xAB", member="0xCD")
LINE = b'{"noise": 1.0, "rate": 0.5, "steps": 10, "swarm": "0xAB", "member": "0xCD", "round": 0, "updates": 1}\n'


def ledger_with(folder, *entries, name="ward"):
    ledger = Ledger(name, folder)
    with ledger.open():
        assert ledger.is_open
        for entry in entries:
            ledger.write(entry)
    return ledger


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [("noise", 0.01, 0), ("rate", 0.01, 0), ("rate", 1, 1.01), ("steps", 0, -1), ("steps", 10**9, math.inf)],
)
def test_an_entry_needs_possible_values(name, valid, invalid):
    replace(ENTRY, **{name: valid})
    for value in (invalid, math.nan):
        with pytest.raises(ValueError, match="invalid"):
            replace(ENTRY, **{name: value})


def test_the_default_directory_is_private(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    path = Ledger("ward").path
    assert path == tmp_path / "swarmp2p/ledgers/ward.jsonl"
    assert path.parent.stat().st_mode & 0o777 == 0o700


def test_the_name_of_a_new_ledger_is_flushed(tmp_path, monkeypatch):
    flushed = []
    monkeypatch.setattr(ledger_module, "fsync_directory", flushed.append)
    ledger_with(tmp_path)
    assert flushed == [tmp_path]


@pytest.mark.parametrize(("tail", "count"), [(b"", 2), (b"{", 2), (LINE[:-2], 2), (LINE[:-1], 3)])
def test_another_process_adds_entries_and_only_an_incomplete_one_is_dropped(tmp_path, tail, count):
    ledger = ledger_with(tmp_path, ENTRY)
    ledger.path.write_bytes(ledger.path.read_bytes() + LINE + tail)
    for _ in range(2):
        with ledger.open():
            assert ledger.entries == [ENTRY] * count
            assert ledger.path.read_bytes() == LINE * count


@pytest.mark.parametrize(
    ("content", "problem"), [(LINE[:-1], "truncated"), (LINE + b"{}\n", "corrupted"), (LINE + b"}", "corrupted")]
)
def test_a_ledger_that_may_have_lost_spending_is_refused(tmp_path, content, problem):
    ledger = ledger_with(tmp_path, ENTRY)
    ledger.path.write_bytes(content)
    with pytest.raises(ConfigError, match=problem), ledger.open():
        pass


def test_spending_is_carried_over_once_and_without_its_updates(tmp_path):
    earlier = ledger_with(tmp_path, ENTRY, ENTRY, replace(ENTRY, steps=0), name="earlier")
    ledger = ledger_with(tmp_path, ENTRY)
    for other in (Ledger("absent", tmp_path), earlier, earlier):
        ledger.carry_over(other)
    assert ledger.entries == [ENTRY, replace(ENTRY, updates=0)]


def test_a_members_updates_are_counted_in_all_ledgers(tmp_path):
    ledger = ledger_with(
        tmp_path, replace(ENTRY, updates=3), replace(ENTRY, swarm="0xEE"), replace(ENTRY, member="0xEE")
    )
    (tmp_path / "other.jsonl").write_bytes(b"damaged\n" + LINE)
    assert ledger.count_updates("0xab", "0xcd") == 4


def test_only_other_ledgers_with_common_examples_are_named(tmp_path):
    for name, hashes, overlapping in [("first", "ab", []), ("second", "cd", []), ("third", "be", ["first"])]:
        assert Ledger(name, tmp_path).record_example_hashes(frozenset(hashes)) == overlapping


@pytest.mark.parametrize(
    ("name", "valid", "invalid"),
    [
        ("data", "ward-3.a b", "../ward"),
        ("data", None, 3),
        ("epsilon", 0.01, 0),
        ("epsilon", 1000, math.inf),
        ("epsilon", 8, "8"),
        ("delta", 0.99, 1),
        ("noise_multiplier", 0.01, math.nan),
        ("steps", 1, 0),
        ("max_grad_norm", 0.01, 0),
    ],
)
def test_a_budget_needs_possible_values(name, valid, invalid):
    budget = replace(PrivacyBudget("ward"), **{name: valid})
    with pytest.raises(ConfigError, match=name):
        replace(budget, **{name: invalid})


def test_the_default_delta_is_a_tenth_of_one_examples_share():
    assert PrivacyBudget("ward").delta_of(100) == 0.001
    assert PrivacyBudget("ward", delta=1e-6).delta_of(100) == 1e-6


def test_a_number_is_no_budget():
    require_budget_or_none(None)
    require_budget_or_none(PrivacyBudget("ward"))
    with pytest.raises(ConfigError, match="privacy"):
        require_budget_or_none(8)


@pytest.mark.parametrize(("own", "agreed", "epsilon"), [(2, None, 2), (None, 8, 8), (2, 8, 2), (8, 8, 8)])
def test_a_member_may_be_stricter_than_its_swarm(own, agreed, epsilon):
    assert resolve_privacy_budget(PrivacyBudget("ward", own), agreed) == PrivacyBudget("ward", epsilon)


@pytest.mark.parametrize("budget", [None, PrivacyBudget("ward", 8.01)])
def test_a_member_may_not_be_less_strict_than_its_swarm(budget):
    with pytest.raises(ConfigError, match="epsilon"):
        resolve_privacy_budget(budget, 8)


def test_a_budget_needs_an_epsilon_from_somebody():
    with pytest.raises(ConfigError, match="would not be private"):
        resolve_privacy_budget(PrivacyBudget("ward"), None)
    assert resolve_privacy_budget(None, None) is None
