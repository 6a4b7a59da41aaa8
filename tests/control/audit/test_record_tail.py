"""The writer finds the end of a record without reading all of it."""

import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from swarmp2p.control.audit import record_file, record_writer
from swarmp2p.control.audit.record_file import (
    RecordEntry,
    RecordInvalid,
    encode_header,
    encode_rewind,
)
from swarmp2p.control.audit.record_writer import RecordWriter
from tests.control.audit.record_support import read_record_file
from tests.control.chain.log_node import CONTRACT, LogNode, make_log

MANIFEST: Any = SimpleNamespace(chain_id=1, contract=CONTRACT, digest=bytes(32), genesis=b"\xff" * 32)
SALT = bytes(32)
PADDING = {"0x": {"input": "0" * 5_000}}
"""A transaction that gives an entry the size of a real round."""


def model(number: int) -> bytes:
    return number.to_bytes(32, "big")


def entry(block: int, name: str, *values: Any) -> bytes:
    return RecordEntry([make_log(block, name, *values)], PADDING, confirmed=True).encode()


def rounds(first: int, last: int) -> list[bytes]:
    return [entry(number, "Opened", number, model(number), 3, 2) for number in range(first, last + 1)]


def reports(first: int, last: int) -> list[bytes]:
    return [entry(block, "Reported", model(0), CONTRACT, 0, 4) for block in range(first, last + 1)]


STOP = entry(10, "Stopped", 10, 1, model(10), model(10))


def prepare(path: Path, lines: list[bytes], node: Any = None) -> RecordWriter:
    path.write_bytes(b"".join([encode_header(MANIFEST, SALT), *lines]))
    return RecordWriter(path, MANIFEST, SALT, node)


def test_opening_costs_the_same_for_a_long_record(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    parse, sizes = record_file.parse_untrusted_json, list[int]()
    monkeypatch.setattr(record_file, "parse_untrusted_json", lambda line: sizes.append(len(line)) or parse(line))
    writer = prepare(tmp_path / "record", rounds(1, 500))
    writer.open()
    assert writer.head == model(500)
    assert sum(sizes) < 300_000


def test_a_record_that_must_be_read_whole_is_streamed(tmp_path: Path) -> None:
    writer = prepare(tmp_path / "record", [*rounds(1, 500), encode_rewind(400)])
    tracemalloc.start()
    try:
        writer.open()
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert writer.head == model(400)
    assert peak < (tmp_path / "record").stat().st_size / 4


@pytest.mark.parametrize("tail_bytes", [1, len(rounds(9, 9)[0]), 12_000, 30_000, 10**6])
@pytest.mark.parametrize(
    ("ending", "head", "is_stopped"),
    [
        ([], 9, False),
        ([rounds(10, 10)[0][:-1]], 9, False),
        ([encode_rewind(3)], 3, False),
        ([encode_rewind(3), *reports(4, 5)], 3, False),
        ([encode_rewind(3), *rounds(4, 5)], 5, False),
        ([STOP, *reports(11, 18)], 10, True),
        ([STOP, *reports(11, 14), entry(15, "RolledBack", 10, 2, model(2))], 2, True),
    ],
    ids=["plain", "unfinished", "rewound", "rewound-reports", "rewound-rounds", "stopped", "rolled-back"],
)
def test_the_end_does_not_depend_on_the_size_of_the_tail(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, tail_bytes: int, ending: list[bytes], head: int, is_stopped: bool
) -> None:
    monkeypatch.setattr(record_writer, "TAIL_BYTES", tail_bytes)
    writer = prepare(tmp_path / "record", [*rounds(1, 9), *ending])
    writer.open()
    assert (writer.head, writer.is_stopped) == (model(head), is_stopped)


@pytest.mark.parametrize("fork_at", [99, 10])
async def test_a_reorganization_withdraws_the_right_entries(tmp_path: Path, fork_at: int) -> None:
    node = LogNode([], 100)
    node.fork_at = fork_at
    writer = prepare(tmp_path / "record", rounds(1, 100), node)
    writer.open()
    assert await writer.read_new_logs(fork_at - 1) == []
    assert writer.head == model(fork_at - 1)
    assert len(read_record_file(tmp_path / "record", MANIFEST).entries) == fork_at - 1


def test_damage_before_the_tail_is_left_for_readers_to_find(tmp_path: Path) -> None:
    prepare(tmp_path / "record", [*rounds(1, 5), b"\0\0\n", *rounds(7, 100)]).open()
    with pytest.raises(RecordInvalid):
        read_record_file(tmp_path / "record", MANIFEST)


def test_a_damaged_tail_starts_a_new_record(tmp_path: Path) -> None:
    writer = prepare(tmp_path / "record", [*rounds(1, 100), b"\0\0\n"])
    writer.open()
    assert writer.head == MANIFEST.genesis
    assert [path.suffix for path in tmp_path.iterdir()] == [".old"]
