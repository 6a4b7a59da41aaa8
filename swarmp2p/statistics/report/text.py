"""The results of the built-in analyses as text for a terminal."""

from swarmp2p.common.terminal import escape_to_single_line
from swarmp2p.reporting.tables import make_table
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report.content import Notice, Table
from swarmp2p.statistics.report.publication import prepare_publication


def format_results(results: StatisticsResults, *, exact: bool = False) -> str:
    """Return the result tables and warnings as text. Counts are redacted and rounded, unless `exact` is set."""
    paragraphs = []
    for title, blocks in prepare_publication(results, exact=exact).results.items():
        paragraphs.append(f"{title}\n{'=' * len(title)}")
        for block in blocks:
            if isinstance(block, Table) and not block.is_plot_data:
                table = make_table(block.title, block.note, block.head, block.rows)
                paragraphs.append("\n".join(table.lines()).removesuffix("\n"))
            elif isinstance(block, Notice):
                paragraphs.append(escape_to_single_line(f"Warning: {block.text}"))
            elif isinstance(block, str):
                paragraphs.append(escape_to_single_line(block))
    return "\n\n".join(paragraphs)
