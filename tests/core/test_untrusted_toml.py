"""TOML from other sites is parsed in bounded time and memory."""

import tomllib

import pytest

from swarmp2p.core.untrusted_toml import TomlLimitError, parse_untrusted_toml

EXCESSIVE = {
    "dotted key": "a." * 16 + "a = 1",
    "quoted dotted key": "\"a\" . '#'\t." * 8 + "a = 1",
    "nested arrays": "a = " + "[" * 17 + "]" * 17,
    "nested tables": "a = " + "{a=" * 17 + "1" + "}" * 17,
    "hexadecimal number": "a = 0x" + "f" * 300,
    "negative number": "a = -" + "1_" * 300 + "1",
    "many tables": "a = [" + "{}," * 200 + "]",
    "long text": f"a = '{'x' * 4096}'",
    "surrogate": "a = '\ud800'",
}
STRINGS = ['""', '"\\""', '"\\\\"', "'\\'", "'\"'", '"#"', '"""a""""', '"""\\""""', "'''\n'''''", "\"'''\"", "']]]'"]


@pytest.mark.parametrize("name", EXCESSIVE)
def test_no_string_or_comment_hides_an_exceeded_limit(name: str) -> None:
    for string in STRINGS:
        assert parse_untrusted_toml(f"s = {string}")
        with pytest.raises(TomlLimitError):
            parse_untrusted_toml(f"# '''\nt = {{ s = {string}, {EXCESSIVE[name]} }}", max_length=4096)


@pytest.mark.parametrize("quote", ['"', "'", '"""', "'''"])
def test_limits_ignore_the_content_of_strings_and_comments(quote: str) -> None:
    content = "a." * 99 + "[" * 99 + "9" * 999
    text = f"{'a.' * 15}a = {quote}{content}{quote} # {content}\nb = [{'0.5, ' * 99}]"
    assert parse_untrusted_toml(text) == tomllib.loads(text)


@pytest.mark.parametrize(
    ("largest", "excessive"),
    [
        ("#" * 2048, "#" * 2049),
        ("a = " + "[" * 16 + "]" * 16, "a = " + "[" * 17 + "]" * 17),
        ("a = [" + "{}," * 63 + "]", "a = [" + "{}," * 64 + "]"),
    ],
    ids=["length", "depth", "tables"],
)
def test_a_text_may_reach_each_limit(largest: str, excessive: str) -> None:
    assert parse_untrusted_toml(largest, max_length=2048) == tomllib.loads(largest)
    with pytest.raises(TomlLimitError):
        parse_untrusted_toml(excessive, max_length=2048)
