"""The report of the built-in analyses: one HTML page, with CSV tables and SVG figures. It needs the `statistics` extra."""

import math
import re
from importlib.resources import files
from pathlib import Path

import jinja2
from markupsafe import Markup

from swarmp2p.common.csv_output import format_csv
from swarmp2p.common.files import write_atomically, write_file_readable_by_others
from swarmp2p.core.version import VERSION
from swarmp2p.reporting.html_report import REPORT_PAGE_FILE
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report.content import NOT_FOR_PUBLICATION, Notice, Plot, Table
from swarmp2p.statistics.report.figures import render_plot
from swarmp2p.statistics.report.publication import prepare_publication

TIDY_DIGITS = 8


def render_report(results: StatisticsResults, *, exact: bool = False) -> dict[str, str]:
    """Return the text of the files that `write_report` writes, by name."""
    publication = prepare_publication(results, exact=exact)
    sections = {**publication.results, **publication.appendix}
    blocks = [block for blocks in sections.values() for block in blocks]
    tables = {block.name: _export_table(block) for block in blocks if isinstance(block, Table)}
    figures = {block.name: render_plot(block, exact=exact) for block in blocks if isinstance(block, Plot)}
    prefix = f"{NOT_FOR_PUBLICATION} ".replace(" ", "_") * exact
    environment = jinja2.Environment(
        autoescape=True, undefined=jinja2.StrictUndefined, trim_blocks=True, lstrip_blocks=True
    )
    environment.tests |= {
        "table": lambda block: isinstance(block, Table),
        "plot": lambda block: isinstance(block, Plot),
        "notice": lambda block: isinstance(block, Notice),
    }
    page = environment.from_string((files(__package__) / "page" / REPORT_PAGE_FILE).read_text(encoding="utf-8")).render(
        publication=publication,
        sections=sections,
        shared_style=_read_shared_style(),
        tables=tables,
        figures=figures,
        prefix=prefix,
        version=VERSION,
    )
    exports = (*tables.values(), *figures.values())
    return {REPORT_PAGE_FILE: page} | {prefix + name: text for export in exports for name, text in export.items()}


def write_report(results: StatisticsResults, directory: str | Path, *, exact: bool = False) -> Path:
    """Write the report's page, its tables as CSV files, and its figures as SVG files.

    Args:
        results: The exact results.
        directory: The directory for the files, which is created if necessary. The files of an earlier report in it are
            removed, because they could show what this report redacts.
        exact: Whether to show all counts as they are. The files are then private, and marked as not for publication.

    Returns:
        The path of the page.
    """
    directory, texts = Path(directory), render_report(results, exact=exact)
    directory.mkdir(parents=True, exist_ok=True)
    page = directory / REPORT_PAGE_FILE
    earlier = page.read_text(encoding="utf-8", errors="replace") if page.is_file() else ""
    for name in {*re.findall(r'<a href="(\w+\.(?:csv|svg))" data-table>', earlier)} - texts.keys():
        (directory / name).unlink(missing_ok=True)
    for name, text in texts.items():
        (write_atomically if exact else write_file_readable_by_others)(directory / name, text.encode())
    return page


def _export_table(table: Table) -> dict[str, str]:
    texts = {f"{table.name}.csv": format_csv([table.head, *(map(_use_minus_signs, row) for row in table.rows)])}
    if head := [*dict.fromkeys(key for record in table.tidy for key in record)]:
        rows = ([_format_tidy_value(record.get(key)) for key in head] for record in table.tidy)
        texts[f"{table.name}_tidy.csv"] = format_csv([head, *rows])
    return texts


def _use_minus_signs(cell: str) -> str:
    """Keep a spreadsheet from taking "-1.2 (-2.0 to -0.4)" for a formula, without a visible apostrophe."""
    return re.sub(r"(?<!\w)-(?=\d)", "\N{MINUS SIGN}", cell) if re.match(r"-\d\S* ", cell) else cell


def _format_tidy_value(value: str | float | None) -> str | float | None:
    if isinstance(value, float):
        return f"{value:.{TIDY_DIGITS}g}" if math.isfinite(value) else None
    return value


def _read_shared_style() -> Markup:
    """Return the style sheet of the training report, so that both reports look alike."""
    template = (files("swarmp2p.reporting") / "report" / REPORT_PAGE_FILE).read_text(encoding="utf-8")
    return Markup(template.partition("<style>")[2].partition("</style>")[0])
