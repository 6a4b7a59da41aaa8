"""The sections of `REVIEW.md` that describe built-in analyses, in place of those about training a model."""

from collections.abc import Iterable, Iterator, Mapping

from swarmp2p.common.extras import require_package_extra_installed
from swarmp2p.common.project_dir import DATA_DIR, ProjectDir
from swarmp2p.control.terms.manifest import Manifest
from swarmp2p.control.terms.program_bundle import TrainingScriptBundle
from swarmp2p.control.terms.summary import describe_tolerated_colluders, join_with_and
from swarmp2p.ml.tabular.data_dictionary import (
    ALLOW_TWO_SITES_SETTING_KEY,
    ALLOW_UNSTRATIFIED_COX_SETTING_KEY,
    MIN_COUNT_SETTING_KEY,
    SHARE_SITE_STATISTICS_SETTING_KEY,
    SiteSettings,
)
from swarmp2p.project.markdown import code_span, join_paragraphs
from swarmp2p.statistics.analyses.plan_file import AnalysisFiles
from swarmp2p.statistics.analyses.program import read_table_settings
from swarmp2p.statistics.analyses.swarm_settings import require_allowed_by_site, require_suitable_swarm_settings

_SUMMARY = (
    "This is a proposal for built-in statistical analyses. The sites add up sums over their rows, and get the results "
    "of an analysis of the pooled data. No rows are sent, but sums can reveal individual rows, as described below. "
    "**No code of the proposer runs.** The program consists "
    "of two settings files and swarmp2p's own `train.py`, which this site has recognized byte for byte. Where this "
    "document mentions a training script or a model, it means that program and the sums."
)


def adapt_review_to_statistics(
    summary: list[str],
    sections: Mapping[str, list[str]],
    folder: ProjectDir,
    program: TrainingScriptBundle,
    terms: Manifest,
) -> tuple[list[str], dict[str, list[str]]]:
    """Return a review's summary and sections, with descriptions of a built-in program instead of those of training.

    Raises:
        ConfigError: If the program, the swarm's settings or the site's `own.toml` is invalid, or `own.toml` rules out
            the analyses.
    """
    require_package_extra_installed("statistics", "pandas")
    require_suitable_swarm_settings(terms)
    files = AnalysisFiles.from_program(program.files)
    own = read_table_settings(next(iter(folder.own_data), folder / DATA_DIR / "table.csv"), files.dictionary)
    require_allowed_by_site(files.settings, len(terms.founders), own)
    adapted = {}
    for heading, lines in sections.items():
        if heading.startswith("Data that leaves this site"):
            adapted["What is computed"] = _bullets(_describe_analyses(files))
            adapted["This site's disclosure settings"] = _disclosure_section(files, own)
        elif heading == "Enforced and unenforced guarantees":
            adapted["What this site enforces"] = _bullets(
                f"Enforced: {text}" for text in _describe_checks(files, terms)
            )
            adapted["What the other sites can learn"] = _bullets(_describe_disclosures(files, own, terms))
        else:
            adapted[heading] = lines
    return [_SUMMARY, *summary[1:]], adapted


def _bullets(texts: Iterable[str]) -> list[str]:
    return [f"* {text}" for text in texts]


def _names(columns: Iterable[str]) -> str:
    return join_with_and([*map(code_span, columns)])


def _describe_analyses(files: AnalysisFiles) -> Iterator[str]:
    settings, dictionary = files.settings, files.dictionary
    outcome = code_span(settings.outcome or dictionary.label)
    if settings.positive:
        outcome += f" (the event is any of {_names(settings.positive)})"
    if (cohort := settings.cohort) is not None:
        columns = [column.name for column in dictionary.fields if column.is_numeric or column.allowed_values]
        yield (
            f"**A cohort table** of {_names(columns if cohort.columns is None else cohort.columns) or 'the outcome'}. "
            "It has counts, missing values, means, standard deviations, quartiles and histograms for all rows"
            + f", and by the outcome {outcome} if that is categorical" * bool(settings.outcome or dictionary.label)
            + "."
        )
    if (regression := settings.regression) is not None:
        yield (
            f"**A {'Poisson' if regression.family == 'poisson' else regression.family} regression** of {outcome} on "
            f"{_names(regression.predictors)}, with confidence intervals and measures of its performance."
            + " Each site has its own intercept." * regression.site_effects
            + f" The coefficients have a ridge penalty of {regression.ridge:g}." * bool(regression.ridge)
            + (f" Performance is also reported by {_names(regression.subgroups)}." if regression.subgroups else "")
            + " The model is also fitted without each site in turn, and tested at that site."
            * regression.leave_one_site_out
        )
    if (survival := settings.survival) is not None:
        cox = f" A Cox model is fitted on {_names(survival.predictors)}" if survival.predictors else ""
        yield (
            f"**Kaplan-Meier curves** of the time {code_span(survival.time)} until the event {code_span(survival.event)}, "
            f"in steps of {survival.interval:g} up to {survival.horizon:g}"
            + (f", compared by {code_span(survival.groups)}." if survival.groups else ".")
            + (cox and cox + (", stratified by site." if survival.stratified else ", with one baseline for all sites."))
        )


def _disclosure_section(files: AnalysisFiles, own: SiteSettings) -> list[str]:
    minimum = max(own.min_count, files.settings.min_count)
    return join_paragraphs(
        f"This site refuses to contribute if an analysis has fewer than {minimum:,} usable rows here, and reports "
        f"suppress counts below {minimum:,} or a higher minimum of another site. That is the larger of this site's "
        f"`{MIN_COUNT_SETTING_KEY}` ({own.min_count:,}) and the proposal's `min_count` ({files.settings.min_count:,}).",
        f"This site {'agrees' if own.shares_site_statistics else 'does not agree'} to a description of its own rows in "
        f"a cohort table (`{SHARE_SITE_STATISTICS_SETTING_KEY}`).",
        f"This site {'allows' if own.allows_two_sites else 'refuses'} analyses of only two sites "
        f"(`{ALLOW_TWO_SITES_SETTING_KEY}`), and {'allows' if own.allows_unstratified_cox else 'refuses'} Cox models that "
        f"are not stratified (`{ALLOW_UNSTRATIFIED_COX_SETTING_KEY}`).",
        "These settings are in the `own.toml` beside this site's table, which the proposer cannot change.",
    )


def _fits_model(files: AnalysisFiles) -> bool:
    settings = files.settings
    return bool(settings.regression or (settings.survival and settings.survival.predictors))


def _describe_checks(files: AnalysisFiles, terms: Manifest) -> Iterator[str]:
    yield "The proposer cannot override this site's disclosure settings."
    yield "This site computes sums only for coefficients and histogram bins that follow from the previous totals."
    if _fits_model(files):
        yield (
            "This site withholds a model's sums if the coefficients put nearly all weight on fewer rows than its minimum "
            "count, or than a quarter of its rows if that is less."
        )
    if files.settings.cohort is not None and terms.masked:
        yield "This site stops if the totals misstate whether it agrees to be described."


def _describe_disclosures(files: AnalysisFiles, own: SiteSettings, terms: Manifest) -> Iterator[str]:
    settings, sites = files.settings, len(terms.founders)
    if terms.masked:
        yield (
            f"In each of at most {terms.max_rounds:,} rounds, this site sends sums over its rows. Secure aggregation "
            f"hides them, so the others see only the totals over all {sites} sites. It tolerates "
            f"{describe_tolerated_colluders(terms)}. If all other sites collude, they can compute this site's sums."
        )
    else:
        yield (
            "**With two sites, each site learns the other's exact sums,** by subtracting its own from the totals. This "
            "includes small counts. Secure aggregation needs at least three sites."
        )
    yield (
        "**Every site gets the exact totals, before small counts are suppressed.** They are in the model files, and no "
        "noise is added. Suppression protects only the printed results and the report. A total over one or two rows, "
        "such as the sum of a column in a rare outcome group, reveals those rows' values."
    )
    if settings.cohort is not None:
        yield (
            "To find the quantiles, the sites add up fine histograms of each numeric column by outcome. These reveal "
            "individual values, including approximate extremes, but not to which row or site they belong. The sites "
            "also learn which of them agree to be described."
        )
        if own.shares_site_statistics:
            yield (
                "The cohort table can show this site's own counts, means and quartiles under its name, and whether they "
                "suggest another unit or coding. The site withholds its small counts before sending."
            )
    if (regression := settings.regression) is not None:
        yield (
            "The regression's totals include the cross-products of all predictors and the outcome, and so the exact "
            "table of any two categorical predictors. They also include the distribution of the predictions by outcome."
        )
        if regression.site_effects:
            yield (
                "**Site effects reveal this site's own sums:** its numbers of rows and events, and the sum of each "
                "predictor, which includes its count in each category."
            )
        if regression.leave_one_site_out:
            yield (
                "**Leave-one-site-out validation reveals this site's own sums,** because they are the difference "
                "between the totals with and without it. Secure aggregation then does not protect this site's "
                "cross-products. The report shows the model's performance at this site under its name."
            )
    if (survival := settings.survival) is not None:
        yield (
            "The survival totals reveal each row's group, its time on the grid and whether it had the event, but not "
            "its site."
        )
        if survival.predictors and not survival.stratified:
            yield (
                "**A Cox model that is not stratified reveals all predictors of any row that is the only one to leave "
                "the risk set at its time.** With a fine time grid, that applies to most rows."
            )
    yield (
        "The sites learn each other's names, minimum counts and package versions, and whether a site's data changed "
        "during the analyses. The blockchain records keys, times and hashes, but no counts."
    )
    yield (
        "**Comparing two analyses reveals their difference.** If their sets of sites differ by one site, or their data "
        "by a few rows, the totals reveal that site or those rows. Consider what this site has approved before."
    )
    yield (
        "**No site can verify another's sums.** With false sums, a dishonest site can falsify the results, and can still "
        "steer the coefficients or histogram bins for which the others compute their next sums."
    )
    if _fits_model(files):
        yield (
            "**A dishonest site may still learn the values of a row,** especially one with extreme values, in a rare "
            "category or at a site with few events. It can combine several rounds that each pass this site's checks, or "
            "steer the measures of a model's performance. It may also isolate this site's sums."
        )
