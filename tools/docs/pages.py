"""Markdown helpers for the generated pages, and the command line that writes or checks them."""

import argparse
import re
import sys
import textwrap
from collections.abc import Callable, Mapping
from pathlib import Path

DOCS = Path(__file__).resolve().parents[2] / "docs"
REFERENCE = DOCS / "reference"
LINE_LENGTH = 120
_CODE = re.compile(r"(```.*?```|`[^`]*`)", re.DOTALL)
_SPACE_BEFORE_BULLET = re.compile(r" (?=[-+*] )")
"""A space at which a line must not break, because the next one would start a list."""
_PAGE_PATH = re.compile(r"\bdocs/([\w/-]+\.md)(#[\w-]+)?")


def wrap(text: str, indent: str = "") -> str:
    """Wrap each paragraph, and start its further lines with `indent`. A table keeps its lines."""
    return "\n\n".join(part if part.startswith("|") else _wrap_paragraph(part, indent) for part in text.split("\n\n"))


def _wrap_paragraph(paragraph: str, indent: str) -> str:
    wrapper = textwrap.TextWrapper(
        LINE_LENGTH, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )
    line = _SPACE_BEFORE_BULLET.sub("\0", " ".join(paragraph.split()))
    return wrapper.fill(line).replace("\0", " ")


def anchor(heading: str) -> str:
    """Return the anchor that GitHub and the site give a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def code_block(language: str, code: str) -> str:
    """Return a fenced block that the manual's tests do not run."""
    return f"```{language} picture\n{code}\n```"


def to_markdown(text: str, path_to_docs: str) -> str:
    """Convert a docstring or a help text: link the `docs/...md` paths, and escape what would count as markup."""

    def link(match: re.Match[str]) -> str:
        title = re.findall(r"^# (.*)", (DOCS / match[1]).read_text(encoding="utf-8"), re.MULTILINE)[0]
        return f"[{title}]({path_to_docs}/{match[1]}{match[2] or ''})"

    def convert(part: str) -> str:
        if part.startswith("```"):
            return re.sub(r"\A```(\w*)", lambda fence: f"```{fence[1] or 'text'} picture", part)
        if part.startswith("`"):
            return part
        escaped = re.sub(r"[\[\]]|(?<=\S)\*|\*(?=\S)", r"\\\g<0>", part).replace("<", "&lt;")
        return _PAGE_PATH.sub(link, escaped)

    return "".join(map(convert, _CODE.split(text)))


def require_up_to_date(pages: Mapping[Path, str], command: str) -> None:
    """Exit with an error if a file differs from its text in `pages`. `command` is the one that writes them."""
    stale = [path for path, text in pages.items() if not path.exists() or path.read_text(encoding="utf-8") != text]
    if stale:
        names = ", ".join(str(path.relative_to(DOCS.parent)) for path in stale)
        sys.exit(f"error: These generated pages are out of date: {names}. Run: {command}")


def write_or_check(render: Callable[[], Mapping[Path, str]], command: str) -> None:
    """Write the pages that `render` returns, or only compare them if the command line has `--check`."""
    parser = argparse.ArgumentParser(description="Generate pages of the reference.")
    parser.add_argument("--check", action="store_true", help="fail if a page is out of date, and write nothing")
    if parser.parse_args().check:
        require_up_to_date(render(), command)
        return
    for path, text in render().items():
        path.write_text(text, encoding="utf-8")
