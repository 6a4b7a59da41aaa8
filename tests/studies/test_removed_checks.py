"""The test with a dishonest site fails when any one of the checks is removed."""

import inspect
import textwrap
from types import CodeType

import pytest

from tests.studies.removed_checks import REMOVED_CHECKS

pytestmark = pytest.mark.integration


@pytest.mark.parametrize(
    ("attack", "function", "check", "replacement"),
    [(attack, *check) for attack, checks in REMOVED_CHECKS.items() for check in checks],
)
def test_an_attack_succeeds_when_one_check_is_removed(play, monkeypatch, caplog, attack, function, check, replacement):
    caplog.set_level("CRITICAL")  # Without a check, the log may hold lone surrogates, which crash pytest-xdist.
    function = inspect.unwrap(function)
    source = textwrap.dedent(inspect.getsource(function))
    assert source.count(check) == 1
    module = compile(source.replace(check, replacement), "<check removed>", "exec")
    (code,) = (item for item in module.co_consts if isinstance(item, CodeType) and item.co_name == function.__name__)
    monkeypatch.setattr(function, "__code__", code)
    with pytest.raises(ExceptionGroup) as failure:
        play(attack)
    assert not failure.group_contains((NameError, TypeError, AttributeError))
