"""A list and a dictionary for data that grows with a swarm's rounds, and that must not grow in memory.

Items are grouped into pages of neighboring positions. The most recently used pages are in memory, and the others are in
a temporary database without a name. A short collection never creates that database. If the temporary directory is full or
read-only, the pages stay in memory.

An item may be changed in place right after it was looked up. Once other pages have been used, it is only a copy.
"""

import logging
import pickle
import sqlite3
import threading
import weakref
from collections import OrderedDict
from collections.abc import Iterable, Iterator, MutableMapping, Sequence
from typing import overload

ITEMS_PER_PAGE = 128
PAGES_IN_MEMORY = 8

_log = logging.getLogger(__name__)


class PagedDict[ItemT](MutableMapping[int, ItemT]):
    """A dictionary with integer keys, which iterates in ascending order. Any thread may use it.

    Args:
        is_frozen: Whether items never change in place, so that a page that was only read is not written again.
    """

    def __init__(self, *, is_frozen: bool = False) -> None:
        self._is_frozen = is_frozen
        self._pages: OrderedDict[int, dict[int, ItemT]] = OrderedDict()
        self._changed: set[int] = set()
        self._page_numbers: set[int] = set()
        self._length = 0
        self._database: sqlite3.Connection | None = None
        self._can_write = True
        self._lock = threading.RLock()

    def __len__(self) -> int:
        return self._length

    def __getitem__(self, key: int) -> ItemT:
        with self._lock:
            return self._use_page(key // ITEMS_PER_PAGE)[key]

    def __setitem__(self, key: int, item: ItemT) -> None:
        number = key // ITEMS_PER_PAGE
        with self._lock:
            page = self._use_page(number)
            self._length += key not in page
            page[key] = item
            self._changed.add(number)
            self._page_numbers.add(number)

    def __delitem__(self, key: int) -> None:
        with self._lock:
            del self._use_page(key // ITEMS_PER_PAGE)[key]
            self._changed.add(key // ITEMS_PER_PAGE)
            self._length -= 1

    def __contains__(self, key: object) -> bool:
        return isinstance(key, int) and key // ITEMS_PER_PAGE in self._page_numbers and super().__contains__(key)

    def __iter__(self) -> Iterator[int]:
        for number in sorted(self._page_numbers):
            yield from self._list_keys(number)

    def __reversed__(self) -> Iterator[int]:
        for number in sorted(self._page_numbers, reverse=True):
            yield from reversed(self._list_keys(number))

    def _list_keys(self, number: int) -> list[int]:
        with self._lock:
            return sorted(self._use_page(number))

    def _use_page(self, number: int) -> dict[int, ItemT]:
        if (page := self._pages.get(number)) is not None:
            self._pages.move_to_end(number)
            return page
        row = None
        if self._database is not None:
            row = self._database.execute("SELECT items FROM pages WHERE number = ?", (number,)).fetchone()
        # Only this process has ever had access to the database.
        page = self._pages[number] = {} if row is None else pickle.loads(row[0])
        if len(self._pages) > PAGES_IN_MEMORY and self._can_write:
            self._evict_page()
        return page

    def _evict_page(self) -> None:
        number, page = next(iter(self._pages.items()))
        try:
            if number in self._changed or (page and not self._is_frozen):
                database = self._database or self._create_database()
                database.execute("INSERT OR REPLACE INTO pages VALUES (?, ?)", (number, pickle.dumps(page)))
        except sqlite3.Error as error:
            self._can_write = False
            _log.info("The swarm's history stays in memory, because a temporary file could not be written: %s", error)
            return
        del self._pages[number]
        self._changed.discard(number)

    def _create_database(self) -> sqlite3.Connection:
        database = sqlite3.connect("", isolation_level=None, check_same_thread=False)
        weakref.finalize(self, database.close)
        database.execute("PRAGMA cache_size = 16")
        database.execute("CREATE TABLE pages (number INTEGER PRIMARY KEY, items BLOB NOT NULL)")
        self._database = database
        return database


class PagedList[ItemT](Sequence[ItemT]):
    """A list that grows at its end, and equals any sequence with the same items. `is_frozen` is as in `PagedDict`."""

    def __init__(self, items: Iterable[ItemT] = (), *, is_frozen: bool = False) -> None:
        self._items: PagedDict[ItemT] = PagedDict(is_frozen=is_frozen)
        self._is_frozen = is_frozen
        self.extend(items)

    def append(self, item: ItemT) -> None:
        self._items[len(self._items)] = item

    def extend(self, items: Iterable[ItemT]) -> None:
        for item in items:
            self.append(item)

    def __len__(self) -> int:
        return len(self._items)

    @overload
    def __getitem__(self, index: int) -> ItemT: ...
    @overload
    def __getitem__(self, index: slice) -> "PagedList[ItemT]": ...
    def __getitem__(self, index: int | slice) -> "ItemT | PagedList[ItemT]":
        positions = range(len(self._items))
        if isinstance(index, slice):
            return PagedList(map(self._items.__getitem__, positions[index]), is_frozen=self._is_frozen)
        return self._items[positions[index]]

    def __setitem__(self, index: int, item: ItemT) -> None:
        self._items[range(len(self._items))[index]] = item

    def __iter__(self) -> Iterator[ItemT]:
        return map(self._items.__getitem__, range(len(self._items)))

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Sequence):
            return NotImplemented
        return len(self) == len(other) and all(mine == theirs for mine, theirs in zip(self, other, strict=True))

    __hash__ = None  # type: ignore[assignment]
