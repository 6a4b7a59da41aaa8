"""Partitions that divide one dataset among members, as in federated learning research.

A partition is a function of the data, the number of members and a random number generator, so a custom function works
just like the built-in ones. The same seed gives the same parts.
"""

import inspect
import logging
import operator
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import pairwise
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from swarmp2p.core.errors import ConfigError
from swarmp2p.ml.merge.mean_kernels import MAX_MERGE_INPUTS
from swarmp2p.ml.tabular.data_dictionary import normalize_text
from swarmp2p.peer.options import parse_integer_option
from swarmp2p.simulation.data import get_column, get_labels, sample_count

RowIndices: TypeAlias = NDArray[np.int64]
Partition: TypeAlias = Callable[[Any, int, np.random.Generator], Sequence[RowIndices] | Mapping[str, RowIndices]]
"""A function that takes (data, number of members, rng) and returns each member's row indices.

It returns either a sequence, or a mapping from member names to rows.
"""

_log = logging.getLogger(__name__)
DEFAULT_MIN_SAMPLES_PER_MEMBER = 10
"""The default minimum number of samples per member."""
MAX_RANDOM_PARTITION_ATTEMPTS = 1000
"""The maximum number of random draws in search of a partition that gives every member enough samples."""


def equal() -> Partition:
    """Return a partition into random parts of equal size, which federated learning calls IID."""

    def partition(data: Any, members: int, rng: np.random.Generator) -> list[RowIndices]:
        return [np.sort(rows) for rows in np.array_split(rng.permutation(sample_count(data)), members)]

    return partition


def by_label(alpha: float = 0.5, *, labels: Any = None, least: int = DEFAULT_MIN_SAMPLES_PER_MEMBER) -> Partition:
    """Return a label-skewed (non-IID) partition, in which each label's shares follow a Dirichlet distribution.

    As in NIID-Bench, a member that already has its equal share of all samples receives none of the remaining labels.
    Applying the partition raises `ConfigError` if it cannot give every member `least` samples.

    Args:
        alpha: The Dirichlet concentration. At 100 all parts are similar, and at 0.1 most parts have two or three of ten
            labels.
        labels: One label per sample, or the name of a table column. By default, the last array of the data or the
            `targets` of a PyTorch dataset.
        least: The minimum number of samples per member.

    Returns:
        A partition to pass to `simulate`.

    Raises:
        ConfigError: If `alpha` is not a positive finite number.
    """
    _require_positive_alpha(alpha)

    def partition(data: Any, members: int, rng: np.random.Generator) -> list[RowIndices]:
        _, label_ids = np.unique(get_labels(data, labels), return_inverse=True)
        _require_enough_samples(len(label_ids), members, least)
        for _ in range(MAX_RANDOM_PARTITION_ATTEMPTS):
            owners, sizes = np.empty(len(label_ids), np.int64), np.zeros(members, np.int64)
            for label_id in range(label_ids.max() + 1):
                rows = rng.permutation(np.flatnonzero(label_ids == label_id))
                shares = rng.dirichlet(np.full(members, alpha)) * (sizes < len(label_ids) / members)
                # A small alpha may assign the whole label to a member that already has enough samples.
                if not shares.sum() > 0:
                    shares = (sizes == sizes.min()).astype(float)
                owners[rows] = np.repeat(np.arange(members), _split_count_proportionally(shares, len(rows)))
                sizes = np.bincount(owners[label_ids <= label_id], minlength=members)
            if sizes.min() >= least:
                return [np.flatnonzero(owners == member) for member in range(members)]
        raise _no_valid_partition_error(alpha, members, least)

    return partition


def by_size(alpha: float = 0.5, *, least: int = DEFAULT_MIN_SAMPLES_PER_MEMBER) -> Partition:
    """Return a partition into random parts whose sizes follow a Dirichlet distribution.

    Applying the partition raises `ConfigError` if it cannot give every member `least` samples.

    Args:
        alpha: The Dirichlet concentration. At 100 all sizes are similar, and at 0.5 some parts are ten times as large
            as others.
        least: The minimum number of samples per member.

    Returns:
        A partition to pass to `simulate`.

    Raises:
        ConfigError: If `alpha` is not a positive finite number.
    """
    _require_positive_alpha(alpha)

    def partition(data: Any, members: int, rng: np.random.Generator) -> list[RowIndices]:
        count = sample_count(data)
        _require_enough_samples(count, members, least)
        for _ in range(MAX_RANDOM_PARTITION_ATTEMPTS):
            sizes = _split_count_proportionally(rng.dirichlet(np.full(members, alpha)), count)
            if sizes.min() >= least:
                return [np.sort(rows) for rows in np.split(rng.permutation(count), np.cumsum(sizes)[:-1])]
        raise _no_valid_partition_error(alpha, members, least)

    return partition


def by_column(column: Any) -> Partition:
    """Return a partition with one member for each distinct value of a column, such as the hospital.

    The value becomes the member's name.

    Args:
        column: The name of a column, if the data is or contains a table, or else one value per sample.

    Returns:
        A partition to pass to `simulate`.
    """

    def partition(data: Any, members: int, rng: np.random.Generator) -> dict[str, RowIndices]:
        values = get_column(data, column)
        names = sorted(sorted({str(value) for value in values}), key=normalize_text)
        for previous, following in pairwise(names):
            if normalize_text(previous) == normalize_text(following):
                _log.warning(
                    "The column values %r and %r are treated as two different members. Check whether they are two "
                    "spellings of the same name.",
                    previous,
                    following,
                )
        parts = {str(value): np.flatnonzero(values == value) for value in np.unique(values)}
        if small_members := [name for name, rows in parts.items() if len(rows) < DEFAULT_MIN_SAMPLES_PER_MEMBER]:
            _log.warning(
                "The partition gives these members fewer than %d samples: %s.",
                DEFAULT_MIN_SAMPLES_PER_MEMBER,
                ", ".join(map(repr, small_members)),
            )
        return parts

    return partition


PARTITION_FACTORIES_BY_NAME: Mapping[str, Callable[..., Partition]] = {
    each.__name__: each for each in (equal, by_label, by_size, by_column)
}
"""The built-in partition factories, by the name that `parse_partition_scheme` accepts."""


def parse_partition_scheme(text: str) -> Partition:
    """Parse a data partitioning scheme from its name and semicolon-separated parameters, such as "by_label;alpha=0.1".

    Raises:
        ConfigError: If the name, a parameter or a value is invalid.
    """
    name, *settings = text.split(";")
    if name not in PARTITION_FACTORIES_BY_NAME:
        raise ConfigError(
            f"Unknown partition scheme {name!r}.", f"Choose one of: {', '.join(PARTITION_FACTORIES_BY_NAME)}."
        )
    parameters = inspect.signature(PARTITION_FACTORIES_BY_NAME[name]).parameters
    values: dict[str, Any] = {}
    for setting in settings:
        key, _, value = setting.partition("=")
        if key not in parameters:
            raise ConfigError(
                f"The partition scheme {name} has no parameter {key!r}.",
                f"Valid parameters: {', '.join(parameters)}." if parameters else "This scheme takes no parameters.",
            )
        try:
            values[key] = value if key in ("column", "labels") else int(value) if key == "least" else float(value)
        except ValueError:
            raise ConfigError(
                f"Invalid setting {setting!r} for the partition scheme {name}.",
                "The value must be a number (an integer for `least`, the minimum number of samples per member).",
            ) from None
    if name == "by_column" and not values.get("column"):
        raise ConfigError(
            "The partition scheme by_column requires a column name.",
            "Specify one, for example `by_column;column=hospital`.",
        )
    return PARTITION_FACTORIES_BY_NAME[name](**values)


def _split_count_proportionally(shares: NDArray[np.float64], count: int) -> NDArray[np.int64]:
    """Split `count` into integers that are proportional to `shares` and add up to `count`."""
    cuts: NDArray[np.int64] = np.round(np.cumsum(shares) / shares.sum() * count).astype(np.int64)
    return np.diff(cuts, prepend=0)


def _require_positive_alpha(alpha: float) -> None:
    try:
        valid = 0 < alpha < float("inf")
    except TypeError:
        valid = False
    if not valid:
        raise ConfigError(f"Invalid value for `alpha`: {alpha!r:.60}.", "Pass a positive number, such as 0.5.")


def _require_enough_samples(count: int, members: int, min_samples: int) -> None:
    if count < members * min_samples:
        raise ConfigError(
            f"{count} samples are too few for {members} members with at least {min_samples} each.",
            "Use fewer members, or lower `least` (the minimum number of samples per member).",
        )


def _no_valid_partition_error(alpha: float, members: int, min_samples: int) -> ConfigError:
    return ConfigError(
        f"None of {MAX_RANDOM_PARTITION_ATTEMPTS} random partitions with alpha={alpha:g} gave each of the "
        f"{members} members at least {min_samples} samples.",
        "Increase `alpha`, use fewer members, or lower `least` (the minimum number of samples per member).",
    )


DEFAULT_MEMBER_COUNT = 10


def partition_data(
    data: Any,
    members: int | Sequence[str] | None,
    partition: Partition | str | None,
    seed: int,
    max_members: int = MAX_MERGE_INPUTS,
) -> Mapping[str, RowIndices | None]:
    """Divide a dataset among the members, and return each member's row indices by name.

    If `data` is None, every member's rows are None.

    Raises:
        ConfigError: If the members or the partition are invalid, or a member would get no data.
    """
    names = _member_names(members, max_members)
    if data is None:
        if partition is not None:
            raise ConfigError(
                "`partition` was passed without `data`.", "Pass the dataset to divide among the members as `data`."
            )
        return dict.fromkeys(names)
    chosen = parse_partition_scheme(partition) if isinstance(partition, str) else partition or equal()
    factories: Any = PARTITION_FACTORIES_BY_NAME.values()
    if chosen in factories:
        raise ConfigError(
            f"The function {chosen.__name__} was passed as `partition` without being called.",
            f"Call the function: `partition={chosen.__name__}(…)`.",
        )
    parts = chosen(data, len(names), _create_rng(seed))
    if not isinstance(parts, Iterable):
        raise ConfigError(
            f"The partition function returned an invalid value: {parts!r:.60}.",
            "Return a list with each member's row indices, or a dict that maps member names to row indices.",
        )
    if members is not None and len(parts) != len(names):
        raise ConfigError(
            f"The partition has {len(parts)} parts, but `members` specifies {len(names)} members.",
            "Omit `members` to use one member per part.",
        )
    if not isinstance(parts, Mapping):
        parts = dict(zip(names, parts, strict=True))
    elif isinstance(members, Sequence):
        if {*names} != {*parts}:
            raise ConfigError(
                f"The names in `members` do not match the names of the partition's parts: {', '.join(parts)}.",
                "Use those names, or omit `members`.",
            )
        parts = {name: parts[name] for name in names}
    _require_member_count_in_range(len(parts), max_members)
    count = sample_count(data)
    rows_by_member = {name: _to_row_indices(name, rows, count) for name, rows in parts.items()}
    for name, rows in rows_by_member.items():
        if not len(rows):
            hint = " Pass features and labels as a tuple, not a list: data=(x, y)." if isinstance(data, list) else ""
            raise ConfigError(
                f"The partition assigns no data to member {name}.", f"Use fewer members or a different partition.{hint}"
            )
        if rows.min() < 0 or rows.max() >= count:
            raise ConfigError(
                f"The partition assigns out-of-range row indices to member {name}.",
                f"Row indices must be between 0 and {count - 1}.",
            )
    return rows_by_member


def are_disjoint(parts: Mapping[str, RowIndices | None]) -> bool:
    """Return whether it is known that no row belongs to two members."""
    known = [np.unique(rows) for rows in parts.values() if rows is not None]
    return len(known) == len(parts) and len(np.unique(np.concatenate(known))) == sum(map(len, known))


def _create_rng(seed: Any) -> np.random.Generator:
    try:
        return np.random.default_rng(operator.index(seed))
    except (TypeError, ValueError):
        raise ConfigError(f"Invalid value for `seed`: {seed!r:.60}.", "Pass a non-negative integer.") from None


def _to_row_indices(name: str, rows: Any, count: int) -> RowIndices:
    """Convert a member's rows, given as indices or as a boolean mask over all rows, to indices."""
    selection = np.asarray(rows)
    if selection.dtype != bool:
        return selection.astype(np.int64)
    if selection.shape != (count,):
        raise ConfigError(
            f"The partition's boolean mask for member {name} has {selection.size} entries, but the data has {count} rows.",
            "Return a mask with one entry per row, or return row indices.",
        )
    return np.flatnonzero(selection)


def _require_member_count_in_range(members: int, max_members: int) -> None:
    if not 1 <= members <= max_members:
        nesting_hint = (
            f", so {members} members need nested swarms with a `swarm_size` of at least {-(-members // MAX_MERGE_INPUTS)}"
            if members
            else ""
        )
        raise ConfigError(
            f"Cannot simulate {members} members.",
            f"A round aggregates 1 to {MAX_MERGE_INPUTS} updates (one per member){nesting_hint}.",
        )


def _member_names(members: int | Sequence[str] | None, max_members: int) -> list[str]:
    """Return the given member names, or the members' numbers as strings if only a count is given."""
    if isinstance(members, Sequence) and not isinstance(members, str):
        names = [str(name) for name in members]
    else:
        names = [
            str(number)
            for number in range(DEFAULT_MEMBER_COUNT if members is None else parse_integer_option("members", members))
        ]
    _require_member_count_in_range(len(names), max_members)
    if len({*names}) < len(names):
        raise ConfigError("`members` contains duplicate names.", "Use a unique name for each member.")
    return names
