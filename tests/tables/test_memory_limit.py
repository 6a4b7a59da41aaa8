"""A table above the memory limit of a container or a process is refused with the cause, before the process is killed."""

import gzip
import os
import resource
import subprocess
import sys

import pytest

from swarmp2p import ConfigError
from swarmp2p.common import memory_limits
from swarmp2p.tables import columns
from swarmp2p.tables.draft_dictionary import draft_data_dictionary_from_table
from tests.tables.reader import read

MIB = 2**20
AGE = '{ name = "age" }'


def imitate_cgroup(monkeypatch, folder, membership, files):
    files = {"proc/cgroup": membership, "proc/statm": f"0 {100 * MIB // resource.getpagesize()}", **files}
    for name, content in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(f"{content}\n")
    monkeypatch.setattr(memory_limits, "_PROCESS_DIR", folder / "proc")
    monkeypatch.setattr(memory_limits, "_CGROUP_DIR", folder)


@pytest.mark.parametrize(
    ("membership", "files"),
    [
        ("0::/", {"memory.max": 300 * MIB}),
        (
            "0::/system.slice/a.service",
            {"system.slice/a.service/memory.max": "max", "system.slice/memory.max": 300 * MIB},
        ),
        ("5:cpu,cpuacct:/docker/1\n4:memory:/docker/1\n0::/", {"memory/memory.limit_in_bytes": 300 * MIB}),
    ],
    ids=["container", "slice of systemd", "container with version 1"],
)
def test_the_limit_of_a_control_group_counts(tmp_path, monkeypatch, membership, files):
    imitate_cgroup(monkeypatch, tmp_path, membership, files)
    assert memory_limits.read_available_memory() == 200 * MIB


def test_a_compressed_table_is_refused_only_if_it_would_not_fit(tmp_path, monkeypatch):
    imitate_cgroup(monkeypatch, tmp_path, "0::/", {"memory.max": 101 * MIB})
    assert len(read(tmp_path, gzip.compress(b"age\n" + b"61\n" * 30_000), AGE, name="t.csv.gz")) == 30_000
    with pytest.raises(ConfigError, match=r"t.csv.gz is too large.*raise the memory limit"):
        draft_data_dictionary_from_table(tmp_path / "t.csv.gz")
    with pytest.raises(ConfigError, match=r"t.csv.gz is too large.*raise the memory limit"):
        read(tmp_path, gzip.compress(b"age\n" + b"61\n" * 100_000), AGE, name="t.csv.gz")


def test_a_failed_allocation_names_the_table(tmp_path, monkeypatch):
    monkeypatch.setattr(columns, "_concatenate_row_batches", lambda *_: bytearray(2**60))
    with pytest.raises(ConfigError, match=r"t.csv is too large for this process's memory"):
        read(tmp_path, "age\n61\n", AGE)
    with pytest.raises(ConfigError, match=r"t.csv is too large for this process's memory"):
        draft_data_dictionary_from_table(tmp_path / "t.csv")


@pytest.mark.integration
@pytest.mark.real_start
def test_a_command_under_a_real_limit_ends_with_a_message(tmp_path):
    (tmp_path / "t.csv.gz").write_bytes(gzip.compress(b"age,sick\n") + gzip.compress(b"61,yes\n43,no\n" * 500_000) * 60)
    command = f'ulimit -v {1000 * 1024} && exec "$0" -m swarmp2p new project --data t.csv.gz'
    variables = os.environ | {"OMP_NUM_THREADS": "1", "OPENBLAS_NUM_THREADS": "1"}
    result = subprocess.run(
        ["sh", "-c", command, sys.executable], cwd=tmp_path, env=variables, capture_output=True, text=True
    )
    assert result.returncode == 1
    assert result.stderr.startswith("Error: The table t.csv.gz is too large")
