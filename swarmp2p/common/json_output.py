"""JSON output for objects with an array that is too long for memory."""

import json
from collections.abc import Iterator, Mapping
from typing import Any


def iter_json(body: Mapping[str, Any], *, indent: int | None = None, ensure_ascii: bool = True) -> Iterator[str]:
    """Yield the text of `json.dumps` in pieces. A value of `body` that is an iterator becomes an array."""
    encoder = json.JSONEncoder(indent=indent, ensure_ascii=ensure_ascii)
    comma = ", " if indent is None else ","

    def break_line(depth: int) -> str:
        return "" if indent is None else "\n" + " " * (indent * depth)

    def encode(value: Any, depth: int) -> str:
        return encoder.encode(value).replace("\n", break_line(depth))

    def iter_array(items: Iterator[Any]) -> Iterator[str]:
        prefix = "["
        for item in items:
            yield prefix + break_line(2) + encode(item, 2)
            prefix = comma
        yield "[]" if prefix == "[" else break_line(1) + "]"

    prefix = "{"
    for key, value in body.items():
        yield f"{prefix}{break_line(1)}{encode(key, 1)}: "
        yield from iter_array(value) if isinstance(value, Iterator) else [encode(value, 1)]
        prefix = comma
    yield break_line(0) + "}" if body else "{}"
