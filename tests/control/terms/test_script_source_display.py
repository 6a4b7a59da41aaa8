"""A review shows the code that Python runs."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from swarmp2p import ConfigError
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.script_source_display import (
    MAX_LINE_WIDTH,
    reject_deceptive_source_files,
    render_diff,
    render_source_lines_for_review,
)

COMMENT = "x = 1  # Windows ends lines with \\rprint('MARKER')\n"
CODE = COMMENT.replace("\\r", "\r")
TEXTS = st.text("a#\\rn \t\r\n\x0c\u202e↪◀␍", max_size=6)


@pytest.mark.parametrize("character", "\r\x0c\x00\x1b\x85\u200b\u202e\u2028\ufeff\u3164\U000e0041")
@pytest.mark.parametrize("name", ["train.py", "lib/model.py", "data.toml", "requirements-cpu.txt"])
def test_invisible_characters_are_refused(name, character):
    with pytest.raises(ConfigError, match=rf"program/{name} .*U\+{ord(character):04X}.* line 2, column 4"):
        reject_deceptive_source_files({name: f"x = 1\n# a{character}b\n".encode()})


def test_ordinary_text_is_accepted():
    reject_deceptive_source_files(
        {"train.py": "\ufeffif größe:\r\n\tprint('心臓\xa0❤️')\r\n".encode(), "table.csv": b"a\rb\x00"}
    )


@pytest.mark.parametrize(
    ("name", "data"),
    [("x.so", b""), ("x.cpython-311-x86_64-linux-gnu.so", b""), ("lib/x.so.1", b""), ("x.bin", b"\x7fELF")],
)
def test_compiled_code_is_refused(name, data):
    with pytest.raises(ConfigError, match="is compiled code"):
        reject_deceptive_source_files({name: data})


@pytest.mark.parametrize("name", ["swarmp2p.py", "swarmp2p/__init__.py"])
def test_no_file_shadows_the_package(name):
    with pytest.raises(ConfigError, match="would be imported instead of the swarmp2p package"):
        reject_deceptive_source_files({name: b""})


def test_carriage_return_is_distinguished_from_its_escape():
    assert render_source_lines_for_review(COMMENT) == [COMMENT.rstrip()]
    assert render_source_lines_for_review(CODE)[0].endswith("◀ this line contains U+000D in column 34")


@settings(max_examples=300)
@given(TEXTS, TEXTS)
def test_a_diff_shows_every_difference(old, new):
    lines = render_diff(old, new, "a", "b")[2:]
    removed, added = ([line[1:] for line in lines if line[0] in (sign, " ")] for sign in "-+")
    assert (removed == added) == (old == new)
    assert all(line.replace("\t", "").isprintable() for line in lines)


@pytest.mark.parametrize("padding", [" " * 500, "\t" * 40])
def test_no_code_hides_beyond_the_right_edge(padding):
    lines = render_source_lines_for_review(f"x = 1{padding}; send()")
    assert max(len(line.expandtabs()) for line in lines) <= MAX_LINE_WIDTH + 2
    assert lines[-1].startswith("↪ ")
    assert lines[-1].endswith("send()")


def test_an_empty_file_appears_in_the_diff():
    before = TrainingScriptBundle({"train.py": b""})
    assert (
        TrainingScriptBundle({"train.py": b"", "lib/__init__.py": b""}).diff(before)
        == "lib/__init__.py is new (empty file)."
    )
