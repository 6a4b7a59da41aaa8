"""Safe terminal output: other parties' text cannot control the terminal, and concurrent lines do not run together."""

import re
import traceback
from typing import TextIO

SCRIPT_OUTPUT_PREFIX = "[script] "
"""The mark before text that a training script has written."""
_CONTROL_CHARACTERS = re.compile(
    "[\x00-\x08\x0b-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
"""C0 and C1 controls except tab and line feed, line separators, direction marks, and surrogates, which UTF-8 lacks."""


def escape_control_characters(text: str) -> str:
    """Replace control characters with their Python escapes, such as `\\x1b`. Tabs and line feeds stay."""
    return _CONTROL_CHARACTERS.sub(lambda match: ascii(match[0])[1:-1], text)


def escape_to_single_line(text: str) -> str:
    """Escape control characters and line feeds, so that untrusted `text` cannot forge a line of this program's terminal
    output.
    """
    return escape_control_characters(text).replace("\n", "\\n")


def format_escaped_traceback() -> str:
    """Format the exception that is being handled. Its message may quote another site's input, so it is escaped."""
    return escape_control_characters(traceback.format_exc().rstrip())


def print_lines(*lines: str, file: TextIO | None = None, flush: bool = True) -> None:
    """Print `lines` with a single write.

    `print` writes the line break separately, so another thread's output can end up on the same line.
    """
    print("".join(f"{line}\n" for line in lines), end="", file=file, flush=flush)
