"""The prose of a report: the methods, what participants could learn, and the reporting checklist."""

from collections.abc import Collection, Iterator

from swarmp2p.control.terms.summary import join_with_and
from swarmp2p.core.version import VERSION
from swarmp2p.reporting.tripod import TRIPOD_CREDIT, build_tripod_checklist
from swarmp2p.statistics.analyses.factors import Factor, Spline, name_effect
from swarmp2p.statistics.analyses.formula import read_formula
from swarmp2p.statistics.analyses.outcome import find_column
from swarmp2p.statistics.analyses.regression_result import RegressionResult
from swarmp2p.statistics.analyses.results import StatisticsResults
from swarmp2p.statistics.analyses.survival_result import CoxResult
from swarmp2p.statistics.report.content import Table
from swarmp2p.statistics.report.disclosure import Disclosure

FLOW = "Flow of rows"
COHORT, REGRESSION, PERFORMANCE = "Participants", "Regression model", "Performance"
VALIDATION, SURVIVAL, COX, METHODS = "Leave-one-site-out validation", "Survival", "Cox model", "Methods"
_ITEMS_BY_SECTION = {
    FLOW: ("20a",),
    COHORT: ("20b",),
    COX: ("12b", "21"),
    REGRESSION: ("12b", "21", "22"),
    PERFORMANCE: ("15", "23a"),
    VALIDATION: ("12a", "12d", "23b"),
}


def title_model(key: str, title: str = "") -> str:
    """Return the title of a section about the model with this key, such as "Cox model: adjusted"."""
    section, _, name = key.partition(":")
    return (title or (COX if section == "survival" else REGRESSION)) + f": {name}" * bool(name)


def write_methods(results: StatisticsResults, rules: Disclosure) -> str:
    """Return a paragraph for the methods section of a paper."""
    return " ".join(dict.fromkeys([*_list_method_sentences(results), rules.describe()]))


def _list_method_sentences(results: StatisticsResults) -> Iterator[str]:
    settings = results.plan.settings
    yield (
        f"The data of {results.plan.sites} site{'s' * (results.plan.sites > 1)} were analyzed with swarmp2p {VERSION}, "
        "without pooling individual records. Each site computed sums over its own rows, and these sums were added "
        f"{'with' if results.masked else 'without'} secure aggregation."
    )
    if settings.repeated_patients == "first":
        yield "Only the first row of each patient was used."
    elif settings.repeated_patients == "cluster":
        yield (
            "Models were fitted to all rows of each patient, with sandwich standard errors clustered by patient. "
            "Descriptions, survival curves and the performance of regressions used one row per patient."
        )
    if settings.complete_cases:
        yield "Rows that lacked a required variable were excluded from all analyses."
    if results.cohort:
        yield (
            "Numeric variables are described by their mean, standard deviation and quartiles (inverse of the empirical "
            "distribution function, to four significant digits), and categorical variables by counts and percentages."
        )
    regressions = {key: model for key, model in results.all_models.items() if isinstance(model, RegressionResult)}
    yield from (_describe_terms(results, key) for key in regressions)
    for regression in regressions.values():
        yield from _describe_regression(regression, is_clustered=settings.repeated_patients == "cluster")
    if metrics := dict.fromkeys(name for each in regressions.values() for name in each.performance.metrics):
        yield f"Apparent performance was measured by {join_with_and([*metrics])}."
    if results.survival and settings.survival:
        time = find_column(results.plan, settings.survival.time, "survival.time")
        unit = time.unit or f"units of {time.title or time.name}"
        yield (
            f"Survival was estimated by the Kaplan-Meier method on a time grid spaced by {settings.survival.interval:g} "
            f"{unit}, with follow-up censored at {settings.survival.horizon:g} {unit}, and with Greenwood intervals on "
            "the log(-log) scale. Median follow-up was estimated by the reverse Kaplan-Meier method."
        )
        if results.survival.kaplan_meier.log_rank:
            yield "Groups were compared by the log-rank test, with and without stratification by site."
    cox_models = {key: model for key, model in results.all_models.items() if isinstance(model, CoxResult)}
    yield from (_describe_terms(results, key) for key in cox_models)
    for cox in cox_models.values():
        yield from _describe_cox_model(cox)
    if any(model.subgroup_effects for model in results.all_models.values()):
        yield "Effects within subgroups were derived from the coefficients of the interactions and their covariance."


def _describe_terms(results: StatisticsResults, key: str) -> str:
    def name(factor: Factor) -> str:
        if not isinstance(factor, Spline):
            return factor.name
        knots = join_with_and([f"{knot:.10g}" for knot in factor.knots])
        return f"{factor.column.name} (a restricted cubic spline with knots at {knots})"

    model = results.all_models[key]
    formula = read_formula(results.plan, results.plan.settings.list_models()[key], key)
    terms = [f"the interaction {name_effect(effect)}" if effect[1:] else name(effect[0]) for effect in formula.effects]
    terms += [f"strata by {column.name}" for column in formula.strata]
    terms += ["the logarithm of person-time as an offset"] * bool(formula.offset)
    kind = (
        COX
        if isinstance(model, CoxResult)
        else f"{model.family.replace('poisson', 'Poisson')} regression of {model.outcome}"
    )
    label = f" ({key.partition(':')[2]})" * (":" in key)
    return f"A {kind}{label} included {join_with_and(terms)}."


def _describe_regression(model: RegressionResult, *, is_clustered: bool) -> Iterator[str]:
    family = model.family.replace("poisson", "Poisson")
    fit = f"with a ridge penalty of {model.ridge:g}" if model.ridge else "without a penalty"
    fit += ", with a fixed effect for each site" * any(each.term.site for each in model.coefficients)
    yield f"Regressions were fitted to the complete cases, {fit}."
    if not model.ridge:
        tests = "t" if model.family == "linear" and not is_clustered else "Wald"
        errors = "clustered" if is_clustered else "model-based"
        yield f"The {family} coefficients have 95% {tests} intervals and two-sided p-values, from {errors} standard errors."
    if model.family == "logistic":
        yield f"A predicted risk of at least {model.threshold:g} counted as positive."
    if model.held_out:
        yield "For internal-external validation, each site in turn was left out of the fit and used for evaluation."


def _describe_cox_model(cox: CoxResult) -> Iterator[str]:
    yield (
        f"Cox regression{', stratified by site,' * cox.stratified} used the complete cases, with {cox.ties.title()}'s "
        f"method for ties{f' and a ridge penalty of {cox.ridge:g}' * bool(cox.ridge)}. "
        "Discrimination was measured by Harrell's C-index within sites."
    )
    if cox.proportional_hazards:
        yield "Proportional hazards were tested with Grambsch and Therneau's score test against untransformed time."


def list_disclosures(results: StatisticsResults, rules: Disclosure) -> Iterator[str]:
    """Yield paragraphs on what the participants of the analysis, and the readers of the report, could learn."""
    yield (
        "No individual record was transmitted. Every participant received the exact totals over all sites, including "
        "small counts."
    )
    if results.plan.has_gate_rounds and results.plan.sites > 1:
        yield "Sums over a group that was small at a site were sent only with that site's consent."
    else:
        yield "A total over very few rows can reveal the values of those rows."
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
    models = results.all_models.values()
    if len(models) > 1 and not results.plan.has_gate_rounds:
        yield "If two models differ by a few rows, participants could subtract their totals to get the sums of those rows."
    if any(isinstance(model, RegressionResult) and model.held_out for model in models):
        yield (
            "The leave-one-site-out validation revealed all of each site's regression sums to the participants, as the "
            "difference between the totals with and without that site."
        )
    if any(isinstance(model, RegressionResult) and model.site_sizes for model in models):
        yield "Participants learned each site's exact numbers of analyzed rows and events, and any results for that site."
    if results.survival:
        yield "Participants learned the exact numbers of events and censored rows at every point of the time grid."
        if any(isinstance(model, CoxResult) and not model.stratified for model in models):
            yield (
                "The Cox model is not stratified by site, so participants could compute the predictors of any row that "
                "was the only one to leave the risk set at its time."
            )
    if not rules.is_exact:
        yield (
            f"This report prints no count of 1 to {rules.min_count - 1} patients, but shows zeros. Rounding blurs the "
            "difference between two counts, unless both are exact. The estimates come from the exact data, so a "
            "determined reader can narrow down or compute some counts. The report is not differentially private."
        )


def build_checklist(sections: Collection[str]) -> Table:
    """Return the TRIPOD+AI checklist for a report that has the given sections."""
    sections = {title.partition(":")[0] for title in sections}
    covered = {item: title for title, items in _ITEMS_BY_SECTION.items() if title in sections for item in items}
    if REGRESSION in sections or COX in sections:
        covered |= dict.fromkeys(("11", "12c", "12e"), METHODS)
    head = ["item", "topic", "section of this report"]
    return Table("tripod", "", head, build_tripod_checklist(covered), TRIPOD_CREDIT)
