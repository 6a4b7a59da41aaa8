"""Reads the tables of docs/reference/python.md, which decide what the pages in docs/reference/python/ show."""

import re
from dataclasses import dataclass

from pages import REFERENCE

TABLE_ROW = re.compile(r"^\| `(\w+)` \| `(swarmp2p[\w.]*)` \|", re.MULTILINE)
_PAGE_LINK = re.compile(r"^\[Signatures and docstrings\]\(python/([\w-]+\.md)\)$", re.MULTILINE)


@dataclass(frozen=True)
class Section:
    """A section of the overview, and the page that shows its names."""

    title: str
    page: str
    is_experimental: bool
    """Whether the section's introduction says "is experimental"."""
    labels: dict[str, str]
    """The heading of each import path on the page. It is the name, with its module if that is ambiguous."""


def read_sections() -> list[Section]:
    """Return the sections of the overview in their order."""
    sections = []
    for text in (REFERENCE / "python.md").read_text(encoding="utf-8").split("\n## ")[1:]:
        rows = TABLE_ROW.findall(text)
        names = [name for name, _ in rows]
        labels = {}
        for name, module in rows:
            is_ambiguous = names.count(name) > 1 and module != "swarmp2p"
            labels[f"{module}.{name}"] = f"{module.rpartition('.')[2]}.{name}" if is_ambiguous else name
        (page,) = _PAGE_LINK.findall(text)
        title, _, introduction = text.partition("\n|")[0].partition("\n")
        sections.append(Section(title, page, "is experimental" in " ".join(introduction.split()), labels))
    return sections
