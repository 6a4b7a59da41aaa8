"""The `constraints` of a data dictionary, which a table carries to the learner in the `attrs` of its `DataFrame`."""

import math
from typing import Any, TypeAlias

from swarmp2p.ml.tabular.data_dictionary import DataDictionary

Range: TypeAlias = tuple[float, float]

UNBOUNDED: Range = (-math.inf, math.inf)
_ATTRIBUTE = "swarmp2p.ranges"


def attach_declared_ranges(frame: Any, dictionary: DataDictionary) -> None:
    """Record the columns' ranges in a `DataFrame`. pandas passes them on to its columns and to selections of rows."""
    ranges = {field.name: (field.minimum, field.maximum) for field in dictionary.fields}
    if bounded := {name: limits for name, limits in ranges.items() if limits != UNBOUNDED}:
        frame.attrs[_ATTRIBUTE] = bounded


def find_declared_range(column: Any) -> Range:
    """Return the range of a column of such a table. A script may have changed the values since, so check them."""
    ranges = getattr(column, "attrs", {}).get(_ATTRIBUTE, {})
    lowest, highest = ranges.get(getattr(column, "name", None), UNBOUNDED)
    return float(lowest), float(highest)
