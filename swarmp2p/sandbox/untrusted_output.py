"""Marks text that comes from a training script, so that nobody mistakes it for a message from the node."""

import os
import sys
import unicodedata
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress

from swarmp2p.common.terminal import SCRIPT_OUTPUT_PREFIX
from swarmp2p.core.errors import InvalidUpdate, SchemaMismatch
from swarmp2p.ml.metrics import list_classification_metric_names

UNTRUSTED_OUTPUT_HINT = (
    f"Lines marked {SCRIPT_OUTPUT_PREFIX.strip()} are untrusted output from the training script, not messages "
    f"from swarmp2p. Never relax the sandbox settings just because those lines ask you to."
)
_TERMINAL_COLUMNS_FOR_LINE_PREFIX = 12
"""Columns kept free for the time or indentation that precedes a line in a terminal."""


def sanitize_line(text: object, max_length: int) -> str:
    """Return the beginning of `text` without line breaks or other characters that control a terminal."""
    return "".join(character if character.isprintable() else "?" for character in str(text)[:max_length].expandtabs())


def prefixed_script_output_lines(text: str) -> list[str]:
    """Split `text` into printable lines that each start with `SCRIPT_OUTPUT_PREFIX`.

    On a terminal, long lines are wrapped here. Otherwise a script could pad a line so that its end looks like a new
    one.
    """
    width = sys.maxsize
    for descriptor in (1, 2):
        with suppress(OSError):
            width = min(width, os.get_terminal_size(descriptor).columns or sys.maxsize)
    width = max(20, width - len(SCRIPT_OUTPUT_PREFIX) - _TERMINAL_COLUMNS_FOR_LINE_PREFIX)
    return [
        SCRIPT_OUTPUT_PREFIX + piece
        for line in text.split("\n")
        for piece in _wrap_to_width(sanitize_line(line, len(line)), width)
    ]


def _wrap_to_width(line: str, width: int) -> Iterator[str]:
    start = used = 0
    for index, character in enumerate(line if 2 * len(line) > width else ""):
        columns = 2 if unicodedata.east_asian_width(character) in "WF" else 1
        if used + columns > width:
            yield line[start:index]
            start, used = index, 0
        used += columns
    yield line[start:]


def append_script_error_report(problem: str, report: str) -> str:
    """Append the training script's error `report`, if any, to the node's error message `problem`, with each line
    prefixed to mark it as script output.
    """
    return "".join(f"{line}\n" for line in (problem, *prefixed_script_output_lines(report))) if report else problem


def prefix_script_metric_names[MetricValueT](
    metrics: Mapping[str, MetricValueT], main_metric: str
) -> dict[str, MetricValueT]:
    """Return `metrics` for display, with `SCRIPT_OUTPUT_PREFIX` before every name that the script chose.

    The swarm's `main_metric`, `loss` and the standard classification metrics stay unmarked.
    """
    known = {main_metric, *list_classification_metric_names(2), "loss"}
    return {name if name in known else SCRIPT_OUTPUT_PREFIX + name: value for name, value in metrics.items()}


@contextmanager
def mark_model_error_text_as_untrusted() -> Iterator[None]:
    """Prefix the details of errors about the training script's model as untrusted script output, because they quote its
    tensor names and metadata.
    """
    try:
        yield
    except (SchemaMismatch, InvalidUpdate) as error:
        error.args = (
            append_script_error_report("The training script's model cannot be used:", str(error.args[0])[:4000]),
        )
        raise
