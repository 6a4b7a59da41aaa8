"""Untrusted JSON cannot crash the process, even if a library has raised the recursion limit."""

import pytest

from swarmp2p.core.untrusted_json import parse_untrusted_json


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16"])
def test_nesting_limit_ignores_brackets_in_strings(encoding: str) -> None:
    assert parse_untrusted_json(('["\\"' + "[" * 9999 + '"' + ",[]" * 9999 + "]").encode(encoding))[-1] == []
    with pytest.raises(ValueError, match="JSON is nested too deeply"):
        parse_untrusted_json(('["\\"","\\\\",' + "[" * 600 + "]" * 601).encode(encoding))


def test_integer_too_long_for_a_float_is_refused() -> None:
    assert parse_untrusted_json(f'[{2**256}, "{"9" * 400}"]')[0] == 2**256
    with pytest.raises(ValueError, match="number is too long"):
        parse_untrusted_json("9" * 400)


def test_the_limits_are_500_levels_and_200_digits() -> None:
    assert parse_untrusted_json("[[]," + "[" * 499 + "]" * 500)
    with pytest.raises(ValueError, match="nested too deeply"):
        parse_untrusted_json('{"a":' + "[" * 500 + "]" * 500 + "}")
    assert parse_untrusted_json("9" * 200) == 10**200 - 1
    with pytest.raises(ValueError, match="too long"):
        parse_untrusted_json("9" * 201)
