"""The report of the built-in analyses: one HTML page, and each table as a CSV file. It needs the `statistics` extra."""

import re
from importlib.resources import files
from pathlib import Path

import jinja2
from markupsafe import Markup

from swarmp2p.common.csv_output import format_csv
from swarmp2p.common.project_dir import write_file_readable_by_others
from swarmp2p.core.version import VERSION
from swarmp2p.reporting.html_report import REPORT_PAGE_FILE
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report.content import Notice, Plot, Table
from swarmp2p.statistics.report.figures import render_plot
from swarmp2p.statistics.report.publication import prepare_publication


def render_report(results: StatisticsResults) -> dict[str, str]:
    """Return the text of the report's page and of its CSV files, by file name. Small counts are suppressed."""
    publication = prepare_publication(results)
    sections = {**publication.results, **publication.appendix}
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
        render_plot=lambda plot: [*map(Markup, render_plot(plot))],
        version=VERSION,
    )
    tables = [block for blocks in sections.values() for block in blocks if isinstance(block, Table)]
    return {REPORT_PAGE_FILE: page} | {f"{table.name}.csv": format_csv([table.head, *table.rows]) for table in tables}


def write_report(results: StatisticsResults, directory: str | Path) -> Path:
    """Write the report's page and its CSV files, all of which may be published.

    Args:
        results: The exact results. Their small counts are suppressed.
        directory: The directory for the files, which is created if necessary. The tables of an earlier report in it are
            removed, because they could show what this report suppresses.

    Returns:
        The path of the page.
    """
    directory, texts = Path(directory), render_report(results)
    directory.mkdir(parents=True, exist_ok=True)
    page = directory / REPORT_PAGE_FILE
    earlier = page.read_text(encoding="utf-8", errors="replace") if page.is_file() else ""
    for name in {*re.findall(r'<a href="(\w+\.csv)" data-table>', earlier)} - texts.keys():
        (directory / name).unlink(missing_ok=True)
    for name, text in texts.items():
        write_file_readable_by_others(directory / name, text)
    return page


def _read_shared_style() -> Markup:
    """Return the style sheet of the training report, so that both reports look alike."""
    template = (files("swarmp2p.reporting") / "report" / REPORT_PAGE_FILE).read_text(encoding="utf-8")
    return Markup(template.partition("<style>")[2].partition("</style>")[0])
