"""The code blocks of a page."""

from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache
from pathlib import Path

from markdown_it import MarkdownIt
from markdown_it.token import Token

ROOT = Path(__file__).parents[2]
"""The checkout."""
LANGUAGES = {"bash", "python", "toml", "text"}
"""The languages that are run, parsed or compared. A block in any other language is a file to write."""
MARKS = {"runs", "after", "stop", "fails", "later", "checkout", "picture", "untried", "yes", "close"}


@dataclass(frozen=True)
class Block:
    """A code block and the annotations in its fence."""

    page: str
    line: int
    language: str
    marks: frozenset[str]
    file: str | None
    folders: tuple[str, ...]
    """The folders in which the block runs. The empty string is the page's own folder."""
    body: str

    def __str__(self) -> str:
        return f"{self.page}, line {self.line}"

    @property
    def problem(self) -> str | None:
        """The reason why this block cannot be tested, or None."""
        if not self.language:
            return "is indented, or has no language: write a fence, and behind it what the block is"
        if unknown := self.marks - MARKS:
            return f"has words that nobody knows: {', '.join(sorted(unknown))}"
        if self.language not in LANGUAGES and self.file is None and "untried" not in self.marks:
            return f"is {self.language}, which nobody runs: give it a file=NAME that another block uses"
        return None


@cache
def _parse(text: str) -> list[Token]:
    return MarkdownIt().parse(text)


def blocks_of(page: Path) -> Iterator[Block]:
    """All blocks of a Markdown file, in their order."""
    return blocks_in(page.read_text(encoding="utf-8"), str(page.relative_to(ROOT)))


def blocks_in(text: str, name: str) -> Iterator[Block]:
    """All blocks of a page's text, in their order."""
    for token in _parse(text):
        if token.type not in ("fence", "code_block"):
            continue
        language, *words = token.info.split() or [""]
        settings = dict(word.split("=", 1) for word in words if "=" in word)
        marks = frozenset(word for word in words if word.partition("=")[0] not in ("file", "in"))
        folders = tuple(settings.get("in", "").split(","))
        line = token.map[0] + 1 if token.map else 0
        yield Block(name, line, language, marks, settings.get("file"), folders, token.content)
