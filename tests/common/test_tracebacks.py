"""Tracebacks of errors that the public API raises in user code."""

import traceback

import pytest

from swarmp2p import ConfigError
from swarmp2p.common.tracebacks import simplify_user_facing_errors


@pytest.mark.parametrize("grouped", [False, True])
def test_a_traceback_has_the_users_own_lines_only(grouped: bool) -> None:
    program = compile("""def deep(): fail()
@plain_errors()
def door(): deep()""", "library.py", "exec")  # fmt: skip

    def fail() -> None:
        error = ConfigError("No.", "Do.")
        raise ExceptionGroup("", [error]) if grouped else error

    names = {"__name__": "swarmp2p.made_up", "fail": fail, "plain_errors": simplify_user_facing_errors}
    exec(program, names)
    with pytest.raises(ConfigError) as caught:
        names["door"]()  # type: ignore[operator]
    shown = [line.name for line in traceback.extract_tb(caught.value.__traceback__)]
    assert "deep" not in shown
    if not grouped:
        assert shown == ["test_a_traceback_has_the_users_own_lines_only", "fail"]
