"""Partitioning a dataset among simulated members."""

from typing import Any

import numpy as np
import pytest

from swarmp2p.core.errors import ConfigError
from swarmp2p.simulation.partitions import (
    Partition,
    RowIndices,
    by_column,
    by_label,
    by_size,
    equal,
    parse_partition_scheme,
)

LABELS = np.repeat(np.arange(10), 200)
DATA = np.arange(2000), LABELS


def split(partition: Partition, members: int = 10, seed: int = 0, data: Any = DATA) -> list[RowIndices]:
    parts = partition(data, members, np.random.default_rng(seed))
    assert not isinstance(parts, dict)
    return list(parts)


@pytest.mark.parametrize("partition", [equal(), by_label(0.1), by_label(0.001), by_size(0.5)])
def test_partition_assigns_every_sample_once_and_depends_on_the_seed(partition: Partition) -> None:
    parts = split(partition)
    assert sorted(np.concatenate(parts)) == list(range(2000))
    assert min(map(len, parts)) >= 10
    assert all(map(np.array_equal, parts, split(partition)))
    assert not all(map(np.array_equal, parts, split(partition, seed=1)))


def mean_label_count(partition: Partition) -> float:
    """Return the mean number of labels that make up more than 1% of a member's samples."""
    return float(np.mean([(np.bincount(LABELS[part]) > len(part) / 100).sum() for part in split(partition)]))


def test_smaller_alpha_gives_each_member_fewer_labels() -> None:
    assert mean_label_count(by_label(0.1)) < 5 < 8 < mean_label_count(by_label(10))
    assert mean_label_count(equal()) == mean_label_count(by_size(0.5)) == 10


def test_part_sizes_follow_the_scheme_and_alpha() -> None:
    assert {len(part) for part in split(equal(), members=7)} == {285, 286}
    sizes = [len(part) for part in split(by_size(0.5))]
    assert max(sizes) > 4 * min(sizes)
    assert max(map(len, split(by_size(1000)))) < 230


def test_by_column_creates_one_member_per_value() -> None:
    hospitals = np.array(["Basel", "Aarau"] * 1000)
    parts = by_column(hospitals)(DATA, 10, np.random.default_rng(0))
    assert isinstance(parts, dict)
    assert {name: set(hospitals[rows]) for name, rows in parts.items()} == {"Aarau": {"Aarau"}, "Basel": {"Basel"}}
    by_name = by_column("hospital")({"hospital": hospitals, "x": DATA[0]}, 10, np.random.default_rng(0))
    assert isinstance(by_name, dict)
    assert all(np.array_equal(rows, by_name[name]) for name, rows in parts.items())


def test_partition_scheme_is_parsed_from_a_string() -> None:
    assert all(
        map(
            np.array_equal, split(parse_partition_scheme("by_label;alpha=0.1;least=20")), split(by_label(0.1, least=20))
        )
    )
    assert all(map(np.array_equal, split(parse_partition_scheme("equal")), split(equal())))
    table = {"x": DATA[0], "kind": LABELS}
    assert all(
        map(np.array_equal, split(parse_partition_scheme("by_label;labels=kind"), data=table), split(by_label()))
    )


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("random", "Unknown partition scheme 'random'"),
        ("equal;alpha=1", "has no parameter 'alpha'. This scheme takes no parameters"),
        ("by_label;beta=1", "has no parameter 'beta'. Valid parameters: alpha, labels, least"),
        ("by_label;alpha=much", "The value must be a number"),
        ("by_size;alpha=0", "Invalid value for `alpha`: 0"),
        ("by_column", "by_column;column=hospital"),
    ],
)
def test_invalid_partition_string_is_rejected(text: str, said: str) -> None:
    with pytest.raises(ConfigError, match=said):
        parse_partition_scheme(text)


@pytest.mark.parametrize("make", [by_label, by_size])
def test_non_numeric_alpha_is_rejected(make: Any) -> None:
    with pytest.raises(ConfigError, match=r"`alpha`: '0\.1'\. Pass a positive number"):
        make("0.1")


def test_insufficient_samples_or_missing_labels_are_rejected() -> None:
    with pytest.raises(ConfigError, match="99 samples are too few for 10 members with at least 10 each"):
        split(by_label(), data=(DATA[0][:99], LABELS[:99]))
    with pytest.raises(
        ConfigError,
        match=r"None of \d+ random partitions with alpha=\S+ gave each of the 10 members at least 150 samples",
    ):
        split(by_size(0.1, least=150))
    with pytest.raises(ConfigError, match="Cannot find the labels"):
        split(by_label(), data=np.zeros(200))
    with pytest.raises(
        ConfigError, match=r"Expected one label for each of the 2000 samples, but got an array of shape \(3\)"
    ):
        split(by_label(labels=[1, 2, 3]))
    with pytest.raises(ConfigError, match="2 of 2000 samples have no column value"):
        split(by_column([None, float("nan"), *["ward"] * 1998]))
    with pytest.raises(ConfigError, match="no column 'ward'"):
        split(by_column("ward"))


def test_near_duplicate_column_values_cause_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    """Typos would create one-patient hospitals, which exaggerate the benefit of a swarm."""
    hospitals = np.array(["Nord", "nord ", "Süd", "Nord"] + ["Nord"] * 8)
    assert len(by_column(hospitals)(np.zeros(12), 3, np.random.default_rng(0))) == 3
    names, few = caplog.messages
    assert names.startswith("The column values 'Nord' and 'nord ' are treated as two different members")
    assert few == "The partition gives these members fewer than 10 samples: 'Süd', 'nord '."
