"""Formatting of TOML."""

import tomllib

from swarmp2p.common.toml_output import format_toml


def test_formatted_document_parses_to_the_same_values() -> None:
    text = "".join(map(chr, range(256))) + "😀"
    document = {"a.b": {text: text}, "values": [True, -1, 1e-7, float("inf"), ["UPPER"]]}
    assert tomllib.loads(format_toml(document)) == document
