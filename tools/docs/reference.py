"""Generate the references of the commands, the Python API and the configuration, and the page of benchmarks.

Run `PYTHONPATH=.tools/docs .venv/bin/python tools/docs/reference.py [--check]`, after `make docs` has installed the
tools. With `--check`, nothing is written, and the script fails if a page is out of date.
"""

from pathlib import Path

import api_pages
import benchmark_page
import command_page
import configuration
from pages import write_or_check

COMMAND = "PYTHONPATH=.tools/docs .venv/bin/python tools/docs/reference.py"


def render_pages() -> dict[Path, str]:
    """Return the text of every generated page."""
    references = configuration.render_pages() | command_page.render_pages() | api_pages.render_pages()
    return references | benchmark_page.render_pages()


if __name__ == "__main__":
    write_or_check(render_pages, COMMAND)
