"""Safe parsing of untrusted TOML, which may be crafted to crash or exhaust the process that reads it."""

import re
import tomllib
from typing import Any

from swarmp2p.core.untrusted_json import MAX_NUMBER_LENGTH, nesting_depth

MAX_TOML_LENGTH = 16 << 20
"""The default limit in characters. It leaves room for a data dictionary with 100,000 columns."""
MAX_TOML_DEPTH = 16
"""The most parts in a dotted key, whose memory cost is quadratic, and the deepest nesting of brackets."""
_LENGTH_PER_TABLE = 32
"""The share of the length limit that allows one table. Two characters can open a table that costs the parser 1 kB."""

# Every alternative also matches if it is never closed, which keeps the search linear.
_STRING_OR_COMMENT = re.compile(
    r""""{3}.*?(?:"{3,5}|\Z)|'{3}.*?(?:'{3,5}|\Z)|"[^"\n]*"?|'[^'\n]*'?|#[^\n]*""", re.DOTALL
)
_DEEP_KEY = re.compile(rf"\.(?:[\w \t-]+\.){{{MAX_TOML_DEPTH - 1}}}")
_LONG_NUMBER = re.compile(rf"\b\d[\w.+-]{{{MAX_NUMBER_LENGTH}}}")


class TomlLimitError(ValueError):
    """The text was refused before its syntax was checked."""


def parse_untrusted_toml(text: str, max_length: int = MAX_TOML_LENGTH) -> dict[str, Any]:
    """Parse TOML like `tomllib.loads`, in time and memory that are at most proportional to `max_length`.

    Raises:
        ValueError: If the text is not valid TOML, or exceeds a limit on size, depth or number length.
    """
    if len(text) > max_length:
        raise TomlLimitError(f"the text is longer than {max_length:,} characters")
    if re.search("[\ud800-\udfff]", text):
        raise TomlLimitError("the text contains a lone surrogate, which is not valid Unicode")
    structure = _STRING_OR_COMMENT.sub("_", text.replace("\\\\", "__").replace('\\"', "__"))
    if _DEEP_KEY.search(structure):
        raise TomlLimitError(f"a dotted key has more than {MAX_TOML_DEPTH} parts")
    if _LONG_NUMBER.search(structure):
        raise TomlLimitError(f"a number is longer than {MAX_NUMBER_LENGTH} characters")
    if nesting_depth(structure.encode()) > MAX_TOML_DEPTH:
        raise TomlLimitError(f"arrays or tables are nested more than {MAX_TOML_DEPTH} levels deep")
    if sum(map(structure.count, ".[{")) > (max_tables := max_length // _LENGTH_PER_TABLE):
        raise TomlLimitError(f"the text has more than {max_tables:,} tables, arrays and decimal numbers")
    return tomllib.loads(text)
