"""The one step that turns exact results into tables and curves that may be published."""

from swarmp2p.control.terms.summary import SWARM_PURPOSE_PLACEHOLDER_PREFIX
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report import narrative
from swarmp2p.statistics.report.cohort_tables import describe_cohort
from swarmp2p.statistics.report.content import Block, Notice, Publication
from swarmp2p.statistics.report.published_counts import PublishedCounts
from swarmp2p.statistics.report.regression_tables import RegressionTables
from swarmp2p.statistics.report.survival_tables import describe_cox_model, describe_survival

_TITLES_BY_SETTINGS_SECTION = {
    "cohort": narrative.COHORT,
    "regression": narrative.REGRESSION,
    "survival": narrative.SURVIVAL,
}


def prepare_publication(results: StatisticsResults) -> Publication:
    """Return the tables, curves and text of all analyses, with small counts suppressed.

    The sections are prepared in order, and a later one withholds every count that would reveal a cell of an earlier one.
    """
    published = PublishedCounts(results.min_count)
    sections: dict[str, list[Block]] = {}
    if results.cohort:
        sections[narrative.COHORT] = [*describe_cohort(results, results.cohort, published)]
    if results.regression:
        tables = RegressionTables(results, results.regression, published)
        sections[narrative.REGRESSION] = [*tables.describe_model()]
        sections[narrative.PERFORMANCE] = [*tables.describe_performance()]
        sections[narrative.VALIDATION] = [*tables.describe_held_out_sites()]
    if results.survival and (settings := results.plan.settings.survival):
        sections[narrative.SURVIVAL] = [*describe_survival(results, results.survival, settings, published)]
        if results.survival.cox:
            sections[narrative.COX] = [*describe_cox_model(results, results.survival.cox, settings, published)]
    sections = {title: blocks for title, blocks in sections.items() if blocks}
    appendix: dict[str, list[Block]] = {
        narrative.METHODS: [narrative.write_methods(results)],
        "What participants could learn": [*narrative.list_disclosures(results)],
        "TRIPOD+AI checklist": [narrative.build_checklist(sections)],
    }
    for section, error in results.errors.items():
        sections[_TITLES_BY_SETTINGS_SECTION[section]] = [Notice(f"This analysis has no result. {error}")]
    summary = f"These results cover the rows of all participating sites: {', '.join(results.site_names)}."
    purpose = "" if results.purpose.startswith(SWARM_PURPOSE_PLACEHOLDER_PREFIX) else results.purpose
    return Publication(results.title or "Federated statistics", purpose, summary, sections, appendix)
