"""The resource measurements and the output of the benchmark with many rounds."""

import os
from pathlib import Path

import pytest

from benchmarks.speed.many_rounds import MEMORY_ROUNDS, ResourceUsage, check_memory_growth, measure_resources, show


def test_memory_descriptors_and_files_of_a_process_are_measured(tmp_path: Path) -> None:
    (tmp_path / "content").mkdir()
    (tmp_path / "content" / "model").write_bytes(bytes(5000))
    (tmp_path / "receipts.sqlite-wal").write_bytes(bytes(3000))
    found = measure_resources(7, "peer0", os.getpid(), tmp_path)
    assert (found.round, found.files, found.databases) == (7, 2, 3)
    assert found.memory > 5
    assert found.descriptors > 2
    with (tmp_path / "another").open("w"):
        assert measure_resources(7, "peer0", os.getpid(), tmp_path).descriptors == found.descriptors + 1


def test_table_shows_the_chain_and_the_maximum_over_peers(capsys: pytest.CaptureFixture[str]) -> None:
    rows = [
        ResourceUsage(3 + at, name, 2.0 * at, 40 + at, 9, 2, 4, 5)
        for at in (0, 10)
        for name in ("chain", "peer0", "peer1")
    ]
    rows[-1] = ResourceUsage(13, "peer1", 0, 99, 1, 1, 1, 1)
    show(2, [0.5, 0.25, 4.0], rows, 0.5)
    shown = capsys.readouterr().out
    assert "a round takes 0.50 s (p50), 4.00 s (p90)" in shown
    assert "2.00 s by the chain" in shown
    assert [line.split()[:4] for line in shown.splitlines()[-2:]] == [
        ["13", "chain", "50", "9"],
        ["13", "peer", "99", "9"],
    ]


@pytest.mark.parametrize(("final", "is_within"), [(110, True), (110.1, False)])
def test_the_memory_bound_applies_to_each_peer(final: float, is_within: bool) -> None:
    memory = {"chain": (50, 90), "peer0": (150, 150), "peer1": (100, final)}
    rows = [ResourceUsage(MEMORY_ROUNDS[at], name, 0, memory[name][at], 0, 0, 0, 0) for at in (0, 1) for name in memory]
    assert check_memory_growth(rows) == is_within
    assert check_memory_growth(rows[:3])
