"""The prose of a report: the methods, what participants could learn, and the reporting checklist."""

from collections.abc import Collection, Iterator

from swarmp2p.core.version import VERSION
from swarmp2p.reporting.tripod import TRIPOD_CREDIT, build_tripod_checklist
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.report.content import Table

COHORT, REGRESSION, PERFORMANCE = "Participants", "Regression model", "Performance"
VALIDATION, SURVIVAL, COX, METHODS = "Leave-one-site-out validation", "Survival", "Cox model", "Methods"
_ITEMS_BY_SECTION = {
    COHORT: ("20b",),
    COX: ("12b", "21"),
    REGRESSION: ("12b", "21", "22"),
    PERFORMANCE: ("15", "23a"),
    VALIDATION: ("12a", "12d", "23b"),
}


def write_methods(results: StatisticsResults) -> str:
    """Return a paragraph for the methods section of a paper."""
    return " ".join(_list_method_sentences(results))


def _list_method_sentences(results: StatisticsResults) -> Iterator[str]:
    settings = results.plan.settings
    yield (
        f"The data of {results.plan.sites} sites were analyzed with swarmp2p {VERSION}, without "
        "pooling individual records. Each site computed sums over its own rows, and these sums were added "
        f"{'with' if results.masked else 'without'} secure aggregation."
    )
    if results.cohort:
        yield (
            "Numeric variables are described by their mean, standard deviation and quartiles (inverse of the empirical "
            "distribution function, to four significant digits), and categorical variables by counts and percentages."
        )
    if model := results.regression:
        family = model.family.replace("poisson", "Poisson")
        fit = f"with a ridge penalty of {model.ridge:g}" if model.ridge else "without a penalty"
        effects = (
            " and a fixed effect for each site" if settings.regression and settings.regression.site_effects else ""
        )
        yield f"A {family} regression of {model.outcome} was fitted to the complete cases, {fit}{effects}."
        if not model.ridge:
            tests = "t" if model.family == "linear" else "Wald"
            yield f"Its coefficients have 95% {tests} intervals and two-sided p-values, from model-based standard errors."
        yield f"Its apparent performance was measured by {', '.join(model.performance.metrics)}."
        if model.family == "logistic":
            yield f"A predicted risk of at least {model.threshold:g} counted as positive."
        if model.held_out:
            yield "For internal-external validation, each site in turn was left out of the fit and used for evaluation."
    if results.survival and settings.survival:
        yield (
            f"Survival was estimated by the Kaplan-Meier method on a time grid spaced by {settings.survival.interval:g}, "
            f"with follow-up censored at {settings.survival.horizon:g}, and with Greenwood intervals on the log(-log) scale."
        )
        if results.survival.kaplan_meier.log_rank:
            yield "Groups were compared by the log-rank test, with and without stratification by site."
        if cox := results.survival.cox:
            yield (
                f"A Cox proportional hazards model{', stratified by site,' * cox.stratified} was fitted to the "
                f"complete cases, with {cox.ties.title()}'s method for ties"
                f"{f' and a ridge penalty of {cox.ridge:g}' * bool(cox.ridge)}. "
                "Its discrimination was measured by Harrell's C-index within sites."
            )
    yield f"Counts from 1 to {results.min_count - 1}, and values from which they would follow, were suppressed or merged."


def list_disclosures(results: StatisticsResults) -> Iterator[str]:
    """Yield paragraphs on what the participants of the analysis, and the readers of the report, could learn."""
    yield (
        "No individual record was transmitted. Every participant received the exact totals over all sites, including the "
        "small counts that this report suppresses. A total over very few rows can reveal the values of those rows."
    )
    if results.masked:
        yield (
            "Secure aggregation hid each site's own sums. Participants who work together can still subtract their sums "
            "from the totals, and so learn the combined sums of the remaining sites."
        )
    else:
        yield "The sums were added without secure aggregation, so every participant could read each site's own sums."
    if results.cohort:
        yield (
            "The cohort totals include fine histograms around five quantiles of each numeric column. Near those "
            "quantiles, they show which values occur, to four significant digits, but not in which rows."
        )
        if results.cohort.by_site:
            yield (
                "The described sites sent their own figures, without their small counts. Participants can compute such "
                "a count from the exact totals if no other site has withheld the same cell."
            )
    if results.regression and results.regression.held_out:
        yield (
            "The leave-one-site-out validation revealed all of each site's regression sums to the participants, as the "
            "difference between the totals with and without that site."
        )
    if results.regression and results.regression.site_sizes:
        yield "Participants learned each site's exact numbers of analyzed rows and events, and any results for that site."
    if results.survival:
        yield "Participants learned the exact numbers of events and censored rows at every point of the time grid."
        if results.survival.cox and not results.survival.cox.stratified:
            yield (
                "The Cox model is not stratified by site, so participants could compute the predictors of any row that "
                "was the only one to leave the risk set at its time."
            )
    yield (
        f"This report protects counts from 1 to {results.min_count - 1} against readers who see only this report and its "
        "files. Zeros are shown unless they would reveal such a count. The report is not differentially private, and a "
        "second report on overlapping rows can reveal small counts by subtraction."
    )


def build_checklist(sections: Collection[str]) -> Table:
    """Return the TRIPOD+AI checklist for a report that has the given sections."""
    covered = {item: title for title, items in _ITEMS_BY_SECTION.items() if title in sections for item in items}
    if REGRESSION in sections or COX in sections:
        covered |= dict.fromkeys(("11", "12c", "12e"), METHODS)
    head = ["item", "topic", "section of this report"]
    return Table("tripod", "", head, build_tripod_checklist(covered), TRIPOD_CREDIT)
