"""Safe parsing of untrusted JSON, which may be crafted to crash the process that reads it."""

import json
from typing import Any

MAX_JSON_DEPTH = 500
"""The deepest nesting of brackets for which the JSON parser has enough stack."""
MAX_NUMBER_LENGTH = 200
"""The most characters in a number. Even in hexadecimal, such an integer can be printed and converted to a float."""
_NON_STRUCTURAL_BYTES = bytes(byte for byte in range(256) if byte not in b'[]{}"')


def nesting_depth(text: bytes) -> int:
    """Return the maximum nesting depth of brackets in JSON text, without parsing it.

    The JSON parser is recursive. If a library has raised the interpreter's recursion limit, as py-evm does, thousands
    of brackets crash the process instead of raising `RecursionError`.
    """
    marks = text.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NON_STRUCTURAL_BYTES).replace(b'""', b"")
    max_depth, level, in_string = 0, 0, False
    for mark in marks:
        if mark in b'"':
            in_string = not in_string
        elif not in_string:
            level += 1 if mark in b"[{" else -1
            max_depth = max(max_depth, level)
    return max_depth


def _parse_integer(digits: str) -> int:
    if len(digits) > MAX_NUMBER_LENGTH:
        raise json.JSONDecodeError("JSON number is too long", digits, 0)
    return int(digits)


_DECODER = json.JSONDecoder(parse_int=_parse_integer)


def parse_untrusted_json(data: bytes | bytearray | str) -> Any:
    """Parse JSON from an untrusted source, like `json.loads` but with limits on nesting and on the length of integers.

    Raises:
        ValueError: If the data is not valid JSON, or exceeds `MAX_JSON_DEPTH` or `MAX_NUMBER_LENGTH`.
    """
    text = data if isinstance(data, str) else data.decode(json.detect_encoding(data))
    if (
        text.count("[") + text.count("{") > MAX_JSON_DEPTH
        and nesting_depth(text.encode(errors="replace")) > MAX_JSON_DEPTH
    ):
        raise json.JSONDecodeError("JSON is nested too deeply", text, 0)
    return _DECODER.decode(text)
