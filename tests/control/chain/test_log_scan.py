"""A scan resumes from its checkpoint, and no checkpoint changes its result."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from swarmp2p.common.identity import Key
from swarmp2p.control.chain import log_scan
from swarmp2p.control.chain.contract import SwarmContract
from swarmp2p.control.chain.log_queries import ENROLLMENT_LOGS
from swarmp2p.control.chain.log_scan import RESCANNED_BLOCKS
from swarmp2p.control.chain.rpc import RpcClient
from swarmp2p.core.errors import ChainUnreachable
from tests.control.chain.log_node import CONTRACT, LogNode, make_log

ME, OTHER = b"\x01" * 20, b"\x02" * 20
ROUNDS = 200
RELEASED = Path(__file__).parents[3] / "interop/released/scans"


def update(round_: int, member: bytes = ME, digest: int | None = None) -> dict[str, Any]:
    return make_log(round_, "Updated", round_, member, 0, (digest or round_).to_bytes(32, "big"), 1, 0, 0)


HISTORY = [
    make_log(0, "Enrolled", ME, 0, 0, 1, 2**39),
    *(update(round_, member) for round_ in range(1, ROUNDS + 1) for member in (ME, OTHER)),
]


@pytest.fixture
def node() -> LogNode:
    return LogNode([*HISTORY], ROUNDS)


def open_contract(node: Any, folder: Path | None) -> SwarmContract:
    contract = SwarmContract(RpcClient(node.urls), CONTRACT, Key.generate().secret)
    contract.scanner = log_scan.LogScanner(node, CONTRACT)
    contract.scanner.folder = folder
    node.scanned_blocks = 0
    return contract


async def count(node: LogNode, folder: Path | None, member: bytes = ME, *, masked: bool = False) -> int:
    return await open_contract(node, folder).count_updates(member, masked=masked)


async def test_a_later_scan_reads_only_recent_blocks(node: LogNode, tmp_path: Path) -> None:
    node.height = 150
    assert await count(node, tmp_path) == 150
    node.height = ROUNDS
    node.urls = ("http://127.0.0.1:9000",)
    assert await count(node, tmp_path) == ROUNDS
    assert node.scanned_blocks == 50 + RESCANNED_BLOCKS
    assert await count(node, tmp_path) == ROUNDS
    assert node.scanned_blocks == RESCANNED_BLOCKS


async def test_a_first_scan_reads_few_logs_at_a_time(node: LogNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(log_scan, "FIRST_WINDOW_BLOCKS", 2)
    monkeypatch.setattr("swarmp2p.control.chain.history.LOGS_PER_WINDOW", 20)
    assert await count(node, None) == ROUNDS
    assert node.largest_answer <= 20


async def test_an_interrupted_scan_continues(node: LogNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> None:
        raise ChainUnreachable("The node is down.")

    monkeypatch.setattr(log_scan, "FIRST_WINDOW_BLOCKS", 50)
    node.before_logs = [lambda: None, fail]
    with pytest.raises(ChainUnreachable):
        await count(node, tmp_path)
    assert await count(node, tmp_path) == ROUNDS
    assert node.scanned_blocks == ROUNDS + 1 - 50


async def test_a_reorganization_during_a_scan_is_noticed(
    node: LogNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reorganize() -> None:
        node.fork_at = 10
        node.logs.remove(update(10))

    monkeypatch.setattr(log_scan, "FIRST_WINDOW_BLOCKS", 50)
    node.before_logs = [lambda: None, reorganize]
    assert await count(node, tmp_path) == ROUNDS - 1
    assert await count(node, tmp_path) == ROUNDS - 1


async def test_a_scan_ends_even_if_block_hashes_keep_changing(
    node: LogNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    hashes = iter(range(20))

    async def read_other_hash(*_: object) -> str:
        return str(next(hashes))

    monkeypatch.setattr(log_scan, "read_block_hash", read_other_hash)
    assert await count(node, tmp_path) == ROUNDS


@pytest.mark.parametrize("masked", [False, True])
async def test_the_count_does_not_depend_on_where_the_checkpoint_falls(tmp_path: Path, masked: bool) -> None:
    """Round 3 resubmits the update of round 2. With masks, rounds 2 and 5 have updates, and the others keys."""
    joined = [make_log(round_, "Joined", round_, 3) for round_ in (1, 4)]
    node = LogNode([update(1), update(2), update(3, digest=2), update(4), update(5), *joined], 0)
    for node.height in range(RESCANNED_BLOCKS, RESCANNED_BLOCKS + 7):
        assert await count(node, tmp_path, masked=masked) == (2 if masked else 4)


@pytest.mark.parametrize(
    "damage",
    [
        lambda text: "",
        lambda text: "\0" * len(text),
        lambda text: text[:-20],
        lambda text: "[]",
        lambda text: '{"version": 1}',
        lambda text: text.replace('"version": 1', '"version": 2'),
        lambda text: text.replace('"count": 136', '"count": 36'),
    ],
)
async def test_a_damaged_checkpoint_is_replaced(node: LogNode, tmp_path: Path, damage: Callable[[str], str]) -> None:
    await count(node, tmp_path)
    (path,) = tmp_path.iterdir()
    intact = path.read_text()
    assert damage(intact) != intact
    path.write_text(damage(intact))
    assert await count(node, tmp_path) == ROUNDS
    assert path.read_text() == intact


async def test_the_checkpoint_of_another_member_is_ignored(node: LogNode, tmp_path: Path) -> None:
    stranger = b"\x03" * 20
    assert await count(node, tmp_path, stranger) == 0
    (path,) = tmp_path.iterdir()
    path.rename(path.with_name(path.name.replace(stranger.hex(), ME.hex())))
    assert await count(node, tmp_path) == ROUNDS


async def test_a_reorganized_or_restored_chain_is_scanned_again(node: LogNode, tmp_path: Path) -> None:
    await count(node, tmp_path)
    node.fork_at = 100
    node.logs.remove(update(100))
    assert await count(node, tmp_path) == ROUNDS - 1
    node.height = 90
    assert await count(node, tmp_path) == 90


async def test_logs_that_a_lagging_node_omits_are_counted_later(node: LogNode, tmp_path: Path) -> None:
    assert await count(LogNode(HISTORY[:-20], ROUNDS), tmp_path) == ROUNDS - 10
    assert await count(node, tmp_path) == ROUNDS


@pytest.mark.parametrize("source", [{"is_fallback": True}, {"urls": ("http://replaced.example",)}])
async def test_a_node_that_is_not_configured_cannot_lower_the_count(
    node: LogNode, tmp_path: Path, source: dict[str, Any]
) -> None:
    dishonest = LogNode([], ROUNDS)
    vars(dishonest).update(source)
    assert await count(dishonest, tmp_path) == 0
    assert await count(node, tmp_path) == ROUNDS


async def test_a_folder_that_cannot_be_written_only_costs_time(node: LogNode, tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    assert await count(node, tmp_path / "file") == ROUNDS


@pytest.mark.parametrize("folder", sorted(RELEASED.iterdir()), ids=lambda folder: folder.name)
async def test_released_checkpoints_are_resumed(node: LogNode, tmp_path: Path, folder: Path) -> None:
    contract = open_contract(node, shutil.copytree(folder, tmp_path / "scans"))
    assert await contract.count_updates(ME) == ROUNDS
    (log,) = await contract.scanner.summarize(ENROLLMENT_LOGS, b"")
    assert log.items() <= HISTORY[0].items()
    assert node.scanned_blocks == 2 * RESCANNED_BLOCKS


@pytest.mark.integration
@pytest.mark.parametrize("arrival", [("Enrolled", ME, 1, 0, 1, 2**39), ("KeyNamed", b"\x03" * 20, ME, b"\x03" * 20)])
async def test_a_newcomer_counts_its_updates_without_reading_earlier_ones(arrival: tuple[Any, ...]) -> None:
    earlier = [update(round_, OTHER) for round_ in range(1, 1_500)]
    node = LogNode([*earlier, make_log(1_500, *arrival), update(1_500), update(1_501)], 2_000)
    assert await count(node, None) == 2
    assert node.largest_answer == 2
