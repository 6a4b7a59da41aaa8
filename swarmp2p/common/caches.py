"""Size limits for dicts that serve as caches."""

from typing import Any


def evict_oldest(cache: dict[Any, Any], size: int) -> None:
    """Remove the entries that were added first, until at most `size` are left."""
    while len(cache) > size:
        del cache[next(iter(cache))]
