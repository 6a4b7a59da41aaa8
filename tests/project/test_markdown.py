"""Escaped text from other parties can always be printed and saved."""

from swarmp2p.common.terminal import escape_control_characters
from swarmp2p.project.reviews.markdown import code_block, code_span, escape_plain_text


def test_lone_surrogates_are_escaped() -> None:
    text = "a\ud800b\udfff"
    for escaped in (escape_control_characters(text), escape_plain_text(text), code_span(text), code_block([text])[1]):
        assert b"\\ud800" in escaped.encode()
