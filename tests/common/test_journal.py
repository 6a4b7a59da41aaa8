"""The journal survives a restart and refuses contradictions."""

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.common.files import sqlite_disk_full_to_quota_error
from swarmp2p.common.journal import CrashRecoveryJournal
from swarmp2p.core.errors import Contradiction, QuotaExceeded
from swarmp2p.core.local_state import ModelValidationReport, PublishedModelUpdate
from swarmp2p.core.messages import Attestation, Claim, Objection, RoundMessage
from swarmp2p.core.types import UpdateObjectionReason, ValidationReportFlag
from tests.peer.damage import empty, flip_block, truncate, zero_all, zero_block

INPUTS = b"\x07" * 32
A, B, C = b"\x0a" * 32, b"\x0b" * 32, b"\x0c" * 32


def bodies() -> list[RoundMessage]:
    return [
        Claim(3, INPUTS, 0, 1, A),
        Attestation(3, INPUTS, 0, A, (B, C), 1),
        Objection(3, INPUTS, 2, UpdateObjectionReason.INVALID, 17),
        Attestation(3, INPUTS, 1 << 255, bytes(32), (), (1 << 256) - 1),
    ]


def test_messages_persist_across_a_restart(tmp_path: Path) -> None:
    journal = CrashRecoveryJournal(tmp_path / "j")
    said = [(body, bytes([n]) * 65) for n, body in enumerate(bodies())]
    for body, signature in said:
        journal.record_signature(body, signature)
    journal.close()
    journal = CrashRecoveryJournal(tmp_path / "j")
    assert journal.messages(3, INPUTS) == said
    assert journal.messages(4, INPUTS) == []
    journal.forget_before(4)
    assert journal.messages(3, INPUTS) == []
    journal.close()


def test_signatures_are_synced_to_disk_but_transactions_are_not(tmp_path: Path) -> None:
    journal = CrashRecoveryJournal(tmp_path / "j")

    def flushes() -> bool:
        return int(journal._db.execute("PRAGMA synchronous").fetchone()[0]) == 2

    for body in bodies():
        journal.save("submit", 1, b"raw")
        assert not flushes()
        journal.record_signature(body, bytes(65))
        assert flushes()
    journal.close()


def test_contradictions_are_rejected_but_a_wider_attestation_mask_is_allowed(tmp_path: Path) -> None:
    journal = CrashRecoveryJournal(tmp_path / "j")
    for body in bodies():
        journal.record_signature(body, bytes(65))
    journal.record_signature(Attestation(3, INPUTS, 0, A, (B, C), 3), bytes(65))
    for wrong in (
        Claim(3, INPUTS, 0, 1, B),
        Attestation(3, INPUTS, 0, B, (B, C), 1),
        Attestation(3, INPUTS, 0, A, (C, B), 1),
        Attestation(3, INPUTS, 0, bytes(32), (), 0),
    ):
        with pytest.raises(Contradiction):
            journal.check_consistent(wrong)
        with pytest.raises(Contradiction):
            journal.record_signature(wrong, bytes(65))
    journal.record_signature(Claim(3, INPUTS, 1, 1, B), bytes(65))
    journal.record_signature(Claim(4, INPUTS, 0, 1, B), bytes(65))
    masks = [body.mask for body, _ in journal.messages(3, INPUTS) if isinstance(body, Attestation)]
    assert 3 in masks
    journal.close()


def test_update_report_and_pending_transactions_persist_across_a_restart(tmp_path: Path) -> None:
    journal = CrashRecoveryJournal(tmp_path / "j")
    assert (journal.update(), journal.report(), journal.pending()) == (None, None, [])
    journal.set_update(PublishedModelUpdate(A, B, 5))
    journal.set_report(ModelValidationReport(A, -3, ValidationReportFlag.HAS_REPORT | ValidationReportFlag.IMPROVED))
    journal.save("submit 3", 7, b"raw")
    journal.save("submit 3", 7, b"raw with a higher fee")
    journal.save("finalize 3", 6, b"other")
    journal.close()
    journal = CrashRecoveryJournal(tmp_path / "j")
    assert journal.update() == PublishedModelUpdate(A, B, 5)
    journal.set_update(PublishedModelUpdate(A, B, 5, round=4))
    assert journal.update() == PublishedModelUpdate(A, B, 5, round=4)
    assert journal.report() == ModelValidationReport(
        A, -3, ValidationReportFlag.HAS_REPORT | ValidationReportFlag.IMPROVED
    )
    assert [(t.intent, t.nonce, t.raw) for t in journal.pending()] == [
        ("finalize 3", 6, b"other"),
        ("submit 3", 7, b"raw"),  # either may get into a block
        ("submit 3", 7, b"raw with a higher fee"),
    ]
    journal.save("submit 3", 8, b"another nonce: the others were refused")
    assert [t.nonce for t in journal.pending()] == [6, 8]
    journal.done("submit 3")
    assert [t.intent for t in journal.pending()] == ["finalize 3"]
    journal.close()


@pytest.mark.parametrize("damage", [truncate, empty, zero_all, zero_block, flip_block])
def test_a_damaged_journal_is_replaced_by_one_that_sits_out_one_round(tmp_path: Path, damage: Any) -> None:
    def restart(last_sealed_round: int) -> list[bool]:
        with closing(CrashRecoveryJournal(tmp_path / "j")) as journal:
            journal.open_swarm(b"salt")
            journal.sit_out_if_lost(last_sealed_round)
            return [journal.may_sign(round_) for round_ in (7, 8)]

    assert restart(7) == restart(7) == [True, True]
    damage(tmp_path / "j")
    damaged = (tmp_path / "j").read_bytes()
    CrashRecoveryJournal(tmp_path / "j").close()  # A command may open the home before a peer does.
    assert (tmp_path / "j.damaged").read_bytes() == damaged
    assert restart(7) == restart(8) == [False, True]


def test_full_disk_raises_quota_exceeded_without_a_partial_write(tmp_path: Path) -> None:
    journal = CrashRecoveryJournal(tmp_path / "j")
    journal.set_update(PublishedModelUpdate(A, B, 7))
    pages = journal._db.execute("PRAGMA page_count").fetchone()[0]
    journal._db.execute(f"PRAGMA max_page_count = {pages}")
    with pytest.raises(QuotaExceeded, match=r"The disk that holds .* is full") as caught:
        journal.save("submit", 1, bytes(100_000))
    assert str(tmp_path) in str(caught.value)
    assert "Free up disk space" in caught.value.hint
    assert journal.pending() == []
    journal._db.execute("PRAGMA max_page_count = 1000000")
    journal.save("submit", 1, bytes(100_000))
    journal.close()
    journal = CrashRecoveryJournal(tmp_path / "j")
    assert [each.nonce for each in journal.pending()] == [1]
    assert journal.update() == PublishedModelUpdate(A, B, 7)
    journal.close()


def test_records_are_kept_separately_per_swarm(tmp_path: Path) -> None:
    """Records of earlier releases name no swarm, so they belong to the first swarm that is opened."""
    path = tmp_path / "journal.sqlite"
    journal = CrashRecoveryJournal(path)
    journal.set_update(PublishedModelUpdate(A, B, 5))
    for _ in range(2):
        journal.open_swarm(b"\1" * 32)
        assert journal.update() == PublishedModelUpdate(A, B, 5)
        journal.open_swarm(b"\2" * 32)
        assert (journal.update(), journal.report()) == (None, None)
        journal.close()
        journal = CrashRecoveryJournal(path)
    journal.close()


def test_retained_files_of_other_swarms_are_tracked(tmp_path: Path) -> None:
    path = tmp_path / "journal.sqlite"
    journal = CrashRecoveryJournal(path)
    journal.set_retained_files([A], manifest_digest=b"\7" * 32)
    journal.open_swarm(b"\1" * 32)
    journal.set_retained_files([A, B])
    journal.set_retained_files([B, C, C])
    assert journal.files_retained_for_other_swarms() == {A}
    journal.close()
    journal = CrashRecoveryJournal(path)
    journal.open_swarm(b"\2" * 32)
    journal.set_retained_files([A])
    assert journal.files_retained_for_other_swarms() == {A, B, C}
    journal.set_retained_files([], manifest_digest=b"\7" * 32)
    assert journal.files_retained_for_other_swarms() == {B, C}
    assert journal.update() is None
    journal.close()


def test_a_swarm_is_found_by_its_contract_until_it_is_forgotten(tmp_path: Path) -> None:
    journal = CrashRecoveryJournal(tmp_path / "journal.sqlite")
    for number, file in ((b"\1", A), (b"\2", B)):
        journal.open_swarm(number * 32)
        journal.record_contract(number * 32, number * 20)
        journal.set_retained_files([file])
    (salt,) = journal.find_swarms([b"\1" * 20, b"\3" * 20])
    journal.forget_swarm(salt)
    assert journal.retained_files() == {B}
    assert journal.find_swarms([b"\1" * 20, b"\2" * 20]) == {b"\2" * 32}
    journal.close()


def test_sqlite_full_is_converted_to_a_quota_error() -> None:
    full = sqlite3.OperationalError("database or disk is full")
    assert sqlite_disk_full_to_quota_error("journal.sqlite", full) is None
    full.sqlite_errorcode = sqlite3.SQLITE_FULL
    assert str(sqlite_disk_full_to_quota_error("journal.sqlite", full)).startswith(
        "The disk that holds journal.sqlite is full: database or disk"
    )


def test_database_and_write_ahead_log_stay_small(tmp_path: Path) -> None:
    journal = CrashRecoveryJournal(tmp_path / "j")
    for number in range(2000):
        journal.save("submit", number, bytes(300))
    assert sum(path.stat().st_size for path in tmp_path.iterdir()) < 1.5e6
    journal.close()
