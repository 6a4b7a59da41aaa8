"""The privacy ledger may overcount training steps, but never undercounts them."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from swarmp2p.common.files import pwrite_all
from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.privacy import ledger as ledger_module
from swarmp2p.ml.privacy.accountant import PrivacyAccountant
from swarmp2p.ml.privacy.budget import PrivacyBudget
from swarmp2p.ml.privacy.epsilon import compute_epsilon, max_affordable_steps
from swarmp2p.ml.privacy.ledger import Ledger, LedgerEntry

pytestmark = pytest.mark.usefixtures("coarse_accounting")

NOISE, RATE, EXAMPLES, INTERVAL = 1.0, 0.1, 100, 7
DELTA = 1 / (10 * EXAMPLES)


class Killed(BaseException):
    """Simulates the death of the process."""


def account(folder: Path, budget: float = 3.0, data: str = "ward-3") -> PrivacyAccountant:
    terms = PrivacyBudget(data, budget, noise_multiplier=NOISE, folder=folder)
    mine = PrivacyAccountant(terms, examples=EXAMPLES, rate=RATE, steps=1)
    mine.bind_to_swarm("swarm", "alice", 0)
    return mine


@contextmanager
def killed_after(written: int | None) -> Iterator[None]:
    """Raise `Killed` after `written` bytes of a write, or at fsync if it is None."""

    def write(handle: int, data: bytes, offset: int) -> None:
        pwrite_all(handle, data[:written], offset)
        if written is not None:
            raise Killed

    def flush(_: int) -> None:
        raise Killed

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(ledger_module, "pwrite_all", write)
        patch.setattr(ledger_module.os, "fsync", flush)
        yield


def train_an_interval(folder: Path) -> None:
    ledger = Ledger("ward-3", folder)
    with ledger.open():
        ledger.write(LedgerEntry(NOISE, RATE, INTERVAL))


def test_ledger_never_undercounts_after_a_crash_at_any_byte(tmp_path: Path) -> None:
    path, trained = tmp_path / "ward-3.jsonl", 1
    train_an_interval(tmp_path)
    line = len(path.read_bytes())
    for written in (*range(line + 1), None):
        with killed_after(written), pytest.raises(Killed):
            train_an_interval(tmp_path)
        train_an_interval(tmp_path)
        trained += 1
    lines = [json.loads(text) for text in path.read_text().splitlines()]
    assert len(lines) == trained + 3, "of three writes that were whole, nobody was told"
    steps = frozenset({((NOISE, RATE), INTERVAL * trained)})
    assert account(tmp_path).report()["epsilon"] > compute_epsilon(steps, DELTA)


@pytest.mark.integration
def test_no_step_is_granted_beyond_the_budget(tmp_path: Path) -> None:
    most = max_affordable_steps(frozenset(), NOISE, RATE, 1000, 3.0, DELTA)
    assert INTERVAL < most < 1000
    mine, trained = account(tmp_path), 0
    while granted := mine.spend(INTERVAL):
        trained += granted
    assert trained == most
    assert mine.is_spent
    assert 2.9 < mine.report()["epsilon"] <= 3.0
    assert account(tmp_path).spend(1) == 0, "in another swarm either"
    assert account(tmp_path, data="ward-4").spend(INTERVAL) == INTERVAL


def spend_all(folder: Path) -> int:
    mine, trained = account(folder), 0
    while granted := mine.spend(INTERVAL):
        trained += granted
    return trained


@pytest.mark.integration
def test_concurrent_accountants_share_one_budget(tmp_path: Path) -> None:
    """Two threads lock each other out as two processes do: each opens the file for itself."""
    with ThreadPoolExecutor(2) as threads:
        trained = sum(threads.map(spend_all, [tmp_path, tmp_path]))
    assert trained == max_affordable_steps(frozenset(), NOISE, RATE, 1000, 3.0, DELTA)


def test_outdated_ledger_copy_is_rejected(tmp_path: Path) -> None:
    path, mine = tmp_path / "ward-3.jsonl", account(tmp_path)
    mine.spend(INTERVAL)
    mine.record_update(1)
    old = path.read_bytes()
    mine.record_update(2)  # an update without new steps, as from a member that has finished
    mine.bind_to_swarm("swarm", "alice", 2)
    path.write_bytes(old)
    with pytest.raises(ConfigError, match="has been truncated since it was last read"):
        mine.spend(INTERVAL)
    with pytest.raises(
        ConfigError,
        match=r"submitted 2 updates to the swarm, but .* cost of only 1\. The cause is outdated ledger files",
    ):
        account(tmp_path).bind_to_swarm("swarm", "alice", 2)
    other = account(tmp_path, data="ward-4")  # it trained on two data sets
    other.spend(INTERVAL)
    other.bind_to_swarm("swarm", "alice", 2)
    by_hand = {"noise": 1.0, "rate": 0.1, "steps": 70, "swarm": "swarm", "member": "alice", "updates": 10}
    path.write_bytes(old + json.dumps(by_hand).encode() + b"\n")
    account(tmp_path).bind_to_swarm("swarm", "alice", 12)


def test_manually_added_line_counts_without_a_trailing_newline(tmp_path: Path) -> None:
    """`printf` and some editors omit the newline."""
    path, by_hand = tmp_path / "ward-3.jsonl", {"noise": 1.0, "rate": 0.1, "steps": 69.5, "updates": 10}
    account(tmp_path).spend(1)
    path.write_bytes(path.read_bytes() + json.dumps(by_hand).encode())
    assert account(tmp_path).report()["epsilon"] == compute_epsilon(frozenset({((NOISE, RATE), 71)}), DELTA)
    path.write_bytes(path.read_bytes() + b'{"noise": 1.0, "rate": 0.1, "steps": 70,}')
    with pytest.raises(ConfigError, match=r"ward-3\.jsonl is corrupted"):
        account(tmp_path)


def test_corrupt_ledger_or_unusable_directory_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for damaged in (
        "{}",
        "[1]",
        "noise",
        '{"noise": 0, "rate": 0.1, "steps": 1}',
        '{"noise": "1", "rate": 1, "steps": 1}',
        '{"noise": 1, "rate": 1, "steps": Infinity}',
    ):
        (tmp_path / "ward-3.jsonl").write_text(damaged + "\n")
        with pytest.raises(ConfigError, match=r"ward-3\.jsonl is corrupted"):
            account(tmp_path)
    with pytest.raises(
        ConfigError, match=r"Cannot use .*ward-3\.jsonl for the privacy ledger.*Pass a writable, persistent directory"
    ):
        Ledger("ward-3", tmp_path / "ward-3.jsonl")
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path / "data"))
    assert Ledger("ward-3").path == tmp_path / "data/swarmp2p/ledgers/ward-3.jsonl"


def test_datasets_that_share_examples_log_a_warning(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    for data, hashes in (("ward-3", "abc"), ("ward-4", "def"), ("ward-3", "abc")):
        PrivacyAccountant(
            PrivacyBudget(data, 3, noise_multiplier=NOISE, folder=tmp_path),
            examples=9,
            rate=RATE,
            steps=1,
            hashes=frozenset(hashes),
        )
    assert caplog.records == []
    terms = PrivacyBudget("ward-3-2027", 3, noise_multiplier=NOISE, folder=tmp_path)
    PrivacyAccountant(terms, examples=9, rate=RATE, steps=1, hashes=frozenset("cx"))
    (record,) = caplog.records
    assert "The datasets ward-3 and ward-3-2027 share examples" in record.getMessage()
