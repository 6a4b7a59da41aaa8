"""Links each name in the tables of docs/reference/python.md to its signature. `zensical.toml` loads this module."""

import re

from api_overview import TABLE_ROW, read_sections
from markdown import Extension, Markdown
from markdown.preprocessors import Preprocessor
from pages import anchor

TARGETS = {
    path: f"python/{section.page}#{anchor(label)}"
    for section in read_sections()
    for path, label in section.labels.items()
}


def _link_row(row: re.Match[str]) -> str:
    name, module = row.groups()
    return f"| [`{name}`]({TARGETS[f'{module}.{name}']}) | `{module}` |"


class ApiTableLinks(Preprocessor):
    """The preprocessor that adds the links."""

    def run(self, lines: list[str]) -> list[str]:
        return [TABLE_ROW.sub(_link_row, line) for line in lines]


class SiteExtension(Extension):
    """The Markdown extension that installs `ApiTableLinks`."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        md.preprocessors.register(ApiTableLinks(md), "api_table_links", 10)
