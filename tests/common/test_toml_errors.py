"""A TOML error names the cause when the faulty line looks correct."""

import pytest

from swarmp2p.common.files import parse_toml
from swarmp2p.core.errors import ConfigError


@pytest.mark.parametrize(
    ("line", "cause", "hint"),
    [
        ("factor =\xa038.67", "U+00A0 (no-break space)", "ordinary space"),
        ("factor\u202f= 1", "U+202F", "ordinary space"),
        ("factor = 1\u200b", "U+200B (zero width space)", "invisible"),
        ("factor = \u22121", "U+2212 (minus sign)", "ASCII"),
        ("name = \u201cage\u201d", "U+201C", "straight"),
        ("name = \u201eage\u201c", "U+201E", "straight"),
        ('name = "age\u201d', "U+201D", "straight"),
        ("name = 'age\u2019", "U+2019", "straight"),
        ("größe = 1", "U+00F6", "double quotes"),
        ("factor = 38,67", "comma", "decimal point"),
        (r'file = "C:\data\t.csv"', "backslash", "forward slashes"),
        (r'file = "C:\Users\t.csv"', "backslash", "forward slashes"),
    ],
)
@pytest.mark.parametrize("after", ["", "\n", "\r\nlast = 1\r\n"])
def test_the_hidden_cause_is_named(line, cause, hint, after):
    with pytest.raises(ConfigError) as caught:
        parse_toml(f"first = 1\n{line}{after}", "own.toml")
    assert cause in caught.value.args[0]
    assert hint in caught.value.hint


def test_characters_in_valid_strings_and_comments_are_not_blamed():
    with pytest.raises(ConfigError) as caught:
        parse_toml('# \u201cnote\u201d\nname = "a\xa0b" oops\n', "own.toml")
    assert "U+" not in str(caught.value)
    assert caught.value.hint == "Fix the syntax error in that line."
