"""Paged collections behave like a list and a dictionary, and keep only a few pages in memory."""

import json
import sqlite3
import tracemalloc
from random import Random

import pytest

from swarmp2p.common import paged
from swarmp2p.common.json_output import iter_json
from swarmp2p.common.paged import PagedDict, PagedList


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(paged, "ITEMS_PER_PAGE", 3)
    monkeypatch.setattr(paged, "PAGES_IN_MEMORY", 2)


@pytest.mark.usefixtures("small_pages")
@pytest.mark.parametrize("has_disk", [True, False])
def test_random_changes_give_the_same_as_a_dictionary(has_disk: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: object, **__: object) -> None:
        raise sqlite3.OperationalError("database or disk is full")

    if not has_disk:
        monkeypatch.setattr(sqlite3, "connect", refuse)
    random, plain, pages = Random(1), dict[int, list[int]](), PagedDict[list[int]]()
    for step in range(2_000):
        key, removes = random.randrange(5, 60), random.random() < 0.3
        for each in (plain, pages):
            if removes:
                each.pop(key, None)
            else:
                each.setdefault(key, []).append(step)
        assert (len(pages), key in pages) == (len(plain), key in plain)
    assert [*pages.items()] == sorted(plain.items())
    assert [*reversed(pages)] == sorted(plain, reverse=True)
    assert (len(pages._pages) == 2) == has_disk


@pytest.mark.usefixtures("small_pages")
def test_a_paged_list_is_indexed_like_a_list() -> None:
    plain, pages = [*range(20)], PagedList(range(20), is_frozen=True)
    plain[1] = pages[1] = -1
    assert pages == plain != pages[1:]
    assert (pages[-1], pages[3:17:2], pages[::-1], pages[30:]) == (19, plain[3:17:2], plain[::-1], [])
    with pytest.raises(IndexError):
        pages[20]


@pytest.mark.integration
def test_a_long_list_needs_little_memory() -> None:
    tracemalloc.start()
    try:
        pages = PagedList(number.to_bytes(1_000) for number in range(20_000))
        assert sum(map(int.from_bytes, pages)) == sum(range(20_000))
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 2_000_000


@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize("rows", [[], [1], [{"a": [1, {"b": "é\n"}]}, {}, None]])
def test_streamed_json_equals_that_of_the_standard_library(indent: int | None, rows: list[object]) -> None:
    body = {"before": {"x": [1]}, "rows": rows, "after": None}
    assert "".join(iter_json(body | {"rows": iter(rows)}, indent=indent)) == json.dumps(body, indent=indent)
    assert "".join(iter_json({}, indent=indent)) == "{}"
