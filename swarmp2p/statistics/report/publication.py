"""The one step that turns exact results into tables and curves that may be published."""

from collections.abc import Iterable, Iterator

from swarmp2p.control.terms.summary import SWARM_PURPOSE_PLACEHOLDER_PREFIX
from swarmp2p.statistics.analyses.regression_result import RegressionResult
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report import narrative
from swarmp2p.statistics.report.cohort_tables import describe_cohort
from swarmp2p.statistics.report.content import NOT_FOR_PUBLICATION, Block, Notice, Publication
from swarmp2p.statistics.report.disclosure import EXACT, Disclosure
from swarmp2p.statistics.report.flow_table import describe_flow
from swarmp2p.statistics.report.regression_tables import RegressionTables
from swarmp2p.statistics.report.survival_tables import describe_cox_model, describe_survival

EXACT_WARNING = f"{NOT_FOR_PUBLICATION}. These exact results include small counts that can identify patients."


def prepare_publication(results: StatisticsResults, *, exact: bool = False) -> Publication:
    """Return the tables, curves and text of all analyses. Counts are redacted and rounded, unless `exact` is set."""
    rules = EXACT if exact else Disclosure(results.min_count, results.plan.settings.exact_counts)
    sections = {title: blocks for title, content in _list_sections(results, rules) if (blocks := [*content])}
    appendix: dict[str, list[Block]] = {
        narrative.METHODS: [narrative.write_methods(results, rules)],
        "What participants could learn": [*narrative.list_disclosures(results, rules)],
        "TRIPOD+AI checklist": [narrative.build_checklist(sections)],
    }
    for key, error in results.errors.items():
        title = {"cohort": narrative.COHORT, "survival": narrative.SURVIVAL}.get(key) or narrative.title_model(key)
        sections[title] = [Notice(f"This analysis has no result. {error}")]
    if exact:
        sections = {title: [Notice(EXACT_WARNING), *blocks] for title, blocks in sections.items()}
    summary = f"These results cover the rows of all participating sites: {', '.join(results.site_names)}."
    purpose = "" if results.purpose.startswith(SWARM_PURPOSE_PLACEHOLDER_PREFIX) else results.purpose
    title = f"{NOT_FOR_PUBLICATION}: " * exact + (results.title or "Federated statistics")
    return Publication(title, purpose, summary, sections, appendix)


def _list_sections(results: StatisticsResults, rules: Disclosure) -> Iterator[tuple[str, Iterable[Block]]]:
    yield narrative.FLOW, describe_flow(results, rules)
    if results.cohort:
        yield narrative.COHORT, describe_cohort(results, results.cohort, rules)
    for key in results.plan.settings.split():
        if key == "survival" and results.survival:
            yield narrative.SURVIVAL, describe_survival(results, results.survival, rules)
        if isinstance(model := results.all_models.get(key), RegressionResult):
            tables = RegressionTables(results, key, model, rules)
            yield narrative.title_model(key), tables.describe_model()
            yield narrative.title_model(key, narrative.PERFORMANCE), tables.describe_performance()
            yield narrative.title_model(key, narrative.VALIDATION), tables.describe_held_out_sites()
        elif model:
            yield narrative.title_model(key), describe_cox_model(results, key, model, rules)
