"""Runs the code blocks of a documentation page, and reads its tables."""

import re
from pathlib import Path

from tests.reader.blocks import ROOT, Block, blocks_of
from tests.reader.following import reader_in

ON_EACH_CHANGE = ["docs/guides/training/embedding.md", "docs/guides/operations/run-a-node.md"]
"""interop/manual/test_pages.py follows these, and `make accept-manual` the others.

interop/manual/test_packages.py also follows the README on each change, with the package installed from a wheel.
"""


def blocks_to_follow(page: str) -> list[Block]:
    return list(blocks_of(ROOT / page))


def follow(page: str, folder: Path) -> None:
    """Run a page's code blocks in a new folder."""
    folder.mkdir(exist_ok=True)
    with reader_in(folder) as reader:
        reader.follow(blocks_to_follow(page))


def supported() -> set[tuple[str, str]]:
    """Modules and names in docs/reference/python.md."""
    text = (ROOT / "docs/reference/python.md").read_text(encoding="utf-8")
    return {(module, name) for name, module in re.findall(r"^\| `(\w+)` \| `([\w.]+)` \|", text, re.MULTILINE)}


def rows(page: str, heading: str) -> list[list[str]]:
    """Return the cells of the tables below a heading, without the header rows."""
    text = (ROOT / "docs" / page).read_text(encoding="utf-8").partition(f"{heading}\n")[2].partition("\n## ")[0]
    bodies = re.findall(r"^\|[-|]+\|\n((?:\|.*\n)+)", text, re.MULTILINE)
    return [
        [cell.strip() for cell in re.split(r"(?<!\\)\|", line)[1:-1]] for body in bodies for line in body.splitlines()
    ]
